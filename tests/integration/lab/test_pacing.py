"""A paced trainer is equally slow in training, in audits and when it measures its speed."""

from __future__ import annotations

from contextlib import nullcontext
from functools import partial
from pathlib import Path

import pytest
from lab.trainer import pacing
from lab.trainer.patch import Wrapper

from tests.unit.train.test_audit import WINDOW, Run
from tests.unit.train.test_distillation import config_with

SAMPLE_S, STEP_S = 1.0, 0.25


@pytest.fixture
def paced_s(monkeypatch: pytest.MonkeyPatch) -> list[float]:
    """Install pacing for one test, and return the list of durations that it would have taken."""
    durations: list[float] = []

    def record(seconds: float, _nice: int) -> nullcontext[None]:
        durations.append(seconds)
        return nullcontext()

    def wrap(owner: object, name: str, wrapper: Wrapper) -> None:
        paced = partial(wrapper, getattr(owner, name))
        monkeypatch.setattr(owner, name, lambda *args, **kwargs: paced(*args, **kwargs))

    monkeypatch.setattr(pacing, "pace", record)
    monkeypatch.setattr(pacing, "wrap", wrap)
    pacing.install(SAMPLE_S, STEP_S, nice=0)
    return durations


def test_training_audits_and_measurement_are_paced(tmp_path: Path, paced_s: list[float]) -> None:
    optimizer = {"reset_interval_rounds": WINDOW}
    run = Run(tmp_path, config_with(distillation={"enabled": False}, optimizer=optimizer))
    run.play(WINDOW + 1)
    samples = sum(work.update.batch.size for works in run.works for work in works)
    steps = sum(work.settled.closed.stretch for works in run.works for work in works)
    assert sum(paced_s) == samples * SAMPLE_S + steps * STEP_S
    paced_s.clear()
    run.audit(0)
    audited = run.works[WINDOW][0]
    samples, steps = audited.update.batch.size, audited.settled.closed.stretch
    assert sum(paced_s) == samples * SAMPLE_S + steps * STEP_S
    paced_s.clear()
    run.trainers[0].measure()
    assert {SAMPLE_S, STEP_S} <= set(paced_s)
