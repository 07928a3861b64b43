"""`psyche-peer run amend` on a stopped run, and the start of a run file that was edited."""

from __future__ import annotations

import json
import shlex
from pathlib import Path
from typing import Any

import pytest

from psyche_p2p.config import run_id
from psyche_p2p.errors import ConfigError, ExitCode
from psyche_p2p.identity import save_key
from psyche_p2p.node.storage.home import Home
from psyche_p2p.node.sync.orders import read_local_state
from psyche_p2p.wire import Phase
from tests.support.cli import shell
from tests.support.cli.stopped_run import CONFIG, ROUND, StoppedRun
from tests.support.coordinator.world import identity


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
    assert json.loads(capsys.readouterr().out)["total_tokens"] == 24_750
    assert stopped.call("amend", "--minutes", 1) == ExitCode.OK
    state = read_local_state(Home(stopped.home).locate_run(run_id(CONFIG)))
    rounds = 2 + 60_000 // state.usual_round_ms
    assert [entry.total_tokens for entry in state.amendments] == [24_750, rounds * ROUND]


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
