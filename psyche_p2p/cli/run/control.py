"""`psyche-peer run status|pause|resume|ban|rewind|withdraw`: administer a run."""

from __future__ import annotations

import asyncio
import json
import os
import signal
import sys
import time
from collections.abc import Awaitable, Callable, Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any, TypeVar

import click

from psyche_p2p.cli.network import (
    bootstrap_option,
    find_run,
    home_option,
    run_option,
)
from psyche_p2p.cli.options import PATH, with_options
from psyche_p2p.cli.run.report import report_run, run_sheets
from psyche_p2p.cli.terminal import print_sheets
from psyche_p2p.clock import SystemClock
from psyche_p2p.errors import IdentityError, ResourceError, Unavailable
from psyche_p2p.identity import Identity, load_key
from psyche_p2p.ids import PeerId, RoundIndex, public_key_from_peer_id
from psyche_p2p.net.libp2p.multiaddr import Multiaddr
from psyche_p2p.node.host import SystemHost
from psyche_p2p.node.reporting import report_losses
from psyche_p2p.node.stalls import MOVING, explain_stall
from psyche_p2p.node.storage.block_log import copied_log
from psyche_p2p.node.storage.home import EVENTS, Home, RunFolder
from psyche_p2p.node.sync.catch_up import replay_own
from psyche_p2p.node.sync.light_client import (
    Bookmarks,
    LightClient,
    give_order,
    visit,
)
from psyche_p2p.observe.event_log import follow_events
from psyche_p2p.observe.run_history import PeerHistory
from psyche_p2p.wire.messages import OwnerAction, OwnerOrder, Phase

START_FIRST = "start the run's peer and repeat this, or name a running one: --home or --bootstrap"
_POLL_S = 0.1
ResultT = TypeVar("ResultT")
json_option = click.option("--json", "as_json", is_flag=True, help="Print one JSON object.")
wait_option = click.option(
    "--wait",
    "wait_s",
    type=click.FloatRange(min=0),
    default=60.0,
    show_default=True,
    metavar="SECONDS",
    help="The time to wait for the command to take effect.",
)
run_home_option = home_option(
    "The home directory of this machine's peer. Its run is the default without --bootstrap, and "
    "it caches the last verified block."
)
key_option = click.option(
    "--key",
    "key_path",
    type=PATH,
    metavar="FILE",
    help="The key of the run's owner.  [default: HOME/owner.key]",
)
owners_options = with_options(
    bootstrap_option, run_option, key_option, wait_option, run_home_option, json_option
)
"""The options of the owner's commands, which work from any machine."""


@click.command(
    epilog="Example: psyche-peer run status, or: psyche-peer run status --bootstrap psyche:..."
)
@bootstrap_option
@run_option
@run_home_option
@json_option
def status(bootstrap: tuple[str, ...], run: str | None, home: Path, as_json: bool) -> None:
    """Show a run's progress and members, without joining it.

    The default is the run of this machine's peer. The block log is fetched from the run's peers and
    verified from genesis, or from the last verified block, so the report does not depend on
    trusting them. If no peer is left, the report comes from this machine's copy of the log.

    Exit codes: 6: no such network or run.
    """
    try:
        target = find_run(bootstrap, run, home)
    except Unavailable:
        folder = home.expanduser()
        run_folder = Home(folder).newest_run()
        if run_folder is None or run is not None:
            raise
        report = _read_local_report(run_folder, folder / EVENTS)
    else:
        report = ask_run(*target, home, lambda client: fetch_report(client, home.expanduser()))
    if as_json:
        click.echo(json.dumps(report))
    else:
        print_sheets(run_sheets(report), sys.stdout)


@click.command(epilog="Example: psyche-peer run pause")
@owners_options
def pause(**args: Any) -> None:
    """Pause a run, as its owner.

    Open rounds are settled and checkpoints are written first.

    Exit codes: 6: no such run, or the command was not committed in time. 7: the key is not the
    owner's, or there is nothing to pause.
    """
    submit_command(OwnerAction.PAUSE, **args)


@click.command(epilog="Example: psyche-peer run resume")
@owners_options
def resume(**args: Any) -> None:
    """Resume a paused run or cancel a pending pause, as the run's owner.

    If no peer of the run is left, use `psyche-peer run continue`.

    Exit codes: as for `psyche-peer run pause`.
    """
    submit_command(OwnerAction.RESUME, **args)


@click.command(epilog="Example: psyche-peer run ban 12D3KooW...")
@click.argument("peer")
@click.option(
    "--failed-round",
    type=click.IntRange(0),
    metavar="ROUND",
    help="A round in which it cheated. The run is then rewound, as after a conviction.",
)
@owners_options
def ban(peer: str, failed_round: RoundIndex | None, **args: Any) -> None:
    """Ban PEER from a run permanently, as the run's owner. PEER need not have joined yet.

    The peer loses its voting rights, its delegates and its unvested points, and the
    invite code that admitted it is revoked. Only `psyche-peer run invite PEER` lifts a ban.

    Exit codes: as for `psyche-peer run pause`.
    """
    submit_command(OwnerAction.BAN, parse_peer(peer), failed_round, **args)


@click.command(epilog="Example: psyche-peer run rewind 200")
@click.argument("to_round", metavar="ROUND", type=click.IntRange(0))
@owners_options
def rewind(to_round: RoundIndex, **args: Any) -> None:
    """Return a run to its last rewind point at or before ROUND, as its owner.

    The weights, the optimizer's state, the data position, the schedule and the budget return, and
    later checkpoints are deleted. Round numbers, points and bans go on. `psyche-peer run status`
    lists the rewind points. A paused run is rewound once it resumes.

    Exit codes: as for `psyche-peer run pause`.
    """
    submit_command(OwnerAction.REWIND, None, to_round, **args)


@click.command(epilog="Example: psyche-peer run withdraw --home ~/.psyche-p2p")
@home_option("The home directory of the peer to stop.")
@wait_option
def withdraw(home: Path, wait_s: float) -> None:
    """Make the peer that is running in --home leave its run gracefully, like Ctrl-C.

    The peer notifies the other members, so that they stop waiting for it, and exits.

    Exit codes: 6: it did not exit in time. 10: no peer is running there.
    """
    folder = Home(home.expanduser())
    if folder.runner() is None:
        raise ResourceError(
            f"no peer is running in {str(home)!r}", "give its directory with --home"
        )
    stop_peer(folder, wait_s)
    click.echo(f"the peer in {home} has left")


def stop_peer(home: Home, wait_s: float) -> None:
    """Send Ctrl-C to a home's peer, if it has one, and wait until it has exited."""
    if (process := home.runner()) is None:
        return
    with suppress(ProcessLookupError):  # it has just exited
        os.kill(process, signal.SIGINT)
    give_up_at = time.monotonic() + wait_s
    while home.runner() == process:
        if time.monotonic() > give_up_at:
            raise Unavailable(
                f"process {process} was asked to leave and has not exited after {wait_s:.0f} s",
                "wait longer, or press Ctrl-C twice where it runs",
            )
        time.sleep(_POLL_S)


async def fetch_report(client: LightClient, home: Path) -> dict[str, Any]:
    """Build the status report from the run's peers."""
    state, here = await client.look(), Home(home)
    me = here.identity().peer_id if here.knows(client.run_id) else None
    stall = MOVING if state is None else explain_stall(state, client.heights, me, home)
    return report_run(client.config, state, client.heights, client.losses, stall)


def _read_local_report(run_folder: RunFolder, events: Path) -> dict[str, Any]:
    """Build the status report from a stopped peer's own block log and events."""
    with copied_log(run_folder.log) as log:
        state = replay_own(log, lambda _: None)
    history = PeerHistory()
    for recorded in follow_events(events):
        history.on_event(recorded)
    report = report_run(log.head.config, state, {}, report_losses(history.run_history))
    is_over = state.phase is Phase.FINISHED
    report["standstill"] = None if is_over else "no peer is reachable: showing the local log"
    return report


def submit_command(
    action: OwnerAction,
    peer: PeerId | None = None,
    round_index: RoundIndex | None = None,
    *,
    bootstrap: tuple[str, ...],
    run: str | None,
    key_path: Path | None,
    wait_s: float,
    home: Path,
    as_json: bool,
) -> None:
    """Submit an owner command, wait until it is committed, and print the result."""
    key, (addresses, run) = load_owner_key(key_path, home), find_live_run(bootstrap, run, home)
    order = OwnerOrder(action, SystemClock().time_ms(), peer, round=round_index)
    result = ask_run(addresses, run, home, lambda client: give_order(client, key, order, wait_s))
    values = {
        "run_id": result.state.run_id.hex(),
        "order": action.name.lower(),
        "peer": peer,
        "height": result.height,
        "phase": result.state.phase.name,
        "is_pause_pending": result.state.is_pause_pending,
        "rewind_target": result.state.rewind_target,
    }
    click.echo(json.dumps(values) if as_json else _format_result(values))


def ask_run(
    addresses: tuple[Multiaddr, ...],
    run: str | None,
    home: Path | None,
    ask: Callable[[LightClient], Awaitable[ResultT]],
) -> ResultT:
    """Call `ask` with a light client. Without a home's bookmarks, it verifies from genesis."""
    bookmarks = None if home is None else Bookmarks(Home(home.expanduser()).bookmarks)

    async def connect() -> ResultT:
        async with visit(addresses, run, SystemHost(), bookmarks) as client:
            return await ask(client)

    return asyncio.run(connect())


def find_live_run(
    bootstrap: tuple[str, ...], run: str | None, home: Path
) -> tuple[tuple[Multiaddr, ...], str | None]:
    """Find a run's peers as `find_run` does, with the owner's remedy if there are none."""
    try:
        return find_run(bootstrap, run, home)
    except Unavailable as error:
        cause = f"no peer is running in {str(home)!r}, and {error.cause}"
        raise Unavailable(cause, START_FIRST) from error


def load_owner_key(path: Path | None, home: Path) -> Identity:
    """Load the owner's key from a file, by default the home's."""
    path = path or Home(home.expanduser()).owner_path
    if not path.exists():
        cure = (
            "it is owner.key in the home of the run's founder: give its --home, or a copy as --key"
        )
        raise IdentityError(f"there is no key {str(path)!r}", cure)
    return load_key(path)


def parse_peer(text: str) -> PeerId:
    try:
        public_key_from_peer_id(PeerId(text))
    except ValueError as error:
        where = "`psyche-peer run status` shows full PeerIds"
        raise click.BadParameter(f"not a PeerId: {error}; {where}", param_hint="PEER") from None
    return PeerId(text)


def _format_result(values: Mapping[str, Any]) -> str:
    target = f" {values['peer']}" if values["peer"] else ""
    line = f"{values['order'].replace('_', ' ')}{target}: in the log at height {values['height']}; "
    if values["rewind_target"] is not None:
        return line + f"this epoch ends with a rewind to round {values['rewind_target']} or before"
    if values["is_pause_pending"]:
        return line + f"the run is in {values['phase']} and pauses when this epoch is settled"
    return line + f"the run is in {values['phase']}"
