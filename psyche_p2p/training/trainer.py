"""The trainer's commands: training a batch, making targets, evaluating and generating.

No command waits for another peer. The node decides what comes next, and a command either succeeds
or leaves the weights unchanged.
"""

from __future__ import annotations

import math
import threading
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import replace
from functools import partial

import torch
from torch import Tensor

from psyche_p2p.annotators.targets import TeacherTargets, make_targets
from psyche_p2p.data.manifest import encode_manifest
from psyche_p2p.data.samples import Samples
from psyche_p2p.errors import LossDiverged, ModelError, PsycheError, ResourceError
from psyche_p2p.ids import BlobHash, Tier
from psyche_p2p.member.effects import MakeTargets
from psyche_p2p.model.nn.feed_forward import compute_gate
from psyche_p2p.model.nn.moe import measure_loads
from psyche_p2p.model.nn.precision import Precision
from psyche_p2p.objectives.evaluation import evaluate
from psyche_p2p.objectives.objective import Batch
from psyche_p2p.optim.optimizer import split_samples
from psyche_p2p.training.audits.precision import MAX_ROUNDING, TEST_ROUNDS, measure_rounding
from psyche_p2p.training.devices.health import require_sound_device
from psyche_p2p.training.devices.memory import (
    available_bytes,
    return_freed_memory,
    translate_out_of_memory,
)
from psyche_p2p.training.devices.select import describe_devices, describe_environment
from psyche_p2p.training.forgetting import measure_general_loss, read_canary
from psyche_p2p.training.gradients import Emit, GradientAccumulator
from psyche_p2p.training.ipc.messages import (
    Evaluate,
    Evaluated,
    Generate,
    Generated,
    Measured,
    Progress,
    Ready,
    TargetsMade,
    Train,
    Trained,
    Warned,
)
from psyche_p2p.training.ipc.rounds import make_commitment
from psyche_p2p.training.ranks.sharded import ShardedAccumulator, ShardedModel
from psyche_p2p.training.replicator import Replicator
from psyche_p2p.training.rollouts import (
    HELDOUT_ROUND,
    collect_rollouts,
    evaluate_groups,
    make_batch,
    measure_groups,
    rehearse,
    sample_groups,
    show_rollouts,
)
from psyche_p2p.training.sampling import generate_sample
from psyche_p2p.training.scoring import Group
from psyche_p2p.training.speed import measure_speed
from psyche_p2p.training.state import TrainingState
from psyche_p2p.training.step import (
    compute_update,
    load_start,
    quantize_for_round,
)
from psyche_p2p.training.targets_io import (
    annotate,
    seal_targets,
)


class Trainer(Replicator):
    """An executor of a peer's commands on its state; `emit` receives progress and warnings."""

    def __init__(
        self, state: TrainingState, emit: Emit, gradients: GradientAccumulator | None = None
    ) -> None:
        super().__init__(state)
        self._state = state
        self._emit = emit
        self._canary = read_canary(state.options.canary)
        kind = ShardedAccumulator if isinstance(state.model, ShardedModel) else GradientAccumulator
        self.gradients = gradients or kind(
            state.config,
            state.model,
            state.micro_batch,
            emit,
            state.precision,
            compiles=bool(state.options.compile),
            pause=self._report_micro_batch,
        )
        self._milestones: Iterator[Progress] = iter(())
        """The progress after each micro-batch of the current round."""
        self._skipped_groups = 0
        self._next_self_test = 0
        """The round from which the precision is tested again."""
        self._measured_at, self._measured_busy_s = time.perf_counter(), 0.0
        self.has_begun = threading.Event()
        """Set once the current command has read the master weights, which may then change."""
        self.has_begun.set()

    def ready(self, seconds: float) -> Ready:
        state = self._state
        return replace(
            super().ready(seconds),
            device=describe_devices(state.devices),
            environment=describe_environment(state.device),
            precision=self.gradients.precision.value,
            data_manifest=BlobHash(state.samples.manifest.digest),
            memory_bytes=state.estimate_memory(self.gradients.micro_batch // len(state.devices)),
            micro_batch=self.gradients.micro_batch,
            recomputes=state.recomputes,
            data_files=encode_manifest(state.samples.manifest).decode(),
            heldout_count=state.samples.heldout_count,
            base="" if state.base is None else str(state.base.checkpoint.folder),
        )

    def warm_up(self) -> None:
        """Compile now, by way of a benchmark, or the first round would be late."""
        if self.gradients.compiles:
            with suppress(PsycheError), self.use_device():  # a round will report it
                self.measure()

    @contextmanager
    def use_device(self) -> Iterator[None]:
        """Give a command the device's memory, and turn the device's faults into ResourceError.

        The command is not repeated: the master weights may have changed since it has read them.
        """
        state = self._state
        state.working.release()
        try:
            with translate_out_of_memory(state.config, state.tier):
                yield
        except LossDiverged:
            state.working.release()
            require_sound_device(state.device)
            raise
        except ResourceError:
            state.working.release()
            return_freed_memory(state.device)
            raise

    def measure(self) -> Measured:
        """Benchmark the device on the working copy, which every other command reloads."""
        self._state.working.load(self._state.masters)
        self.has_begun.set()
        return measure_speed(self._state, self.gradients)

    def train(self, command: Train) -> Trained:
        """Train on a batch (`step.py`), and put the resulting update into the store."""
        began, state, gradients = time.monotonic(), self._state, self.gradients
        param_round = state.replica.rounds  # a round may be applied while we train
        if param_round != command.round - 1:
            command = replace(command, previous=None)
        data = state.read_batch(command.batch)
        batch = annotate(state, command, data)
        self._test_precision(command.round, data[:1])
        steps_began, earlier_s = time.monotonic(), gradients.seconds
        gradients.terms.clear()
        load_start(state, command)
        self.has_begun.set()
        groups = self._explore(command)
        batch = make_batch(state, groups) if groups else batch
        self._milestones = _list_milestones(command, len(batch), gradients.micro_batch)
        update = compute_update(state, command, gradients, batch)
        parts = quantize_for_round(state, command, update)
        count = batch.count()
        means = {name: total / max(1, count) for name, total in gradients.terms.items()}
        loss, metrics = batch.objective.report(means)
        rollouts = b""
        if groups:
            (loss, metrics), rollouts = (
                self._measure(groups),
                collect_rollouts(groups).encode(command.batch),
            )
        sealed = self.store_update(command, parts, count, loss, param_round, rollouts)
        gradient_s, steps = gradients.seconds - earlier_s, min(command.local_steps, len(batch))
        planned_tokens = command.batch.size * state.config.data.sequence_length
        return Trained(
            commitment=make_commitment(sealed),
            loss=loss,
            tokens=data.tokens_bt[:, 1:].numel(),
            seconds=time.monotonic() - began,
            speed=Measured(
                planned_tokens / gradient_s, (time.monotonic() - steps_began - gradient_s) / steps
            ),
            examples=show_rollouts(state, groups),
            metrics=self.measure_steps() | metrics,
        )

    def _explore(self, command: Train) -> list[Group]:
        """Sample and score GRPO's rollouts, whose time counts as that of the gradient."""
        state, gradients, began = self._state, self.gradients, time.perf_counter()
        if state.scorer is None:
            return []
        samples_bt = state.samples.train_samples(command.batch)
        groups = self._sample_groups(samples_bt, command.batch.start, command.round)
        gradients.seconds += time.perf_counter() - began
        return groups

    def _sample_groups(self, samples_bt: Samples, first: int, round_index: int) -> list[Group]:
        state, gradients = self._state, self.gradients
        sample = partial(sample_groups, state, samples_bt, first, round_index, gradients.precision)
        return gradients.fit_memory(state.replica.rounds, lambda: sample(gradients.micro_batch))

    def _measure(self, groups: Sequence[Group]) -> tuple[float, dict[str, float]]:
        """Return the loss and the metrics of a round's groups, and count the skipped ones."""
        for failure in (group.failure for group in groups if group.failure):
            self._skipped_groups += 1
            if self._skipped_groups.bit_count() == 1:  # ever more rarely
                self._emit(Warned(f"skipped groups: {self._skipped_groups}; {failure}"))
        loss, metrics = measure_groups(groups)
        return loss, metrics | {"groups_skipped_total": self._skipped_groups}

    def _test_precision(self, round_index: int, sample: Batch) -> None:
        """Give up torch.compile, then bf16, if the gradient is too far from fp32; ranks cannot."""
        state, gradients = self._state, self.gradients
        is_exact = gradients.precision is Precision.FLOAT32 and not gradients.compiles
        is_due = round_index >= self._next_self_test and sample.count() > 0
        if is_exact or isinstance(state.model, ShardedModel) or not is_due:
            return
        try:
            if state.scorer is not None:
                sample = rehearse(state, 1, gradients.precision, 1)
            distance = measure_rounding(state, round_index, sample, gradients)
        except ResourceError:  # a sample fits only in bf16, so there is nothing to change to
            distance = 0.0
        if distance > MAX_ROUNDING and gradients.compiles:
            gradients.stop_compiling(f"its gradient is at distance {distance:.2f} from the exact")
            self._test_precision(round_index, sample)
            return
        self._next_self_test = round_index + TEST_ROUNDS
        if distance > MAX_ROUNDING:
            gradients.precision, state.working.dtype = Precision.FLOAT32, torch.float32
            found = f"this model's bf16 gradient is at distance {distance:.2f} from the exact one"
            self._emit(Warned(f"{found}: training in float32 from now on, which is slower"))

    def make_targets(self, command: MakeTargets) -> TargetsMade:
        """Compute teacher targets for a student's batch, and put them into the store."""
        state = self._state
        param_round = state.replica.rounds
        state.model.load_weights(state.masters)
        self.has_begun.set()
        if state.teacher is None:
            tokens_bt = self._tensor(state.samples.train_samples(command.batch))
            state.model.suffix_gate = compute_gate(state.config, command.round)
            targets = self.gradients.fit_memory(command.round, lambda: self._score(tokens_bt))
            rollouts_bt, metrics = None, dict[str, float]()
        else:
            targets, rollouts_bt, metrics = state.teacher.make_targets(
                command.round, command.batch, command.student_batches, state.samples
            )
        if not math.isfinite(targets.mean_top_mass()):
            raise LossDiverged("the teacher's targets are not finite", "lower the learning rate")
        sealed = seal_targets(state, command, param_round, targets, rollouts_bt)
        state.store.add(sealed)
        return TargetsMade(make_commitment(sealed), metrics=metrics)

    def evaluate(self, command: Evaluate) -> Evaluated:
        """Compute the held-out loss of the master weights, not of the working copy."""
        state, tiers = self._state, tuple(map(Tier, command.tiers))
        rows_bt = self._tensor(state.samples.heldout_samples(command.first, command.samples))
        if not len(rows_bt):
            raise ModelError("there is nothing to evaluate on", "hold out more of the data")
        self._load_masters()
        precision, objective = self.gradients.precision, state.objective
        if state.scorer is None:
            rows = [
                evaluate(state.model, [row[None]], precision, tiers, objective) for row in rows_bt
            ]
        else:
            groups = self._sample_groups(rows_bt.cpu().numpy(), command.first, HELDOUT_ROUND)
            rows = evaluate_groups(groups, state)
        tokens = sum(row[0].token_count for row in rows)
        losses = tuple(
            sum(result.loss * result.token_count for result in column) / tokens
            for column in zip(*rows, strict=True)
        )
        wants_general = command.has_general_text or bool(self._canary)
        general_loss = measure_general_loss(state, self._canary) if wants_general else 0.0
        if not math.isfinite(total := sum(losses) + general_loss):
            raise LossDiverged(f"the held-out loss is {total}", "lower the learning rate")
        sample_losses = tuple(row[0].loss for row in rows)
        metrics = {
            f"heldout_{key}": sum(row[0].metrics[key] * row[0].token_count for row in rows) / tokens
            for key in rows[0][0].metrics
        }
        tiers = tuple(result.tier for result in rows[0])
        return Evaluated(tiers, losses, tokens, sample_losses, general_loss, metrics=metrics)

    def generate(self, command: Generate) -> Generated:
        """Continue a prompt with the master weights."""
        self._load_masters()
        return generate_sample(self._state, command.limit_s)

    def measure_steps(self) -> dict[str, float]:
        """Return the metrics of the steps since the last call; a new entry reaches every sink."""
        now, busy_s = time.perf_counter(), self.gradients.seconds
        utilization = (busy_s - self._measured_busy_s) / (now - self._measured_at)
        self._measured_at, self._measured_busy_s = now, busy_s
        loads = enumerate(measure_loads(self._state.model))
        return {
            "device_utilization_ratio": round(utilization, 3),
            "free_memory_bytes": available_bytes(self._state.device),
            **{f"expert_load/quantile={decile / 10}": load for decile, load in loads},
        }

    def _report_micro_batch(self) -> None:
        if (progress := next(self._milestones, None)) is not None:
            self._emit(progress)

    def _score(self, tokens_bt: Tensor) -> TeacherTargets:
        return make_targets(
            self._state.model,
            tokens_bt,
            self._state.config.distillation,
            micro_batch=self.gradients.micro_batch,
            precision=self.gradients.precision,
        )

    def _load_masters(self) -> None:
        self._state.model.load_weights(self._state.masters)
        self._state.model.suffix_gate = compute_gate(self._state.config, self._state.replica.rounds)

    def _tensor(self, samples: object) -> Tensor:
        return torch.as_tensor(samples).to(self._state.device)


def _list_milestones(command: Train, count: int, micro_batch: int) -> Iterator[Progress]:
    """Yield the progress in assigned samples. GRPO trains on another `count` of packed rollouts."""
    total = command.batch.size
    for part in split_samples(count, command.local_steps):
        for begin in range(part.start, part.stop, micro_batch):
            yield Progress(
                command.round, min(begin + micro_batch, part.stop) * total // count, total
            )
