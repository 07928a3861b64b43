"""The training loop of offline distillation: warm start, rescored data, on-policy rollouts.

In stage 3 a copy of the student generates a batch while the teacher scores the previous one and the
student trains on the one before that. So rollouts are at least two steps stale
(`weight_sync_interval`).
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
from psyche_p2p.distill.token_losses import DistillBatch, accumulate_batch, compute_loss
from psyche_p2p.events import DistillProgressed, Event
from psyche_p2p.log import get_logger
from psyche_p2p.model.nn.gradients import Precision, is_bfloat16_fast, may_use_bfloat16
from psyche_p2p.offline_distill.batches import BatchSource
from psyche_p2p.offline_distill.config import StagedPlan
from psyche_p2p.offline_distill.rollout_worker import RolloutWorker
from psyche_p2p.offline_distill.router_balance import RouterBalancer
from psyche_p2p.train.devices.memory import available_bytes

_log = get_logger(__name__)
_BETAS = (0.9, 0.95)
_FINAL_LR_FRACTION = 0.1
_MAX_GRAD_NORM = 1.0
_LOG_INTERVAL_S = 5.0


class StagedDistiller:
    """A trainer that takes a student through the three stages.

    The loss on `canary`, out-of-domain text, is reported beside the held-out loss: forgetting shows
    there first. `emit` receives every event; log lines are shorter and rate-limited.
    """

    def __init__(
        self,
        student: Any,
        plan: StagedPlan,
        source: BatchSource,
        canary: DistillBatch | None = None,
        emit: Callable[[Event], None] = lambda _: None,
    ) -> None:
        self.student = student
        self._plan = plan
        self._source = source
        self._canary = canary
        self._emit = emit
        self._next_line_s = -math.inf

    def warm_start(self) -> None:
        """Run stage 1: cross-entropy on the data."""
        self._train("warm start", self._plan.warm_start.tokens, lambda _: self._source.plain())

    def train_rescored(self) -> None:
        """Run stage 2: cross-entropy weighted by the teacher's logprobs."""
        rng, share = np.random.default_rng(self._plan.seed + 2), self._plan.rescored.share

        def choose(_: float) -> DistillBatch:
            is_plain = rng.random() >= share
            return self._source.plain() if is_plain else self._source.rescored()

        self._train("rescored", self._plan.rescored.tokens, choose)

    def train_on_policy(self, teacher: Teacher) -> None:
        """Run stage 3: reverse KL on the student's rollouts."""
        rng, anchor = np.random.default_rng(self._plan.seed + 3), self._plan.on_policy.anchor
        with ThreadPoolExecutor(2, thread_name_prefix="rollouts") as workers:
            worker = RolloutWorker(
                self.student, self._plan, self._source, teacher, workers, self._emit
            )

            def choose(share: float) -> DistillBatch:
                is_anchor = rng.random() < anchor
                return self._source.plain() if is_anchor else worker.next(share)

            self._train("on policy", self._plan.on_policy.tokens, choose)

    def _train(self, stage: str, budget: int, choose: Callable[[float], DistillBatch]) -> None:
        """Train on `budget` tokens; `choose` maps the stage's progress to the next batch."""
        plan, student = self._plan, self.student.train()
        optimizer = torch.optim.AdamW(student.parameters(), betas=_BETAS, weight_decay=0.0)
        precision = _choose_precision(student)
        step = done = 0
        began_s = time.monotonic()
        with RouterBalancer(student) as experts:
            while done < budget:
                batch = choose(done / budget).to(student.device)
                warmup = min(1.0, (step + 1) / (plan.warmup_steps + 1))
                decay = 1 - (1 - _FINAL_LR_FRACTION) * done / budget
                optimizer.param_groups[0]["lr"] = plan.learning_rate * warmup * decay
                with precision.autocast(student.device):
                    loss = accumulate_batch(student, batch, plan.micro_batch_size)
                torch.nn.utils.clip_grad_norm_(student.parameters(), _MAX_GRAD_NORM)
                optimizer.step()
                optimizer.zero_grad(set_to_none=True)
                experts.update_biases()
                done += int((batch.shares_bt > 0).sum())
                step += 1
                if step % plan.evaluate_every == 0 or done >= budget:
                    progress = DistillProgressed(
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
                    self._report(progress, is_last=done >= budget)

    def _report(self, progress: DistillProgressed, *, is_last: bool) -> None:
        self._emit(progress)
        now_s = time.monotonic()
        if now_s < self._next_line_s and not is_last:
            return
        self._next_line_s = now_s + _LOG_INTERVAL_S
        losses = {"loss": progress.loss, "heldout": progress.heldout}
        if self._canary is not None:
            losses["canary"] = progress.canary
        _log.info(
            "distillation",
            stage=progress.stage,
            tokens=progress.tokens,
            tokens_per_s=progress.tokens_per_s,
            **{name: round(loss, 4) for name, loss in losses.items()},
        )

    def heldout_loss(self) -> float:
        """Return the stage 1 loss on the held-out conversations."""
        return self._measure(self._source.heldout())

    @torch.no_grad()
    def _measure(self, batch: DistillBatch) -> float:
        parts = batch.split(self._plan.micro_batch_size)
        return sum(
            compute_loss(self.student, part.to(self.student.device)).item() for part in parts
        )


def _choose_precision(student: Any) -> Precision:
    gains = may_use_bfloat16(student.parameters()) and is_bfloat16_fast(student.device)
    return Precision.BFLOAT16 if gains else Precision.FLOAT32
