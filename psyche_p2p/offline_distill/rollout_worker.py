"""Background generation and teacher scoring of rollouts, overlapped with training."""

from __future__ import annotations

import math
import time
from collections.abc import Callable, Sequence
from concurrent.futures import Executor, Future
from typing import Any, NamedTuple

import numpy as np
import numpy.typing as npt
import torch

from psyche_p2p.annotators.rollouts import Rollout, generate_rollouts, multinomial_sampler
from psyche_p2p.annotators.stats import summarize_rollouts
from psyche_p2p.annotators.teachers import Logprobs, Teacher
from psyche_p2p.data.prepare.harmony import ANSWER, MODES, REASONING, Mode
from psyche_p2p.events import Event, Metrics
from psyche_p2p.objectives.objective import Batch
from psyche_p2p.offline_distill.batches import BatchSource
from psyche_p2p.offline_distill.config import Phase, StagedPlan

_STARVATION_STEP = 8


class RolloutBatch(NamedTuple):
    """A batch of rollouts; `scores` is empty until the teacher has scored them."""

    modes: Sequence[Mode]
    rollouts: Sequence[Rollout]
    scores: Sequence[Logprobs] = ()


class RolloutWorker:
    """A pipeline that scores the next batch and generates the one after it during training.

    If the student repeatedly waits for longer than it trains, rollouts are shortened. If that is
    not enough, `high` reasoning effort is replaced by `medium` until they arrive in time.
    """

    def __init__(
        self,
        sync_student: Callable[[], Any],
        plan: StagedPlan,
        source: BatchSource,
        teacher: Teacher,
        workers: Executor,
        emit: Callable[[Event], None],
    ) -> None:
        """`sync_student` updates and returns the transformers copy of the student."""
        self._sync_student = sync_student
        student = self._copy = sync_student()
        self._plan = plan
        self._source = source
        self._teacher = teacher
        self._workers = workers
        self._emit = emit
        self._rng = np.random.default_rng(plan.seed + 4)
        self._choose = multinomial_sampler(torch.Generator(student.device).manual_seed(plan.seed))
        # on the training stream, each generated token would wait for all queued training kernels
        self._stream: torch.cuda.Stream | None = None
        if student.device.type == "cuda":
            self._stream = torch.cuda.Stream(student.device, priority=-1)  # type: ignore[no-untyped-call]
        self._scored: Future[RolloutBatch] | None = None
        self._generated: Future[RolloutBatch] | None = None
        self._batches = 0
        self._starvation = 0
        self._returned_s = time.monotonic()

    def next(self, share: float) -> Batch:
        """Return the scored batch and advance the pipeline; `share` is the stage's progress."""
        requested_s = time.monotonic()
        if self._scored is None:
            self._scored = self._workers.submit(self._score, self._start_generating(share).result())
        generated = (self._generated or self._start_generating(share)).result()
        batch = self._scored.result()
        waited_s = time.monotonic() - requested_s
        is_late = waited_s > requested_s - self._returned_s and self._plan.on_policy.may_shorten
        self._starvation = min(
            max(0, self._starvation + (1 if is_late else -1)), 3 * _STARVATION_STEP
        )
        self._scored = self._workers.submit(self._score, generated)
        self._generated = self._start_generating(share)
        if self._batches % self._plan.evaluate_every == 0:
            self._report(batch, waited_s)
        self._returned_s = time.monotonic()
        return self._source.on_policy(batch.rollouts, batch.scores)

    def _start_generating(self, share: float) -> Future[RolloutBatch]:
        if self._batches % self._plan.on_policy.weight_sync_interval == 0:
            self._sync_student()
        self._batches += 1
        phases = self._plan.on_policy.phases
        phase = next((phase for phase in phases if share < phase.until), phases[-1])
        return self._workers.submit(self._generate, phase)

    def _generate(self, phase: Phase) -> RolloutBatch:
        policy, repeats = self._plan.on_policy, phase.rollouts_per_prompt
        weights = np.array([phase.low, phase.medium, phase.high])
        if self._starvation >= 2 * _STARVATION_STEP:
            weights[1:] = weights[1] + weights[2], 0
        prompt_count = max(1, self._plan.batch_conversations // repeats)
        chosen = self._rng.choice(len(MODES), prompt_count, p=weights / weights.sum())
        modes = [list(MODES)[index] for index in chosen]
        prompts = [prompt for prompt in self._source.prompts(modes) for _ in range(repeats)]
        longest = policy.max_new_tokens // (2 if self._starvation >= _STARVATION_STEP else 1)
        stop = self._source.dialect.stop
        if self._stream is not None:  # the weights were copied on the training stream
            self._stream.wait_stream(torch.cuda.current_stream(self._copy.device))
        with torch.cuda.stream(self._stream):
            rollouts = generate_rollouts(self._copy, prompts, stop, longest, self._choose)
        return RolloutBatch([mode for mode in modes for _ in range(repeats)], rollouts)

    def _score(self, batch: RolloutBatch) -> RolloutBatch:
        policy, replies = self._plan.on_policy, [rollout.reply for rollout in batch.rollouts]
        top = policy.top_k if policy.objective == "topk_reverse_kl" else 0
        return batch._replace(scores=self._teacher.score(replies, top))

    def _report(self, batch: RolloutBatch, waited_s: float) -> None:
        pairs = list(zip(batch.rollouts, batch.scores, strict=True))
        gaps = np.concatenate([score.logprobs_t - rollout.logprobs_t for rollout, score in pairs])
        spans = np.concatenate([self._source.spans_of(rollout) for rollout in batch.rollouts])
        lengths: dict[str, list[int]] = {mode: [] for mode in MODES}
        for mode, rollout in zip(batch.modes, batch.rollouts, strict=True):
            lengths[mode].append(len(rollout.tokens))
        whole = sum(self._source.dialect.is_whole(rollout.tokens) for rollout in batch.rollouts)
        metrics = summarize_rollouts(lengths, whole) | {
            "teacher_gap/span=reasoning": _mean(gaps[spans == REASONING]),
            "teacher_gap/span=answer": _mean(gaps[spans == ANSWER]),
            "teacher_wait_seconds": round(waited_s, 3),
        }
        self._emit(Metrics(self._batches, metrics))


def _mean(numbers: npt.NDArray[np.float32]) -> float:
    return round(float(numbers.mean()), 4) if numbers.size else math.nan
