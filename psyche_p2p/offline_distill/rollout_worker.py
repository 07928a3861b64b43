"""The student's own answers with the teacher's opinion, written while it learns."""

from __future__ import annotations

import copy
import math
import time
from collections.abc import Callable, Sequence
from concurrent.futures import Executor, Future
from dataclasses import asdict
from typing import Any, NamedTuple

import numpy as np
import numpy.typing as npt
import torch

from psyche_p2p.data.prepare.harmony import ANSWER, MODES, REASONING, Mode
from psyche_p2p.distill.rollouts import Drawn, draw_by, draw_replies
from psyche_p2p.distill.stats import count_answers
from psyche_p2p.distill.teachers import Opinion, Teacher
from psyche_p2p.distill.token_losses import Lesson
from psyche_p2p.events import Event, RolloutStatsMeasured, TeacherStatsMeasured
from psyche_p2p.offline_distill.batches import Lessons
from psyche_p2p.offline_distill.config import Phase, StagedPlan

_PATIENCE = 8


class Answers(NamedTuple):
    """A batch of the student's own words; opinions follow once the teacher was asked."""

    modes: Sequence[Mode]
    drawn: Sequence[Drawn]
    opinions: Sequence[Opinion] = ()


class Writer:
    """Has the next batch judged, and the one after it drawn, while the last one is learned from.

    If the student has to wait for longer than it learns, again and again, answers are cut shorter,
    and if that is not enough, `high` gives way to `medium` until they come in time.
    """

    def __init__(
        self,
        student: Any,
        plan: StagedPlan,
        lessons: Lessons,
        teacher: Teacher,
        workers: Executor,
        emit: Callable[[Event], None],
    ) -> None:
        self._student = student
        self._copy = copy.deepcopy(student).eval()
        self._plan = plan
        self._lessons = lessons
        self._teacher = teacher
        self._workers = workers
        self._emit = emit
        self._chance = np.random.default_rng(plan.seed + 4)
        self._choose = draw_by(torch.Generator(student.device).manual_seed(plan.seed))
        # in the stream that learns, every word would wait for all that is to be learned before it
        self._stream: torch.cuda.Stream | None = None
        if student.device.type == "cuda":
            self._stream = torch.cuda.Stream(student.device, priority=-1)  # type: ignore[no-untyped-call]
        self._judged: Future[Answers] | None = None
        self._drawn: Future[Answers] | None = None
        self._batches = 0
        self._thirst = 0
        self._given_s = time.monotonic()

    def next(self, share: float) -> Lesson:
        """The batch that was judged meanwhile; the one that was drawn meanwhile is judged now."""
        asked_s = time.monotonic()
        if self._judged is None:
            self._judged = self._workers.submit(self._judge, self._draw(share).result())
        drawn = (self._drawn or self._draw(share)).result()
        answers = self._judged.result()
        waited_s = time.monotonic() - asked_s
        is_late = waited_s > asked_s - self._given_s and self._plan.on_policy.may_shorten
        self._thirst = min(max(0, self._thirst + (1 if is_late else -1)), 3 * _PATIENCE)
        self._judged = self._workers.submit(self._judge, drawn)
        self._drawn = self._draw(share)
        if self._batches % self._plan.evaluate_every == 0:
            self._report(answers, waited_s)
        self._given_s = time.monotonic()
        return self._lessons.own(answers.drawn, answers.opinions)

    def _draw(self, share: float) -> Future[Answers]:
        if self._batches % self._plan.on_policy.renew_weights == 0:
            self._copy.load_state_dict(self._student.state_dict())
        self._batches += 1
        phases = self._plan.on_policy.phases
        phase = next((one for one in phases if share < one.until), phases[-1])
        return self._workers.submit(self._answer, phase)

    def _answer(self, phase: Phase) -> Answers:
        policy, replies = self._plan.on_policy, phase.replies
        weights = np.array([phase.low, phase.medium, phase.high])
        if self._thirst >= 2 * _PATIENCE:
            weights[1:] = weights[1] + weights[2], 0
        questions = max(1, self._plan.batch_conversations // replies)
        chosen = self._chance.choice(len(MODES), questions, p=weights / weights.sum())
        modes = [list(MODES)[one] for one in chosen]
        prompts = [one for one in self._lessons.prompts(modes) for _ in range(replies)]
        longest = policy.longest_reply // (2 if self._thirst >= _PATIENCE else 1)
        stop = self._lessons.dialect.stop
        if self._stream is not None:  # the copy has its parameters from the one that learns
            self._stream.wait_stream(torch.cuda.current_stream(self._copy.device))
        with torch.cuda.stream(self._stream):
            drawn = draw_replies(self._copy, prompts, stop, longest, self._choose)
        return Answers([mode for mode in modes for _ in range(replies)], drawn)

    def _judge(self, answers: Answers) -> Answers:
        policy, replies = self._plan.on_policy, [one.reply for one in answers.drawn]
        top = policy.top_k if policy.objective == "likeliest" else 0
        return answers._replace(opinions=self._teacher.judge(replies, top))

    def _report(self, answers: Answers, waited_s: float) -> None:
        pairs = list(zip(answers.drawn, answers.opinions, strict=True))
        gaps = np.concatenate([opinion.logs_t - drawn.logs_t for drawn, opinion in pairs])
        spans = np.concatenate([self._lessons.spans_of(drawn) for drawn in answers.drawn])
        lengths: dict[str, list[int]] = {mode: [] for mode in MODES}
        for mode, drawn in zip(answers.modes, answers.drawn, strict=True):
            lengths[mode].append(len(drawn.tokens))
        whole = sum(self._lessons.dialect.is_whole(drawn.tokens) for drawn in answers.drawn)
        self._emit(RolloutStatsMeasured(self._batches, **asdict(count_answers(lengths, whole))))
        reasoning_gap, answer_gap = (_mean(gaps[spans == span]) for span in (REASONING, ANSWER))
        self._emit(
            TeacherStatsMeasured(self._batches, reasoning_gap, answer_gap, round(waited_s, 3))
        )


def _mean(numbers: npt.NDArray[np.float32]) -> float:
    return round(float(numbers.mean()), 4) if numbers.size else math.nan
