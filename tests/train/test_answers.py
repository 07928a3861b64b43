"""A student's answers for the third stage: by which weights, for how long, and how often."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from concurrent.futures import Executor, Future
from itertools import groupby
from types import SimpleNamespace
from typing import Any

import numpy as np
import pytest
import torch

from psyche_p2p.data.prepare.encoders import Ids
from psyche_p2p.data.prepare.harmony import MODES, Mode
from psyche_p2p.distill.rollouts import Drawn
from psyche_p2p.distill.teachers import Opinion, Reply
from psyche_p2p.offline_distill import rollout_worker as answers
from psyche_p2p.offline_distill.config import OnPolicy, Phase, StagedPlan
from psyche_p2p.offline_distill.rollout_worker import Writer
from tests.manual_clock import ManualClock

_WORDS = 16


class Parrot(torch.nn.Module):
    """A student that says one word again and again, which is all that it has learned."""

    device = torch.device("cpu")
    config = None

    def __init__(self) -> None:
        super().__init__()
        self.word = torch.nn.Parameter(torch.tensor(0), requires_grad=False)

    def forward(self, input_ids: torch.Tensor, **_: Any) -> SimpleNamespace:
        logits_b1v = torch.full((len(input_ids), 1, _WORDS), -torch.inf)
        logits_b1v[..., self.word] = 0
        return SimpleNamespace(logits=logits_b1v, past_key_values=None)


class Questions:
    """Lessons that ask for nothing but thought, and teach what was answered."""

    dialect = SimpleNamespace(stop=_WORDS)

    def prompts(self, modes: Sequence[Mode]) -> list[Ids]:
        return [np.array([at, list(MODES).index(mode)]) for at, mode in enumerate(modes)]

    def own(self, drawn: Sequence[Drawn], _: Sequence[Opinion]) -> Sequence[Drawn]:
        return drawn


class SlowTeacher:
    """Takes so long, and has no opinion."""

    def __init__(self, clock: ManualClock) -> None:
        self.takes_ms = 0
        self._clock = clock

    def judge(self, _replies: Sequence[Reply], top: int) -> list[Opinion]:
        self._clock.advance_ms(self.takes_ms)
        return []


class Procrastinator(Executor):
    """Does all work only when somebody waits for it."""

    def submit(self, work: Callable[..., Any], /, *args: Any, **options: Any) -> Future[Any]:
        class Promise(Future[Any]):
            def result(self, timeout: float | None = None) -> Any:
                if not self.done():
                    self.set_result(work(*args, **options))
                return super().result(timeout)

        return Promise()


def writer_of(student: Parrot, teacher: SlowTeacher, **policy: Any) -> Any:
    plan = StagedPlan(batch_conversations=4, on_policy=OnPolicy(longest_reply=8, **policy))
    lessons: Any = Questions()
    return Writer(student, plan, lessons, teacher, Procrastinator(), lambda _: None)


def mode_of(drawn: Drawn) -> Mode:
    return list(MODES)[int(drawn.reply.tokens[1])]


def test_answers_that_keep_the_student_waiting_get_shorter_then_less_thoughtful(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    clock = ManualClock()
    monkeypatch.setattr(answers, "time", SimpleNamespace(monotonic=clock.monotonic_s))
    teacher = SlowTeacher(clock)
    writer = writer_of(Parrot(), teacher, phases=(Phase(until=1, low=0, medium=0, high=1),))
    given = []
    for teacher.takes_ms in [1100] * 30 + [900] * 30:
        clock.advance_ms(1000)  # in which the student learns
        given += [(mode_of(one), len(one.tokens)) for one in writer.next(0.0)]
    stages = [("high", 8), ("high", 4), ("medium", 4), ("high", 4), ("high", 8)]
    assert [stage for stage, _ in groupby(given)] == stages


def test_the_student_that_answers_is_renewed_as_often_as_the_plan_says() -> None:
    student = Parrot()
    writer = writer_of(student, SlowTeacher(ManualClock()), renew_weights=3)
    said = []
    for word in range(9):
        student.word.fill_(word)
        said.append(int(writer.next(0.0)[0].tokens[0]))
    assert said == [0, 0, 0, 1, 1, 1, 4, 4, 4], "what it had learned when they were begun"


def test_questions_and_answers_change_with_progress() -> None:
    phases = (
        Phase(until=0.5, low=1, medium=0, high=0),
        Phase(until=1, low=0, medium=0, high=1, replies=2),
    )
    writer = writer_of(Parrot(), SlowTeacher(ManualClock()), phases=phases)
    asked = []
    for share in (0.0, 0.4, 0.5, 0.6, 0.9, 1.0):
        drawn = writer.next(share)
        assert len(drawn) == 4
        asked.append((mode_of(drawn[0]), len({one.reply.tokens[0] for one in drawn})))
    assert asked == [("low", 4)] * 4 + [("high", 2)] * 2, "two batches were begun before"
