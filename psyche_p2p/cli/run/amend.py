"""`psyche-peer run amend`: change the budget, learning rate or least protocol version of a run."""

from __future__ import annotations

import asyncio
import json
import math
from collections.abc import Callable
from dataclasses import asdict
from pathlib import Path
from typing import Any

import click

from psyche_p2p.cli.network import bootstrap_option, find_run, run_option
from psyche_p2p.cli.options import PATH, with_options
from psyche_p2p.cli.run.control import (
    json_option,
    load_owner_key,
    open_bookmarks,
    run_home_option,
    wait_option,
)
from psyche_p2p.cli.run.report import describe_amendment
from psyche_p2p.clock import SystemClock
from psyche_p2p.config import RunConfig, load_run_config, run_id
from psyche_p2p.config.schema import MAX_INTEGER
from psyche_p2p.coordinator import State
from psyche_p2p.errors import ConfigError, Rejected, Unavailable
from psyche_p2p.identity import Identity
from psyche_p2p.node.options import OWNER_KEY
from psyche_p2p.node.storage.block_log import read_log_head
from psyche_p2p.node.storage.home import Home, RunFolder
from psyche_p2p.node.sync.light_client import give_order, require_begun, require_owner, visit
from psyche_p2p.node.sync.orders import (
    advise_continuing,
    find_original,
    queue_order,
    read_local_state,
    sign_order,
)
from psyche_p2p.version import PROTOCOL_VERSION
from psyche_p2p.wire.messages import Amendment, OwnerAction, OwnerOrder, Phase

_POSITIVE = click.FloatRange(0, MAX_INTEGER, min_open=True)
run_target_options = with_options(
    click.argument("directory", metavar="[RUN_DIR]", type=PATH, required=False),
    click.option(
        "--key",
        "key_path",
        type=PATH,
        metavar="FILE",
        help="The key of the run's owner.  [default: RUN_DIR/owner.key]",
    ),
    bootstrap_option,
    run_option,
    wait_option,
    run_home_option,
    json_option,
)


class RunTarget:
    """The run that an owner's command is about, and the way by which an order reaches it."""

    def __init__(self, args: dict[str, Any]) -> None:
        path: Path | None = args["directory"]
        self._args = args
        self._home = Home(args["home"].expanduser())
        self._run_file = path / "run.toml" if path and path.is_dir() else path

    def load_key(self) -> Identity:
        if self._args["key_path"] is None and self._run_file is not None:
            return load_owner_key(self._run_file.with_name(OWNER_KEY))
        if self._args["key_path"] is None:
            raise click.UsageError("give the run's directory, or its owner's key with --key")
        return load_owner_key(self._args["key_path"])

    def find_run(self) -> str | None:
        """Return the name or id of the run, if the command line implies one."""
        if self._run_file is None or self._args["run"]:
            return self._args["run"]  # type: ignore[no-any-return]
        return run_id(find_original(load_run_config(self._run_file), self._home)).hex()

    def find_folder(self) -> RunFolder | None:
        """Return this home's directory of the run, unless --bootstrap names other peers."""
        run, known = self.find_run(), self._home.known_runs()
        if self._args["bootstrap"] or run is None:
            return None if self._args["bootstrap"] else self._home.newest_run()
        return next((folder for folder in known if run.startswith(folder.root.name)), None)

    def submit(self, make: Callable[[RunConfig, State], OwnerOrder]) -> tuple[State, bool]:
        """Sign an order, and have the log decide it; queue it if this home's peer is stopped.

        Returns:
            The state with the order in effect, and True if the order is only queued.
        """
        key, folder = self.load_key(), self.find_folder()
        if folder is None or self._home.runner() is not None:
            return asyncio.run(self._gossip(key, make)), False
        config, state = read_log_head(folder.log).config, read_local_state(folder)
        require_owner(config, key)
        envelope, after = sign_order(state, key, make(config, state))
        queue_order(folder, envelope)
        return after, True

    async def _gossip(self, key: Identity, make: Callable[[RunConfig, State], OwnerOrder]) -> State:
        home, wanted = self._args["home"], self.find_run()
        try:
            addresses, run = await asyncio.to_thread(
                find_run, self._args["bootstrap"], wanted, home
            )
        except Unavailable as error:
            raise Unavailable(
                f"this run has not begun in {str(home)!r}, and {error.cause}",
                "before its first start, edit run.toml instead; else give --home or --bootstrap",
            ) from error
        async with visit(addresses, run, SystemClock(), open_bookmarks(home)) as client:
            order = make(client.config, await require_begun(client))
            return (await give_order(client, key, order, self._args["wait_s"])).state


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

    If that peer is stopped, the order is queued in --home, and its next start submits it. A
    finished run cannot be amended: use `psyche-peer run continue`.

    Exit codes: 3: the budget cannot be computed. 6: no such run, or the order was not committed in
    time. 7: the key is not the owner's, the change lies in the past, or the run is finished.
    """
    _check_options(args)
    made: list[Amendment] = []

    def make_order(config: RunConfig, state: State) -> OwnerOrder:
        tokens, version = _compute_budget(args, config, state), args["min_protocol_version"]
        if state.phase is Phase.FINISHED:
            advice = advise_continuing(state, Home(args["home"].expanduser()), tokens)
            raise Rejected("the run is finished, and cannot be amended", advice)
        made.append(Amendment(args["epoch"], tokens, args["learning_rate"], version))
        return OwnerOrder(OwnerAction.AMEND, SystemClock().time_ms(), amendment=made[0])

    state, is_queued = RunTarget(args).submit(make_order)
    values = asdict(made[0]) | {"run_id": state.run_id.hex(), "is_queued": is_queued}
    if args["as_json"]:
        click.echo(json.dumps(values))
        return
    click.echo(f"{'queued' if is_queued else 'in the log'}: {describe_amendment(values)}")
    if is_queued:
        click.echo("start the peer again to go on; if other peers still train, use --bootstrap")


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
        if config.data.provider not in ("tokens", "http") or not config.data.size_bytes:
            raise ConfigError("the size of this run's data is not known here", "give --tokens")
        return int(args["passes"] * config.data.size_bytes / config.data.token_bytes)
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
