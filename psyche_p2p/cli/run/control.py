"""`psyche-peer run status|ban|rewind`, and what the owner's commands share.

An order is a command that the run's owner signs. It takes effect through the run's block log.
"""

import json
import sys
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import click

from psyche_p2p.api.run import Run
from psyche_p2p.cli.network import (
    bootstrap_option,
    home_option,
    run_option,
)
from psyche_p2p.cli.options import PATH, with_options
from psyche_p2p.cli.run.confirmation import ConfirmingRun, yes_option
from psyche_p2p.cli.run.report import run_sheets
from psyche_p2p.cli.terminal import print_sheets
from psyche_p2p.common.ids import PeerId, RoundIndex, public_key_from_peer_id
from psyche_p2p.node.blocks.orders import DecidedOrder
from psyche_p2p.observe.summary import PHASES

json_option = click.option("--json", "as_json", is_flag=True, help="Print one JSON object.")
run_home_option = home_option(
    "The state directory of this machine's peer. Without --bootstrap, the command uses that "
    "peer's run."
)
key_option = click.option(
    "--key",
    "key_path",
    type=PATH,
    metavar="FILE",
    help="The key of the run's owner.  [default: owner.key in the state directory]",
)
owners_options = with_options(
    bootstrap_option, run_option, key_option, run_home_option, json_option
)
"""The options of the owner's commands, which work from any machine."""
directory_argument = click.argument("directory", metavar="[RUN_DIR]", type=PATH, required=False)


def find_target(args: Mapping[str, Any]) -> Run:
    """Return the run that a command's options name. Only --yes skips its confirmations."""
    kind = Run if args.get("assume_yes") else ConfirmingRun
    return kind(
        args.get("directory"), args["home"], args["bootstrap"], args.get("run"), args["key_path"]
    )


@click.command(
    epilog="Example: psyche-peer run status, or: psyche-peer run status --bootstrap psyche:..."
)
@click.option(
    "--verbose",
    is_flag=True,
    help="Also show the block log's state, rewind points, votes and points.",
)
@bootstrap_option
@run_option
@run_home_option
@json_option
def status(
    bootstrap: tuple[str, ...], run: str | None, home: Path, verbose: bool, as_json: bool
) -> None:
    """Show a run's progress, loss, machines, time left and verification, without joining it.

    By default, the command shows the run of this machine's peer. It downloads the block log (the
    run's history, as agreed by consensus) and verifies it from the first block, so you do not have
    to trust the peers that serve it. Losses are shown as the peers report them. If no peer is
    reachable, this machine's copy of the log is used. On a machine that takes part, the command
    also shows its peer's traffic, disk writes and disk use.

    Exit codes: 6: no such network or run.
    """
    report = Run(None, home, bootstrap, run).status()
    if as_json:
        click.echo(json.dumps(report))
    else:
        print_sheets(run_sheets(report, is_verbose=verbose), sys.stdout)


@click.command(epilog="Example: psyche-peer run ban 12D3KooW...")
@click.argument("peer")
@click.option(
    "--failed-round",
    type=click.IntRange(0),
    metavar="ROUND",
    help="A round in which the peer cheated. The run is then rolled back to well before that "
    "round, however small the peer's share was.",
)
@yes_option
@owners_options
def ban(peer: str, failed_round: RoundIndex | None, **args: Any) -> None:
    """Ban PEER from a run permanently, as the run's owner. PEER need not have joined yet.

    The peer loses its voting rights, and its points (credit for work) that have not vested yet. The
    invite code that admitted it is revoked. Only `psyche-peer run invite PEER` lifts a ban. The
    command asks for confirmation.

    Exit codes: as for `psyche-peer run amend`.
    """
    print_order(find_target(args).ban(parse_peer(peer), failed_round), args)


@click.command(epilog="Example: psyche-peer run rewind 200")
@click.argument("to_round", metavar="ROUND", type=click.IntRange(0))
@yes_option
@owners_options
def rewind(to_round: RoundIndex, **args: Any) -> None:
    """Roll a run back to its last rewind point at or before ROUND. Requires the owner's key.

    A rewind point is an earlier state of which all trainers keep a snapshot. `psyche-peer run
    status --verbose` lists them.

    The weights, optimizer state, data position, learning rate schedule and budget are restored, and
    later checkpoints are deleted. Round numbers keep counting up, and points and bans are kept. A
    paused run is rolled back when it resumes. The command says how much it undoes, and asks for
    confirmation.

    Exit codes: as for `psyche-peer run amend`.
    """
    print_order(find_target(args).rewind(to_round), args)


def print_order(result: DecidedOrder, args: Mapping[str, Any]) -> None:
    """Print an order that the log holds, and the run's state after it."""
    order = result.envelope.message
    values = {
        "run_id": result.state.run_id.hex(),
        "order": order.action.name.lower(),
        "peer": order.peer,
        "height": result.height,
        "phase": result.state.phase.name,
        "is_pause_pending": result.state.is_pause_pending,
        "rewind_target": result.state.rewind_target,
    }
    click.echo(json.dumps(values) if args["as_json"] else _format_result(values))


def parse_peer(text: str) -> PeerId:
    """Return the argument PEER as a peer id, or raise a usage error."""
    try:
        public_key_from_peer_id(PeerId(text))  # called only to validate the id
    except ValueError as error:
        where = "`psyche-peer run status --verbose` shows full PeerIds"
        raise click.BadParameter(f"not a PeerId: {error}; {where}", param_hint="PEER") from None
    return PeerId(text)


def _format_result(values: Mapping[str, Any]) -> str:
    target = f" {values['peer']}" if values["peer"] else ""
    line = f"{values['order'].replace('_', ' ')}{target}: accepted; "
    if values["rewind_target"] is not None:
        return line + f"the run returns to round {values['rewind_target']} or before"
    if values["order"] == "drop_full_model":
        return line + "the run continues without the machines that held it"
    if values["is_pause_pending"]:
        return line + "the run pauses after the rounds in progress"
    return line + f"the run is {PHASES[values['phase']]}"
