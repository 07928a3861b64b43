"""The seam that makes a round's batch, so that the trainer and the step know no objective.

A batch is the samples that the log assigns. In distillation between tiers, a student's batch also
has its teacher's targets. In GRPO and on-policy distillation, the batch consists of rollouts, which
the model samples for the assigned prompts.

Shape suffixes: b sample, t position.
"""

import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import partial

import torch

from psyche_p2p.annotators.curriculum import measure_format
from psyche_p2p.blobs.rollouts import round_scores
from psyche_p2p.codec import TopLogits
from psyche_p2p.common.errors import Unavailable
from psyche_p2p.common.ids import BatchInterval, Tier
from psyche_p2p.coordinator.state.schedule import needs_targets
from psyche_p2p.data.samples import Samples
from psyche_p2p.model.spec.packing import find_begins, mark_begin
from psyche_p2p.model.spec.tiers import UNIVERSAL
from psyche_p2p.objectives.cross_entropy import as_text
from psyche_p2p.objectives.evaluation import TierLoss, evaluate_each
from psyche_p2p.objectives.grpo import count_positions
from psyche_p2p.objectives.objective import LOSS, Batch
from psyche_p2p.objectives.opd import DIVERGENCE
from psyche_p2p.training.gradients import Emit, GradientAccumulator
from psyche_p2p.training.ipc.messages import ComputeUpdate, Generated, Warned
from psyche_p2p.training.rollouts import (
    HELDOUT_ROUND,
    ask_teacher,
    collect_rollouts,
    evaluate_divergence,
    evaluate_groups,
    invent_rollouts,
    list_replies,
    make_batch,
    measure_groups,
    rehearse,
    sample_groups,
    show_rollouts,
)
from psyche_p2p.training.scoring import RolloutGroup
from psyche_p2p.training.state import TrainingState
from psyche_p2p.training.targets_io import add_targets

ASSUMED_SAMPLING = 1.0
"""The time to sample rollouts, as a multiple of their gradient's, until a round has measured it."""
_SURVEYED_SAMPLES = 32
"""The samples among which the warm-up looks for packed and unpacked ones."""


@dataclass(frozen=True, slots=True)
class RoundBatch:
    """The samples that a round's passes run on, and what their maker needs to report on them."""

    samples: Batch
    reading_s: float = 0.0
    """The time spent on reading data, which says nothing about the device's speed."""
    groups: Sequence[RolloutGroup] = ()
    """The scored rollouts that the samples were packed from, if they were sampled."""
    scores: TopLogits | None = None
    """The teacher's scores of these rollouts, before they were rounded for the update."""
    teacher_s: float = 0.0
    """The time that the teacher took for them."""


@dataclass(frozen=True, slots=True)
class BatchReport:
    """What a trainer says about a batch that it has trained on."""

    loss: float
    metrics: dict[str, float]
    attachment: bytes = b""
    """What the update must carry for an auditor to make the same batch."""


def open_batch_maker(
    state: TrainingState, gradients: GradientAccumulator, emit: Emit
) -> BatchMaker:
    """Return the batch maker that suits the run's objective."""
    traits = state.config.objective.traits
    if traits.has_teacher:
        return ScoredBatchMaker(state, gradients, emit)
    if traits.has_rollouts:
        return RolloutBatchMaker(state, gradients, emit)
    return BatchMaker(state, gradients)


def read_batch(state: TrainingState, command: ComputeUpdate) -> Batch:
    """Read a round's assigned samples, and their targets if this trainer is a student in it.

    Raises:
        MissingTargets: A student's targets have not arrived; it skips the round.
        InvalidTargets: They fail validation.
    """
    batch = state.read_batch(command.batch)
    distillation = state.config.distillation
    is_student = state.tier != UNIVERSAL  # the full model teaches every smaller one
    if is_student and not command.is_untaught and needs_targets(distillation, command.round):
        return add_targets(state, command, batch)
    return batch


class BatchMaker:
    """The maker of batches that are read from the run's data.

    `gradients` is the trainer's accumulator, whose precision and micro-batch size may change at any
    time.
    """

    def __init__(self, state: TrainingState, gradients: GradientAccumulator) -> None:
        self._state = state
        self._gradients = gradients

    def make(self, command: ComputeUpdate) -> RoundBatch:
        """Make a round's batch. The round's start weights are on the device already."""
        began_s = time.perf_counter()
        samples = read_batch(self._state, command)
        return RoundBatch(samples, reading_s=time.perf_counter() - began_s)

    def report(self, command: ComputeUpdate, batch: RoundBatch) -> BatchReport:  # noqa: ARG002
        """Report on the batch whose gradient has just been computed."""
        count = max(1, batch.samples.count())
        means = {name: total / count for name, total in self._gradients.terms.items()}
        return BatchReport(*batch.samples.objective.report(means))

    def show(self, batch: RoundBatch) -> tuple[Generated, ...]:  # noqa: ARG002
        """Return texts that the model generated for a batch, for the dashboard."""
        return ()

    def make_trial(self, count: int, index: int = 0) -> Batch:
        """Return `count` copies of one training sample, to test the device with."""
        sample = self._state.read_batch(BatchInterval(index, index + 1))
        return Batch(sample.objective, sample.tokens_bt[:1].repeat(count, 1))

    def make_timed(self, count: int) -> tuple[Batch, float]:
        """Return a batch to time the device with, and the assigned samples that take as long."""
        return self.make_trial(count), count

    def list_typical_samples(self) -> list[Batch]:
        """Return one sample of each kind that needs a compiled graph of its own.

        A sample of several packed documents has an attention mask, and one of a single has none.
        """
        first = self._state.read_batch(BatchInterval(0, _SURVEYED_SAMPLES))
        are_packed = find_begins(first.tokens_bt[:, 1:-1]).any(dim=1).tolist()
        places = (are_packed.index(is_packed) for is_packed in sorted(set(are_packed)))
        return [first[place : place + 1] for place in places]

    def evaluate(
        self,
        samples_bt: Samples,
        first: int,  # noqa: ARG002
        tiers: Sequence[Tier],
    ) -> list[list[TierLoss]]:
        """Return the loss of each held-out sample at each tier.

        `first` is the index of the first of these samples in the held-out data.
        """
        state = self._state
        precision = self._gradients.precision
        size = min(state.micro_batch, self._gradients.micro_batch)  # ranks count theirs together
        return [
            row
            for part_bt in torch.split(torch.as_tensor(samples_bt).to(state.device), size)
            for row in evaluate_each(state.model, part_bt, precision, tiers, state.objective)
        ]


class RolloutBatchMaker(BatchMaker):
    """The maker of GRPO's batches, which samples and scores a group of rollouts for each prompt."""

    def __init__(self, state: TrainingState, gradients: GradientAccumulator, emit: Emit) -> None:
        super().__init__(state, gradients)
        self._emit = emit
        self._skipped_groups = 0

    def make(self, command: ComputeUpdate) -> RoundBatch:
        began_s = time.perf_counter()
        prompts_bt = self._state.samples.train_samples(command.batch)
        read_s = time.perf_counter()
        groups = self._sample(prompts_bt, command.batch.start, command.round)
        # Like the passes, sampling takes longer the more prompts the trainer is assigned.
        self._gradients.seconds += time.perf_counter() - read_s
        return self._annotate(groups, reading_s=read_s - began_s)

    def report(self, command: ComputeUpdate, batch: RoundBatch) -> BatchReport:
        for group in batch.groups:
            if group.failure:
                self._count_skipped(group.failure)
        loss, metrics = self._measure(batch)
        metrics["groups_skipped_total"] = self._skipped_groups
        rollouts = collect_rollouts(batch.groups, batch.scores)
        return BatchReport(loss, metrics, rollouts.encode(command.batch))

    def show(self, batch: RoundBatch) -> tuple[Generated, ...]:
        return show_rollouts(self._state, batch.groups)

    def make_trial(self, count: int, index: int = 0) -> Batch:  # noqa: ARG002
        """Return rollouts of `count` copies of the run's first prompt, with made-up feedback."""
        return rehearse(self._state, count, self._gradients.precision)

    def make_timed(self, count: int) -> tuple[Batch, float]:
        """Return made-up rollouts. Sampling one group takes nearly as long as sampling a round."""
        prompts = 2 * count / self._state.config.objective.num_generations
        return invent_rollouts(self._state, count), prompts / (1 + ASSUMED_SAMPLING)

    def list_typical_samples(self) -> list[Batch]:
        """Return made-up samples, since the lengths of rollouts change while the model learns."""
        longest = count_positions(self._state.config)
        single_bt = torch.zeros(1, longest, dtype=torch.int64)
        packed_bt = single_bt.clone()
        packed_bt[0, 1] = mark_begin(0)
        # Once torch has seen two lengths, it makes a graph for any. Packed samples come first, so
        # that it learns this of the mask too.
        return [
            as_text(tokens_bt[:, :length]).to(self._state.device)
            for tokens_bt in (packed_bt, single_bt)
            for length in (longest, max(2, longest - 1))
        ]

    def evaluate(
        self,
        samples_bt: Samples,
        first: int,
        tiers: Sequence[Tier],  # noqa: ARG002 - only the trainer's own tier samples
    ) -> list[list[TierLoss]]:
        return evaluate_groups(self._sample(samples_bt, first, HELDOUT_ROUND), self._state)

    def _annotate(self, groups: Sequence[RolloutGroup], reading_s: float) -> RoundBatch:
        return RoundBatch(make_batch(self._state, groups), reading_s, groups)

    def _measure(self, batch: RoundBatch) -> tuple[float, dict[str, float]]:
        """Return the rewards: the value of GRPO's surrogate loss says nothing about progress."""
        return measure_groups(batch.groups)

    def _sample(self, prompts_bt: Samples, first: int, round_index: int) -> list[RolloutGroup]:
        return sample_groups(self._state, prompts_bt, first, round_index, self._gradients.precision)

    def _count_skipped(self, failure: str) -> None:
        self._skipped_groups += 1
        is_power_of_two = self._skipped_groups.bit_count() == 1
        if is_power_of_two:  # a reward that always fails must not flood the log
            self._emit(Warned(f"skipped groups: {self._skipped_groups}; {failure}"))


class ScoredBatchMaker(RolloutBatchMaker):
    """The maker of on-policy distillation's batches, whose rollouts a teacher scores.

    The loss that it reports is the divergence, or 1 less the accuracy if the run has rewards.
    """

    def __init__(self, state: TrainingState, gradients: GradientAccumulator, emit: Emit) -> None:
        super().__init__(state, gradients, emit)
        self._loss = 0.0
        """The last loss. A batch of only anchors measures none, and repeats it."""

    def evaluate(
        self, samples_bt: Samples, first: int, tiers: Sequence[Tier]
    ) -> list[list[TierLoss]]:
        if self._state.config.objective.rewards:
            return super().evaluate(samples_bt, first, tiers)
        groups = self._sample(samples_bt, first, HELDOUT_ROUND)
        return self._outlast(
            partial(evaluate_divergence, groups, self._state, self._gradients.precision)
        )

    def _outlast[T](self, work: Callable[[], T]) -> T:
        """Repeat work while the teacher is down, until the round is cancelled or must be over."""
        state = self._state

        def attempt() -> T:
            state.cancellation.check()
            return work()

        if state.waiter is None:
            return attempt()
        return state.waiter.outlast(attempt, state.config.rounds.max_round_train_s, Unavailable)

    def _annotate(self, groups: Sequence[RolloutGroup], reading_s: float) -> RoundBatch:
        """Add the teacher's scores. There is no other loss to fall back to, so wait for them."""
        state = self._state
        began_s = time.perf_counter()
        asked_s = began_s

        def ask() -> TopLogits:
            nonlocal asked_s
            asked_s = time.perf_counter()
            return ask_teacher(state, groups)

        scores = self._outlast(ask)
        teacher_s = time.perf_counter() - asked_s
        self._gradients.seconds += teacher_s
        outage_s = asked_s - began_s  # which says nothing about this trainer's speed
        samples = make_batch(state, groups, round_scores(state.config, scores))
        return RoundBatch(samples, reading_s + outage_s, groups, scores, teacher_s)

    def _measure(self, batch: RoundBatch) -> tuple[float, dict[str, float]]:
        config = self._state.config
        count = batch.samples.count()
        metrics = {name: total / count for name, total in self._gradients.terms.items()}
        del metrics[LOSS]
        sampled = [group for group in batch.groups if len(group.rollouts[0])]
        if not sampled:
            del metrics[DIVERGENCE]
            return self._loss, metrics
        error_rate, rewarded = measure_groups(sampled)
        metrics["completion_tokens"] = rewarded["completion_tokens"]
        metrics["teacher_s"] = batch.teacher_s
        metrics |= measure_format(config, list_replies(sampled))
        self._loss = metrics[DIVERGENCE]
        if config.objective.rewards:
            self._loss = error_rate
            metrics["reward/kind=accuracy"] = rewarded["reward/kind=accuracy"]
        return self._loss, metrics
