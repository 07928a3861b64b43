"""The stages of offline distillation: warm start, rescored data, on-policy rollouts.

The student is a run's `Trainer`, on one device or many. It has no peers, so a stage is a single
round of local steps, whose result it keeps instead of publishing an update.

In stage 3 a copy of the student generates a batch while the teacher scores the previous one and the
student trains on the one before that. So rollouts are at least two steps stale
(`weight_sync_interval`).
"""

from __future__ import annotations

import math
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import numpy as np
import torch

from psyche_p2p.annotators.teachers import Teacher
from psyche_p2p.config import canonical_bytes
from psyche_p2p.config.load import check_run_config
from psyche_p2p.data.samples import NoSamples
from psyche_p2p.events import DistillProgressed, Event, Metrics
from psyche_p2p.log import get_logger
from psyche_p2p.model.checkpoint.reader import Checkpoint
from psyche_p2p.objectives.cross_entropy import WEIGHTS
from psyche_p2p.objectives.objective import LOSS, Batch, Policy
from psyche_p2p.offline_distill.batches import BatchSource
from psyche_p2p.offline_distill.config import StagedPlan
from psyche_p2p.offline_distill.rollout_worker import RolloutWorker
from psyche_p2p.training.ipc.messages import Setup, Warned
from psyche_p2p.training.ranks.leader import launch_ranks
from psyche_p2p.training.state import TrainingState, open_training_state
from psyche_p2p.training.teacher import RolloutModel
from psyche_p2p.training.trainer import Trainer

_log = get_logger(__name__)
_FINAL_LR_FRACTION = 0.1
_LOG_INTERVAL_S = 5.0


def open_student(
    student: Checkpoint,
    plan: StagedPlan,
    device: str,
    stack: ExitStack,
    on_loss: Callable[[str], None] = lambda _: None,
) -> TrainingState:
    """Load a student on a list of devices, as the only trainer of a run; see `launch_ranks`."""
    batch, length = (
        plan.batch_conversations,
        min(plan.longest_conversation, student.config.max_seq_len),
    )
    values = {
        "run": {"name": "distill", "total_tokens": batch * length},
        "rounds": {"global_batch_size_start": batch, "global_batch_size_end": batch},
        "model": student.config.model_dump(),
        "data": {"provider": "tokens", "files": ["*"], "sequence_length": length},
    }
    setup = Setup(
        config=canonical_bytes(check_run_config(values, "the student")).decode(),
        store=str(Path(stack.enter_context(TemporaryDirectory())) / "store"),
        store_bytes=1,
        peer="",
        tier=0,
        device=device,
        threads=torch.get_num_threads(),
        micro_batch=plan.micro_batch_size,
        checkpoint=student.folder,
    )
    return open_training_state(setup, launch_ranks(setup, stack, on_loss), NoSamples())


class StagedDistiller:
    """A schedule that takes a student through the three stages.

    The loss on `canary`, out-of-domain text, is reported beside the held-out loss: forgetting shows
    there first. `emit` receives every event; log lines are shorter and rate-limited.
    """

    def __init__(
        self,
        student: TrainingState,
        plan: StagedPlan,
        source: BatchSource,
        canary: Batch | None = None,
        emit: Callable[[Event], None] = lambda _: None,
    ) -> None:
        self._student = student
        self._trainer = Trainer(student, _log_warning)
        self._plan = plan
        self._source = source
        self._canary = canary
        self._emit = emit
        self._next_line_s = -math.inf
        self._token_counts_v = torch.zeros(student.config.model.vocab_size)
        """The tokens trained on so far: a lone trainer needs no public frequencies."""

    def warm_start(self) -> None:
        """Run stage 1: cross-entropy on the data."""
        self._train("warm start", self._plan.warm_start.tokens, lambda _: self._source.plain())

    def train_rescored(self) -> None:
        """Run stage 2: cross-entropy weighted by the teacher's logprobs."""
        rng, share = np.random.default_rng(self._plan.seed + 2), self._plan.rescored.share

        def choose(_: float) -> Batch:
            is_plain = rng.random() >= share
            return self._source.plain() if is_plain else self._source.rescored()

        self._train("rescored", self._plan.rescored.tokens, choose)

    def train_on_policy(self, teacher: Teacher) -> None:
        """Run stage 3: reverse KL on the student's rollouts."""
        rng, anchor = np.random.default_rng(self._plan.seed + 3), self._plan.on_policy.anchor
        student, copy = self._student, RolloutModel(self._student.config.model)

        def sync_student() -> Any:
            student.working.store(student.masters)
            copy.sync_weights(student.masters, student.device)
            return copy.model

        with ThreadPoolExecutor(2, thread_name_prefix="rollouts") as workers:
            worker = RolloutWorker(
                sync_student, self._plan, self._source, teacher, workers, self._emit
            )

            def choose(share: float) -> Batch:
                is_anchor = rng.random() < anchor
                return self._source.plain() if is_anchor else worker.next(share)

            self._train("on policy", self._plan.on_policy.tokens, choose)

    def _train(self, stage: str, budget: int, choose: Callable[[float], Batch]) -> None:
        """Train on `budget` tokens; `choose` maps the stage's progress to the next batch."""
        plan, student, gradients = self._plan, self._student, self._trainer.gradients
        student.working.load(student.masters)
        step = done = 0
        began_s = time.monotonic()
        while done < budget:
            batch = choose(done / budget).to(student.device)
            warmup = min(1.0, (step + 1) / (plan.warmup_steps + 1))
            decay = 1 - (1 - _FINAL_LR_FRACTION) * done / budget
            ids_n = torch.where(batch.tokens_bt < 0, ~batch.tokens_bt, batch.tokens_bt).flatten()
            self._token_counts_v += ids_n.cpu().bincount(minlength=len(self._token_counts_v))
            loss = gradients.compute(0, batch)
            rate = plan.learning_rate * warmup * decay
            student.working.descend(gradients.read(), self._token_counts_v, rate)
            done += int((batch.columns[WEIGHTS] > 0).sum())
            step += 1
            if step % plan.evaluate_every == 0 or done >= budget:
                self._emit(Metrics(step, self._trainer.measure_steps()))
                progress = DistillProgressed(
                    stage=stage,
                    step=step,
                    tokens=done,
                    tokens_per_s=round(done / (time.monotonic() - began_s)),
                    loss=loss,
                    heldout=self.heldout_loss(),
                    canary=math.nan if self._canary is None else self._measure(self._canary),
                )
                self._report(progress, is_last=done >= budget)
        student.working.store(student.masters)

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
    def _measure(self, batch: Batch) -> float:
        student, batch = self._student, batch.to(self._student.device)
        size = student.micro_batch * len(student.devices)
        parts = (slice(first, first + size) for first in range(0, len(batch.tokens_bt), size))
        return sum(
            batch.objective.compute(Policy(student.model), batch[p])[LOSS].item() for p in parts
        )


def _log_warning(event: object) -> None:
    if isinstance(event, Warned):
        _log.warning(event.text)
