"""Distillation in three stages on one machine: data, rescored data, the student's own answers.

In the third stage a copy of the student answers, the teacher judges the batch before, and the
student learns from the one before that. So what it learns from is two steps old, or more
(`renew_weights`).
"""

from __future__ import annotations

import math
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import numpy as np
import torch

from psyche_p2p.distill.teachers import Teacher
from psyche_p2p.distill.token_losses import Lesson, compute_loss, learn
from psyche_p2p.events import DistillProgressed, Event
from psyche_p2p.log import get_logger
from psyche_p2p.model.nn.gradients import Precision, is_bfloat16_fast, may_use_bfloat16
from psyche_p2p.offline_distill.batches import Lessons
from psyche_p2p.offline_distill.config import StagedPlan
from psyche_p2p.offline_distill.rollout_worker import Writer
from psyche_p2p.offline_distill.router_balance import BusyExperts
from psyche_p2p.train.devices.memory import available_bytes

_log = get_logger(__name__)
_BETAS = (0.9, 0.95)
_LAST_RATE = 0.1
_MOST_GRADIENT = 1.0
_BETWEEN_LINES_S = 5.0


class StagedDistiller:
    """A student on its way through the stages.

    What it makes of the `canary`, other text than it learns from, is shown beside the held-out
    loss: a student that forgets how to write is noticed there first. `emit` is told all there is to
    know; lines for people have less, and are some seconds apart.
    """

    def __init__(
        self,
        student: Any,
        plan: StagedPlan,
        lessons: Lessons,
        canary: Lesson | None = None,
        emit: Callable[[Event], None] = lambda _: None,
    ) -> None:
        self.student = student
        self._plan = plan
        self._lessons = lessons
        self._canary = canary
        self._emit = emit
        self._next_line_s = -math.inf

    def warm_start(self) -> None:
        """Stage 1."""
        self._learn("warm start", self._plan.warm_start.tokens, lambda _: self._lessons.plain())

    def learn_rescored(self) -> None:
        """Stage 2."""
        chance, share = np.random.default_rng(self._plan.seed + 2), self._plan.rescored.share

        def choose(_: float) -> Lesson:
            is_plain = chance.random() >= share
            return self._lessons.plain() if is_plain else self._lessons.rescored()

        self._learn("rescored", self._plan.rescored.tokens, choose)

    def learn_from_answers(self, teacher: Teacher) -> None:
        """Stage 3."""
        chance, anchor = np.random.default_rng(self._plan.seed + 3), self._plan.on_policy.anchor
        with ThreadPoolExecutor(2, thread_name_prefix="answers") as workers:
            writer = Writer(self.student, self._plan, self._lessons, teacher, workers, self._emit)

            def choose(share: float) -> Lesson:
                is_anchor = chance.random() < anchor
                return self._lessons.plain() if is_anchor else writer.next(share)

            self._learn("on policy", self._plan.on_policy.tokens, choose)

    def _learn(self, stage: str, budget: int, choose: Callable[[float], Lesson]) -> None:
        """Steps until so many tokens are learned; `choose` is told which share of them is."""
        plan, student = self._plan, self.student.train()
        optimizer = torch.optim.AdamW(student.parameters(), betas=_BETAS, weight_decay=0.0)
        precision = _choose_precision(student)
        step = done = 0
        began_s = time.monotonic()
        with BusyExperts(student) as experts:
            while done < budget:
                lesson = choose(done / budget).to(student.device)
                rise = min(1.0, (step + 1) / (plan.warmup_steps + 1))
                fall = 1 - (1 - _LAST_RATE) * done / budget
                optimizer.param_groups[0]["lr"] = plan.learning_rate * rise * fall
                with precision.autocast(student.device):
                    loss = learn(student, lesson, plan.conversations_at_once)
                torch.nn.utils.clip_grad_norm_(student.parameters(), _MOST_GRADIENT)
                optimizer.step()
                optimizer.zero_grad(set_to_none=True)
                experts.settle()
                done += int((lesson.shares_bt > 0).sum())
                step += 1
                if step % plan.evaluate_every == 0 or done >= budget:
                    learned = DistillProgressed(
                        stage=stage,
                        step=step,
                        tokens=done,
                        tokens_per_s=round(done / (time.monotonic() - began_s)),
                        loss=loss,
                        heldout=self.heldout_loss(),
                        canary=math.nan if self._canary is None else self._measure(self._canary),
                        expert_loads=experts.loads,
                        free_bytes=available_bytes(student.device),
                    )
                    self._report(learned, is_last=done >= budget)

    def _report(self, learned: DistillProgressed, *, is_last: bool) -> None:
        self._emit(learned)
        now_s = time.monotonic()
        if now_s < self._next_line_s and not is_last:
            return
        self._next_line_s = now_s + _BETWEEN_LINES_S
        losses = {"loss": learned.loss, "heldout": learned.heldout}
        if self._canary is not None:
            losses["canary"] = learned.canary
        _log.info(
            "distillation",
            stage=learned.stage,
            tokens=learned.tokens,
            tokens_per_s=learned.tokens_per_s,
            **{name: round(one, 4) for name, one in losses.items()},
        )

    def heldout_loss(self) -> float:
        """The loss of stage 1 on conversations that are never learned from."""
        return self._measure(self._lessons.heldout())

    @torch.no_grad()
    def _measure(self, lesson: Lesson) -> float:
        parts = lesson.portions(self._plan.conversations_at_once)
        return sum(
            compute_loss(self.student, part.to(self.student.device)).item() for part in parts
        )


def _choose_precision(student: Any) -> Precision:
    gains = may_use_bfloat16(student.parameters()) and is_bfloat16_fast(student.device)
    return Precision.BFLOAT16 if gains else Precision.FLOAT32
