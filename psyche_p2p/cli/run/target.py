"""The run that `run amend` and `run payout` act on: live, or stopped in a peer's home."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from typing import Any

import click

from psyche_p2p.cli.network import bootstrap_option, run_option
from psyche_p2p.cli.options import PATH, with_options
from psyche_p2p.cli.run.control import (
    START_FIRST,
    ask_run,
    find_live_run,
    json_option,
    key_option,
    load_owner_key,
    run_home_option,
    wait_option,
)
from psyche_p2p.config import RunConfig, load_run_config, run_id
from psyche_p2p.coordinator import State
from psyche_p2p.errors import Unavailable
from psyche_p2p.identity import Identity
from psyche_p2p.net.libp2p.multiaddr import Multiaddr
from psyche_p2p.node.options import RUN_FILE
from psyche_p2p.node.storage.block_log import read_log_head
from psyche_p2p.node.storage.home import OWNER_KEY, Home, RunFolder
from psyche_p2p.node.sync.light_client import LightClient, give_order, require_begun
from psyche_p2p.node.sync.stopped_run import find_original, read_local_state
from psyche_p2p.wire import Envelope, Phase
from psyche_p2p.wire.messages import OwnerOrder

run_target_options = with_options(
    click.argument("directory", metavar="[RUN_DIR]", type=PATH, required=False),
    key_option,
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
        self._run_file = path / RUN_FILE if path and path.is_dir() else path

    def load_key(self) -> Identity:
        beside = self._run_file and self._run_file.with_name(OWNER_KEY)
        given = self._args["key_path"] or (beside if beside and beside.exists() else None)
        return load_owner_key(given, self._args["home"])

    def find_folder(self) -> RunFolder | None:
        """Return this home's directory of the run, unless --bootstrap names other peers."""
        if self._args["bootstrap"]:
            return None
        if (run := self._name_run()) is None:
            return self._home.newest_run()
        known = self._home.known_runs()
        return next((folder for folder in known if run.startswith(folder.root.name)), None)

    def find_finished(self) -> tuple[RunFolder, RunConfig, State] | None:
        """Return the run if it is finished in this home, and None if it may be up.

        Raises:
            Unavailable: The run is not finished, and its peer here is stopped.
        """
        folder, home = self.find_folder(), self._home
        if folder is None or (home.runner() is not None and folder == home.newest_run()):
            return None
        config, state = read_log_head(folder.log).config, read_local_state(folder)
        if state.phase is not Phase.FINISHED:
            cause = f"run {config.run.name} is stopped here, and only running peers take an order"
            raise Unavailable(cause, START_FIRST)
        return folder, config, state

    def find_live(self) -> tuple[tuple[Multiaddr, ...], str | None]:
        """Return the peers to contact and the run to request."""
        return find_live_run(self._args["bootstrap"], self._name_run(), self._args["home"])

    def submit(self, make: Callable[[RunConfig, State], OwnerOrder]) -> Envelope:
        """Sign an order, and return it once the run's peers have put it into the log."""
        key = self.load_key()

        async def give(client: LightClient) -> Envelope:
            order = make(client.config, await require_begun(client))
            return (await give_order(client, key, order, self._args["wait_s"])).envelope

        return ask_run(*self.find_live(), self._args["home"], give)

    def _name_run(self) -> str | None:
        """Return the name or id of the run, if the command line implies one."""
        named: str | None = self._args["run"]
        if self._run_file is None or named:
            return named
        return run_id(find_original(load_run_config(self._run_file), self._home)).hex()
