"""The trainer's speed is measured once, follows real rounds, and survives restarts."""

import asyncio
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from psyche_p2p.member.inputs import Speed
from psyche_p2p.node.jobs.speed import SpeedRecord, record_created_speed
from psyche_p2p.node.jobs.trainer_client import TrainerLost
from psyche_p2p.training.ipc.messages import Measure, Measured, Ready, Setup
from tests.support.training.messages import make_ready

SETUP = Setup("", "", 0, "", 0)
READY = make_ready()


class Benchmarked:
    """A trainer that answers every benchmark with one result."""

    def __init__(self, result: Measured | Exception) -> None:
        self._result = result

    async def ask(self, _: Measure) -> Measured:
        if isinstance(self._result, Exception):
            raise self._result
        return self._result


def start(
    path: Path, result: Measured | Exception, setup: Setup = SETUP, ready: Ready = READY
) -> SpeedRecord:
    record = SpeedRecord(path, path.with_name("run.toml"))
    trainer: Any = Benchmarked(result)
    asyncio.run(record.recall_or_measure(trainer, setup, ready))
    return record


def test_restart_recalls_the_speed_of_real_rounds(tmp_path: Path) -> None:
    record = start(tmp_path / "speed", Measured(100.0, 0.5))
    assert record.current == Speed(100, 500)
    record.on_round(Measured(900.0, 0.25))
    assert start(tmp_path / "speed", Measured(5.0, 5.0)).current == Speed(900, 250)


@pytest.mark.parametrize(
    ("setup", "ready"),
    [
        (replace(SETUP, tier=1), READY),
        (SETUP, replace(READY, device="cuda:0")),
        (SETUP, replace(READY, precision="bfloat16")),
    ],
)
def test_each_setup_has_its_own_speed(tmp_path: Path, setup: Setup, ready: Ready) -> None:
    start(tmp_path / "speed", Measured(100.0, 0.5))
    assert start(tmp_path / "speed", Measured(7.0, 0.0), setup, ready).current == Speed(7, 0)
    assert start(tmp_path / "speed", Measured(5.0, 5.0)).current == Speed(100, 500)


@pytest.mark.parametrize(
    ("old", "new"),
    [("}", ""), ("100", "0"), ("100", "1e3"), ("500", "-1"), ("100", "9" * 30), ("100, ", "")],
)
def test_damaged_file_is_ignored(tmp_path: Path, old: str, new: str) -> None:
    path = tmp_path / "speed"
    start(path, Measured(100.0, 0.5))
    path.write_text(path.read_text().replace(old, new))
    assert start(path, Measured(7.0, 0.0)).current == Speed(7, 0)


def test_speed_of_run_create_serves_only_its_machine_and_settings(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    record_created_speed(tmp_path, READY.device, Measured(100.0, 0.5))
    own = Measured(7.0, 0.0)
    assert start(tmp_path / "same", own).current == Speed(100, 500)
    assert start(tmp_path / "threads", own, replace(SETUP, threads=1)).current == Speed(7, 0)
    assert start(tmp_path / "gpu", own, SETUP, replace(READY, device="mps")).current == Speed(7, 0)
    monkeypatch.setattr("socket.gethostname", lambda: "another machine")
    assert start(tmp_path / "copy", own).current == Speed(7, 0)


def test_one_disturbed_round_does_not_change_the_speed(tmp_path: Path) -> None:
    record = start(tmp_path / "speed", Measured(100.0, 0.5))
    usual, disturbed = Measured(100.0, 0.5), Measured(3.0, 20.0)
    speeds = [record.on_round(timing) for timing in (usual, usual, disturbed, disturbed)]
    assert speeds[2:] == [Speed(100, 500), Speed(3, 20_000)]


def test_failed_benchmark_leaves_the_speed_unknown(tmp_path: Path) -> None:
    assert start(tmp_path / "speed", TrainerLost("killed")).current is None
