"""The rollout worker of stage 3: weight syncs, phases, and shortening when it is starved."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from concurrent.futures import Executor, Future
from itertools import groupby
from types import SimpleNamespace
from typing import Any

import numpy as np
import pytest
import torch

from psyche_p2p.annotators.rollouts import Rollout
from psyche_p2p.annotators.teachers import Logprobs, Reply
from psyche_p2p.data.prepare.encoders import Ids
from psyche_p2p.data.prepare.harmony import MODES, Mode
from psyche_p2p.offline_distill import rollout_worker
from psyche_p2p.offline_distill.config import OnPolicy, Phase, StagedPlan
from psyche_p2p.offline_distill.rollout_worker import RolloutWorker
from tests.support.manual_clock import ManualClock

_VOCAB_SIZE = 16


class Parrot(torch.nn.Module):
    """A student that always generates the same token, its only weight."""

    device = torch.device("cpu")
    config = None

    def __init__(self) -> None:
        super().__init__()
        self.token = torch.nn.Parameter(torch.tensor(0), requires_grad=False)

    def forward(self, input_ids: torch.Tensor, **_: Any) -> SimpleNamespace:
        logits_b1v = torch.full((len(input_ids), 1, _VOCAB_SIZE), -torch.inf)
        logits_b1v[..., self.token] = 0
        return SimpleNamespace(logits=logits_b1v, past_key_values=None)


class Prompts:
    """A batch source whose prompts hold only an index and a reasoning effort."""

    dialect = SimpleNamespace(stop=_VOCAB_SIZE)

    def prompts(self, modes: Sequence[Mode]) -> list[Ids]:
        return [np.array([at, list(MODES).index(mode)]) for at, mode in enumerate(modes)]

    def on_policy(self, rollouts: Sequence[Rollout], _: Sequence[Logprobs]) -> Sequence[Rollout]:
        return rollouts


class SlowTeacher:
    """A teacher that takes `takes_ms` and returns no scores."""

    def __init__(self, clock: ManualClock) -> None:
        self.takes_ms = 0
        self._clock = clock

    def score(self, _replies: Sequence[Reply], top: int) -> list[Logprobs]:
        self._clock.advance_ms(self.takes_ms)
        return []


class LazyExecutor(Executor):
    """An executor that runs a task only when its result is requested."""

    def submit(self, work: Callable[..., Any], /, *args: Any, **options: Any) -> Future[Any]:
        class Promise(Future[Any]):
            def result(self, timeout: float | None = None) -> Any:
                if not self.done():
                    self.set_result(work(*args, **options))
                return super().result(timeout)

        return Promise()


def worker_of(student: Parrot, teacher: SlowTeacher, **policy: Any) -> Any:
    plan = StagedPlan(batch_conversations=4, on_policy=OnPolicy(max_new_tokens=8, **policy))
    source: Any = Prompts()
    copy = Parrot()

    def sync() -> Parrot:
        copy.load_state_dict(student.state_dict())
        return copy

    return RolloutWorker(sync, plan, source, teacher, LazyExecutor(), lambda _: None)


def mode_of(rollout: Rollout) -> Mode:
    return list(MODES)[int(rollout.reply.tokens[1])]


def test_late_rollouts_are_shortened_then_get_less_reasoning_effort(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    clock = ManualClock()
    monkeypatch.setattr(rollout_worker, "time", SimpleNamespace(monotonic=clock.monotonic_s))
    teacher = SlowTeacher(clock)
    worker = worker_of(Parrot(), teacher, phases=(Phase(until=1, low=0, medium=0, high=1),))
    given = []
    for teacher.takes_ms in [1100] * 30 + [900] * 30:
        clock.advance_ms(1000)  # the training step
        given += [(mode_of(rollout), len(rollout.tokens)) for rollout in worker.next(0.0)]
    stages = [("high", 8), ("high", 4), ("medium", 4), ("high", 4), ("high", 8)]
    assert [stage for stage, _ in groupby(given)] == stages


def test_rollout_model_is_synced_every_weight_sync_interval() -> None:
    student = Parrot()
    worker = worker_of(student, SlowTeacher(ManualClock()), weight_sync_interval=3)
    generated = []
    for token in range(9):
        student.token.fill_(token)
        generated.append(int(worker.next(0.0)[0].tokens[0]))
    assert generated == [0, 0, 0, 1, 1, 1, 4, 4, 4], "the weights at the start of generation"


def test_effort_and_rollouts_per_prompt_follow_the_phase() -> None:
    phases = (
        Phase(until=0.5, low=1, medium=0, high=0),
        Phase(until=1, low=0, medium=0, high=1, rollouts_per_prompt=2),
    )
    worker = worker_of(Parrot(), SlowTeacher(ManualClock()), phases=phases)
    observed = []
    for share in (0.0, 0.4, 0.5, 0.6, 0.9, 1.0):
        rollouts = worker.next(share)
        assert len(rollouts) == 4
        observed.append(
            (mode_of(rollouts[0]), len({rollout.reply.tokens[0] for rollout in rollouts}))
        )
    assert observed == [("low", 4)] * 4 + [("high", 2)] * 2, "two batches were begun before"
