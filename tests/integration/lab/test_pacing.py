"""A paced trainer is equally slow in training, in audits and when it measures its speed."""

from contextlib import nullcontext
from functools import partial
from pathlib import Path

import pytest
import torch
from lab.trainer import pacing
from lab.trainer.audited_run import SAMPLES, AuditedRun, Participant, make_config
from lab.trainer.patch import Wrapper

from psyche_p2p.training.devices.health import compute_fingerprint
from psyche_p2p.training.trainer import Trainer

SAMPLE_S, STEP_S = 1.0, 0.25


@pytest.fixture
def paced_s(monkeypatch: pytest.MonkeyPatch) -> list[float]:
    """Install pacing for one test, and return the list of durations that it would have taken."""
    compute_fingerprint(torch.device("cpu"))  # a trainer does this once, before its first round
    durations: list[float] = []

    def record(seconds: float) -> nullcontext[None]:
        durations.append(seconds)
        return nullcontext()

    def wrap(owner: object, name: str, wrapper: Wrapper) -> None:
        paced = partial(wrapper, getattr(owner, name))
        monkeypatch.setattr(owner, name, lambda *args, **kwargs: paced(*args, **kwargs))

    monkeypatch.setattr(pacing, "pace", record)
    monkeypatch.setattr(pacing, "wrap", wrap)
    pacing.install(SAMPLE_S, STEP_S)
    return durations


@pytest.mark.parametrize(("optimizer", "steps"), [("muloco", 2), ("adamw", 1)])
def test_training_audits_and_measurement_are_paced(
    tmp_path: Path, paced_s: list[float], optimizer: str, steps: int
) -> None:
    run = AuditedRun(tmp_path, make_config(optimizer, local_steps=steps))
    for work in (run.play, run.audit):
        work()
        assert sum(paced_s) == SAMPLES * SAMPLE_S + steps * STEP_S
        paced_s.clear()
    Trainer(run.open_state(Participant(), 0), lambda _: None).measure()
    assert {SAMPLE_S, STEP_S} <= set(paced_s)
