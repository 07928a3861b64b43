"""`psyche-peer run amend` on a stopped run, and the start of a run file that was edited."""

from __future__ import annotations

import json
import shlex
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest

from psyche_p2p.config import RunConfig, run_id
from psyche_p2p.config.load import check_run_config
from psyche_p2p.errors import ConfigError, ExitCode
from psyche_p2p.identity import save_key
from psyche_p2p.node.storage.home import Home
from psyche_p2p.node.sync.orders import read_local_state, resolve_run_file
from psyche_p2p.wire import DecidedBlock, Phase
from tests.support.cli import shell
from tests.support.coordinator.recorded import JOINS, Recorded, certify_last
from tests.support.coordinator.world import World, identity, make_config
from tests.support.node.living import write_run_file

OWNER = identity(40)
CONFIG = make_config(
    run={"owner": OWNER.peer_id, "total_rounds": 6},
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


@pytest.fixture
def stopped(tmp_path: Path) -> StoppedRun:
    return StoppedRun.create(tmp_path, Phase.TRAIN, 2)


@pytest.mark.parametrize(
    ("section", "changes"),
    [("run", {"total_tokens": 9 * ROUND}), ("schedule", {"learning_rate": 1e-5})],
)
def test_edited_run_file_is_refused_until_the_printed_command_is_run(
    stopped: StoppedRun, section: str, changes: dict[str, Any]
) -> None:
    with pytest.raises(ConfigError, match=f"changes {section}.{next(iter(changes))} from") as error:
        stopped.start_edited(section, **changes)
    assert shell.run(*shlex.split(error.value.cure.partition("psyche-peer ")[2])) == ExitCode.OK
    assert stopped.start_edited(section, **changes) == CONFIG


def test_other_edits_must_be_undone_or_get_a_new_name(stopped: StoppedRun) -> None:
    with pytest.raises(ConfigError, match=r"undo the change of run\.seed, which no amendment"):
        stopped.start_edited("run", seed=7, total_tokens=9 * ROUND)
    assert stopped.start_edited("run", seed=7, name="other").run.seed == 7
    assert stopped.start_edited("resume", param_root="1" * 64, round=2).resume.round == 2


def test_run_file_may_change_until_a_round_is_trained(tmp_path: Path) -> None:
    assert StoppedRun.create(tmp_path, Phase.TRAIN, 0).start_edited("run", seed=7).run.seed == 7


def test_passes_and_minutes_become_tokens_and_orders_queue_up(
    stopped: StoppedRun, capsys: pytest.CaptureFixture[str]
) -> None:
    assert stopped.call("amend", "--passes", 2.5, "--json") == ExitCode.OK
    assert json.loads(capsys.readouterr().out)["total_tokens"] == 25_000
    assert stopped.call("amend", "--minutes", 1) == ExitCode.OK
    state = read_local_state(Home(stopped.home).locate_run(run_id(CONFIG)))
    rounds = 2 + 60_000 // state.usual_round_ms
    assert [entry.total_tokens for entry in state.amendments] == [25_000, rounds * ROUND]


@pytest.mark.parametrize(
    ("options", "code", "message"),
    [
        (("--tokens", ROUND), ExitCode.REJECTED, "the budget is the run's total: choose"),
        (("--tokens", 9 * ROUND, "--epoch", 0), ExitCode.REJECTED, "choose epoch 1"),
        (("--passes", 3, "--key", "other.key"), ExitCode.REJECTED, "give the owner's key"),
        (("--min-protocol-version", 999), ExitCode.CONFIG, "update it first"),
    ],
)
def test_bad_amendment_is_one_line_and_queues_nothing(
    stopped: StoppedRun,
    capsys: pytest.CaptureFixture[str],
    monkeypatch: pytest.MonkeyPatch,
    options: tuple[object, ...],
    code: int,
    message: str,
) -> None:
    monkeypatch.chdir(stopped.folder)
    save_key(identity(1), Path("other.key"))
    assert stopped.call("amend", *options) == code
    (line,) = capsys.readouterr().err.splitlines()
    assert message in line
    assert not list(stopped.home.rglob("*.order"))


def test_finished_run_points_to_run_continue(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    finished = StoppedRun.create(tmp_path, Phase.FINISHED, 6)
    last = Home(finished.home).locate_run(run_id(CONFIG)).checkpoints / "round-00000006"
    last.mkdir(parents=True)
    command = f"psyche-peer run continue {last} --tokens {9 * ROUND}"
    assert finished.call("amend", "--tokens", 9 * ROUND) == ExitCode.REJECTED
    assert command in capsys.readouterr().err
    with pytest.raises(ConfigError, match=command):
        finished.start_edited("run", total_tokens=9 * ROUND)
