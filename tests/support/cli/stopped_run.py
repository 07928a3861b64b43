"""A run directory, and the home of a stopped peer with that run's block log."""

from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

from psyche_p2p.config import RunConfig, run_id
from psyche_p2p.config.load import check_run_config
from psyche_p2p.crypto.identity import save_key
from psyche_p2p.node.blocks.stopped_run import resolve_run_file
from psyche_p2p.node.storage.home import Home
from psyche_p2p.wire import DecidedBlock, Phase
from tests.support.cli import shell
from tests.support.coordinator.recorded import JOINS, Recorded, certify_last
from tests.support.coordinator.world import World, identity, make_config
from tests.support.node.builders import write_run_file

OWNER = identity(40)
CONFIG = make_config(
    run={"owner": OWNER.peer_id, "total_rounds": 6},
    members={"vesting_epochs": 0},
    data={"provider": "tokens", "files": ["*.bin"], "manifest": "0" * 64, "size_bytes": 20_000},
)
ROUND = CONFIG.round_tokens


@dataclass
class StoppedRun:
    """A run directory, and a home whose peer took part and is stopped."""

    folder: Path
    home: Path

    @classmethod
    def create(
        cls, root: Path, phase: Phase, rounds: int, config: RunConfig = CONFIG
    ) -> StoppedRun:
        world, run = World.start(config, JOINS), cls(root / "my-run", root / "home")
        timed = replace(world.state.sizing, exchange_ms=500)
        world.wanted_sizes = {identity(number).peer_id: timed for number in JOINS}
        decided: list[DecidedBlock] = []
        while world.state.phase is not phase or world.state.closed_count < rounds:
            before = world.state
            if world.step():
                decided.append(certify_last(world, before))
            else:
                world.wait(0.5)
        Recorded(config).write(Home(run.home).run_folder(run_id(config)).log, decided)
        run.folder.mkdir()
        write_run_file(config, run.folder / "run.toml")
        save_key(OWNER, run.folder / "owner.key")
        return run

    def call(self, command: str, *options: object) -> int:
        return shell.run("run", command, self.folder, "--home", self.home, *options)

    def start_edited(self, section: str, **changes: Any) -> RunConfig:
        """Edit the run file, and return the configuration that `start` would run."""
        values = CONFIG.model_dump()
        values[section] |= changes
        config = check_run_config(values, "the edited file")
        path = write_run_file(config, self.folder / "run.toml")
        return resolve_run_file(config, path, Home(self.home))
