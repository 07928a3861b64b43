"""`run amend` and other orders without a network, and the start of an edited run file."""

import json
import math
import shlex
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any
from unittest.mock import AsyncMock, Mock, patch

import pytest

from psyche_p2p.api.run import Run
from psyche_p2p.cli.run.confirmation import describe_consequences
from psyche_p2p.cli.run.report import describe_amendment
from psyche_p2p.common.errors import ConfigError, ExitCode
from psyche_p2p.config import DataConfig, RunConfig, run_id
from psyche_p2p.config.load import with_changes
from psyche_p2p.coordinator import State
from psyche_p2p.node.blocks.orders import sign_order
from psyche_p2p.node.blocks.stopped_run import read_local_state
from psyche_p2p.node.status.slowdown import estimate_round_ms
from psyche_p2p.node.storage.home import Home
from psyche_p2p.observe.units import Units
from psyche_p2p.wire import Phase
from psyche_p2p.wire.messages import Amendment, OwnerAction, OwnerOrder
from tests.support.cli import shell
from tests.support.cli.stopped_run import CONFIG, ROUND, StoppedRun


@pytest.fixture
def stopped(tmp_path: Path) -> StoppedRun:
    return StoppedRun.create(tmp_path, Phase.TRAIN, 2)


@pytest.fixture
def is_truncated() -> bool:
    return False


@pytest.fixture
def logged(
    stopped: StoppedRun, monkeypatch: pytest.MonkeyPatch, is_truncated: bool
) -> Iterator[list[Amendment]]:
    """The amendments that reach the run, whose peer is up again. Only the gossip is left out."""
    home, amendments = Home(stopped.home), []

    def submit(target: Run, make: Callable[[RunConfig, State], OwnerOrder]) -> Mock:
        state = read_local_state(home.locate_run(run_id(CONFIG)))
        signed = sign_order(
            state,
            target.load_key(),
            make(with_changes(CONFIG, {"data.truncated": is_truncated}), state),
        )
        amendments.append(signed.message.amendment)
        return Mock(envelope=signed, config=CONFIG)

    monkeypatch.setattr(Run, "submit", submit)
    with home.locked():
        yield amendments


def test_order_to_a_run_that_is_not_up_is_one_line_with_the_remedy(
    stopped: StoppedRun, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("psyche_p2p.api.discovery.discover_on_lan", AsyncMock(return_value=[]))
    before = set(stopped.home.rglob("*"))
    for command in (
        ("amend", stopped.folder, "--epochs", 3, "--home", stopped.home),
        ("amend", stopped.folder, "--epochs", 3, "--home", stopped.home / "other"),
        ("amend", "--pause", "--key", stopped.folder / "owner.key", "--home", stopped.home),
    ):
        assert shell.run("--log-level", "warning", "run", *command) == ExitCode.NETWORK
        (line,) = capsys.readouterr().err.splitlines()
        assert "start the run's peer and repeat this" in line
    assert set(stopped.home.rglob("*")) == before


@pytest.mark.slow
@pytest.mark.parametrize(
    ("section", "changes"),
    [("run", {"total_tokens": 9 * ROUND}), ("schedule", {"learning_rate": 1e-5})],
)
def test_edited_run_file_is_refused_with_the_command_that_has_its_effect(
    stopped: StoppedRun, logged: list[Amendment], section: str, changes: dict[str, Any]
) -> None:
    with pytest.raises(ConfigError, match=f"changes {section}.{next(iter(changes))} from") as error:
        stopped.start_edited(section, **changes)
    assert shell.run(*shlex.split(error.value.remedy.partition("psyche-peer ")[2])) == ExitCode.OK
    assert [{key: getattr(entry, key) for key in changes} for entry in logged] == [changes]


def test_other_edits_must_be_undone_or_get_a_new_name(stopped: StoppedRun) -> None:
    with pytest.raises(ConfigError, match=r"undo the change of run\.seed, which cannot be amended"):
        stopped.start_edited("run", seed=7, total_tokens=9 * ROUND)
    renamed = stopped.start_edited("run", seed=7, name="other")
    assert (renamed.run.seed, renamed.is_template) == (7, True)


def test_run_file_may_change_until_a_round_is_trained(tmp_path: Path) -> None:
    assert StoppedRun.create(tmp_path, Phase.TRAIN, 0).start_edited("run", seed=7).run.seed == 7


@pytest.mark.usefixtures("logged")
@pytest.mark.parametrize("is_truncated", [True])
def test_budget_beyond_the_pinned_data_says_how_often_it_repeats(
    stopped: StoppedRun, capsys: pytest.CaptureFixture[str]
) -> None:
    with patch.object(DataConfig, "epoch_tokens", 20_000):
        assert stopped.call("amend", "--tokens", 20_000) == ExitCode.OK
        assert "pinned" not in capsys.readouterr().err
        assert stopped.call("amend", "--tokens", 50_000) == ExitCode.CONFIG
        assert "will repeat its samples" in capsys.readouterr().err
        assert stopped.call("amend", "--tokens", 50_000, "--yes") == ExitCode.OK
    assert "2.50 times the 20k tokens that the run has pinned" in capsys.readouterr().err


@pytest.mark.parametrize(
    ("tokens", "epoch_tokens", "is_asked"),
    [(9 * ROUND, ROUND, True), (9 * ROUND, 9 * ROUND, False), (5 * ROUND, ROUND, False)],
)
def test_only_a_larger_budget_beyond_the_pinned_data_needs_confirmation(
    stopped: StoppedRun, tokens: int, epoch_tokens: int, is_asked: bool
) -> None:
    state = read_local_state(Home(stopped.home).locate_run(run_id(CONFIG)))
    order = OwnerOrder(OwnerAction.AMEND, 1, amendment=Amendment(total_tokens=tokens))
    config = with_changes(CONFIG, {"data.truncated": True})
    with patch.object(DataConfig, "epoch_tokens", epoch_tokens):
        assert bool(describe_consequences(config, state, order)) == is_asked


@pytest.mark.slow
def test_passes_and_minutes_become_tokens(
    stopped: StoppedRun, logged: list[Amendment], capsys: pytest.CaptureFixture[str]
) -> None:
    assert stopped.call("amend", "--epochs", 2.5, "--json") == ExitCode.OK
    assert json.loads(capsys.readouterr().out)["total_tokens"] == 24_750
    assert stopped.call("amend", "--minutes", 1) == ExitCode.OK
    state = read_local_state(Home(stopped.home).locate_run(run_id(CONFIG)))
    rounds = 2 + math.ceil(60_000 / estimate_round_ms(state))
    assert [entry.total_tokens for entry in logged] == [24_750, rounds * ROUND]


@pytest.mark.slow
def test_bad_amendment_is_one_line(
    stopped: StoppedRun,
    logged: list[Amendment],
    capsys: pytest.CaptureFixture[str],
) -> None:
    assert stopped.call("amend", "--tokens", ROUND) == ExitCode.REJECTED
    (line,) = capsys.readouterr().err.splitlines()
    assert "the budget is the run's total: choose at least" in line
    assert not logged


@pytest.mark.slow
def test_finished_run_points_to_run_continue(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    finished = StoppedRun.create(tmp_path, Phase.FINISHED, 6)
    command = f"psyche-peer run continue --home {finished.home} --more-tokens {3 * ROUND}"
    assert finished.call("amend", "--tokens", 9 * ROUND) == ExitCode.REJECTED
    assert command in capsys.readouterr().err
    with pytest.raises(ConfigError, match=command):
        finished.start_edited("run", total_tokens=9 * ROUND)


def test_amended_budget_is_in_the_unit_of_the_run() -> None:
    amendment = {"total_tokens": 640, "learning_rate": None, "max_speed_ratio": 0, "epoch": 2}
    text = describe_amendment(amendment, Units("reward", "prompts", 64))
    assert text == "a budget of 10 prompts, no cap on speeds, from membership period 2"
