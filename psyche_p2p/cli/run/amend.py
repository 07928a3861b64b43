"""`psyche-peer run amend`: change the budget, learning rate or least protocol version of a run."""

from __future__ import annotations

import json
import math
from dataclasses import asdict
from typing import Any

import click

from psyche_p2p.cli.run.report import describe_amendment
from psyche_p2p.cli.run.target import RunTarget, run_target_options
from psyche_p2p.clock import SystemClock
from psyche_p2p.config import RunConfig
from psyche_p2p.config.schema import MAX_INTEGER
from psyche_p2p.coordinator import State
from psyche_p2p.errors import ConfigError, Rejected
from psyche_p2p.node.storage.home import Home
from psyche_p2p.node.sync.stopped_run import advise_lengthening
from psyche_p2p.runs.resume import count_pass_tokens
from psyche_p2p.version import PROTOCOL_VERSION
from psyche_p2p.wire.messages import Amendment, OwnerAction, OwnerOrder

_POSITIVE = click.FloatRange(0, MAX_INTEGER, min_open=True)


@click.command(epilog="Example: psyche-peer run amend my-run --passes 5 --learning-rate 1e-4")
@click.option(
    "--tokens",
    type=click.IntRange(1, MAX_INTEGER),
    help="The new token budget, including the tokens already trained.",
)
@click.option(
    "--passes", type=_POSITIVE, help="The new budget, in passes over the data since the start."
)
@click.option(
    "--minutes", type=_POSITIVE, help="The new budget, in minutes from now at the run's speed."
)
@click.option("--learning-rate", type=_POSITIVE, help="The new peak learning rate.")
@click.option(
    "--min-protocol-version",
    type=click.IntRange(1),
    help="Make peers whose software speaks an older protocol exit, and tell them to update.",
)
@click.option(
    "--epoch",
    type=click.IntRange(0, MAX_INTEGER),
    help="The membership epoch from which the change holds.  [default: the next, begun at once]",
)
@run_target_options
def amend(**args: Any) -> None:
    """Change a run's budget, learning rate or least protocol version, as its owner.

    The run keeps its id, weights, members and points. Its open rounds are settled first, and the
    learning rate then follows the schedule of the new budget. RUN_DIR is the directory that `run
    create` wrote; the default is the run of this machine's peer.

    The run must be up. A finished run cannot be amended: use `psyche-peer run continue`.

    Exit codes: 3: the budget cannot be computed. 6: the run is not up, or the order was not
    committed in time. 7: the key is not the owner's, the change lies in the past, or the run is
    finished.
    """
    _check_options(args)
    target = RunTarget(args)
    if finished := target.find_finished():
        _, config, state = finished
        home, tokens = Home(args["home"].expanduser()), _compute_budget(args, config, state)
        advice = advise_lengthening(state, home, tokens)
        raise Rejected("the run is finished, and cannot be amended", advice)

    def make_order(config: RunConfig, state: State) -> OwnerOrder:
        tokens, version = _compute_budget(args, config, state), args["min_protocol_version"]
        amendment = Amendment(args["epoch"], tokens, args["learning_rate"], version)
        return OwnerOrder(OwnerAction.AMEND, SystemClock().time_ms(), amendment=amendment)

    signed = target.submit(make_order)
    values = asdict(signed.message.amendment) | {"run_id": signed.run_id.hex()}
    text = f"in the log: {describe_amendment(values)}"
    click.echo(json.dumps(values) if args["as_json"] else text)


def _check_options(args: dict[str, Any]) -> None:
    budgets = [args[name] for name in ("tokens", "passes", "minutes") if args[name]]
    version = args["min_protocol_version"]
    if len(budgets) > 1:
        raise click.UsageError("give only one of --tokens, --passes and --minutes")
    if not (budgets or args["learning_rate"] or version) or any(map(math.isnan, budgets)):
        raise click.UsageError("give a new budget, --learning-rate or --min-protocol-version")
    if version and version > PROTOCOL_VERSION:
        raise ConfigError(
            f"this software speaks protocol version {PROTOCOL_VERSION}, not {version}",
            "update it first, so that the run does not wait for a release that does not exist",
        )


def _compute_budget(args: dict[str, Any], config: RunConfig, state: State) -> int | None:
    if args["passes"]:
        return count_pass_tokens(config, args["passes"])
    if args["minutes"]:
        samples = max(
            (sum(blob.batch.size for blob in closed.accepted) for closed in state.closed_rounds),
            default=0,
        )
        if not samples or not state.usual_round_ms:
            raise ConfigError("the run's speed is not measured yet", "give --tokens or --passes")
        rounds = math.ceil(args["minutes"] * 60_000 / state.usual_round_ms)
        return state.trained_tokens + int(rounds) * samples * state.rules.sequence_length
    return args["tokens"]  # type: ignore[no-any-return]
