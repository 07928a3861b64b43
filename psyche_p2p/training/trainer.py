"""The trainer's commands: training a batch, making targets, evaluating and generating.

No command waits for another peer. The node decides what comes next, and a command either succeeds
or leaves the weights unchanged.
"""

import math
import sys
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field, replace
from functools import partial
from itertools import product

from psyche_p2p.common.errors import (
    LossDiverged,
    ModelError,
    PsycheError,
    ResourceError,
)
from psyche_p2p.common.ids import BlobHash, Tier
from psyche_p2p.config import Quantization
from psyche_p2p.coordinator.state.schedule import compute_gate_openness
from psyche_p2p.data.manifest import encode_manifest
from psyche_p2p.member.effects import MakeTargets
from psyche_p2p.model.nn.feed_forward import compute_gate
from psyche_p2p.model.nn.moe import measure_loads
from psyche_p2p.model.nn.quantized import choose_nf4_backend
from psyche_p2p.objectives.evaluation import average_metrics
from psyche_p2p.objectives.objective import Batch
from psyche_p2p.optim.optimizer import split_samples
from psyche_p2p.optim.pacer import Pacer
from psyche_p2p.training.audits.precision import PrecisionTest
from psyche_p2p.training.audits.repetition import (
    MAX_OVERHEAD,
    Repetition,
    try_deterministic_kernels,
)
from psyche_p2p.training.batches import RoundBatch, open_batch_maker
from psyche_p2p.training.cancellation import RoundCancelled
from psyche_p2p.training.clock import TrainerClock
from psyche_p2p.training.devices.health import require_sound_device
from psyche_p2p.training.devices.memory import (
    available_bytes,
    cap_gpu_memory,
    return_freed_memory,
    translate_out_of_memory,
)
from psyche_p2p.training.devices.select import describe_devices
from psyche_p2p.training.forgetting import measure_general_loss, read_canary
from psyche_p2p.training.gradients import Emit, GradientAccumulator
from psyche_p2p.training.ipc.messages import (
    Answer,
    Answered,
    Cancel,
    ComputeUpdate,
    Evaluate,
    Evaluated,
    Generate,
    Generated,
    Load,
    Loaded,
    Measured,
    Paused,
    Progressed,
    Ready,
    TargetsStored,
    UpdateStored,
)
from psyche_p2p.training.ipc.rounds import make_commitment
from psyche_p2p.training.pipeline import Start, Unstored, UpdatePipeline
from psyche_p2p.training.ranks.sharded import ShardedAccumulator, ShardedModel
from psyche_p2p.training.replicator import Replicator
from psyche_p2p.training.replies import compare_replies
from psyche_p2p.training.sampling import generate_sample
from psyche_p2p.training.speed import measure_speed
from psyche_p2p.training.state import TrainingState
from psyche_p2p.training.step import (
    Begun,
    begin_update,
    clip_and_quantize,
    compute_update,
    describe_prefix,
    is_rebased,
)
from psyche_p2p.training.targets_io import teach
from psyche_p2p.wire.messages import Prefix


@dataclass(slots=True)
class _Round:
    """The round in training, and what it has counted. Other commands run between its two parts."""

    start: Start
    changes: int
    """As in `GradientAccumulator`, when the round began."""
    pacer: Pacer
    begun: Begun | None = None
    """Set after its early steps."""
    milestones: Iterator[Progressed] = field(default_factory=lambda: iter(()))
    """The progress after each of its remaining micro-batches."""
    terms: dict[str, float] = field(default_factory=dict)
    """As in `GradientAccumulator`."""
    most_samples: int = 0
    """The size of its largest micro-batch."""
    test_s: float = 0.0
    """The time of the precision self-test before it."""
    device_s: float = 0.0
    passes_s: float = 0.0
    """The part of `device_s` that the forward and backward passes took."""


class Trainer(Replicator):
    """An executor of a peer's commands on its state; `emit` receives progress and warnings."""

    def __init__(self, state: TrainingState, emit: Emit) -> None:
        super().__init__(state)
        self._state = state
        self._emit = emit
        self.pipeline = UpdatePipeline(state, self)
        self._canary = read_canary(state.options.canary)
        kind = ShardedAccumulator if isinstance(state.model, ShardedModel) else GradientAccumulator
        self.gradients = kind(
            state.config,
            state.model,
            state.micro_batch,
            emit,
            state.precision,
            compiles=bool(state.options.compile),
            pause=self._on_micro_batch,
        )
        state.working.dtype = self.gradients.precision.dtype
        self._batches = open_batch_maker(state, self.gradients, emit)
        self.precision_test = PrecisionTest(state, self.gradients, self._batches, emit)
        self.clock = TrainerClock()
        self._on_device: _Round | None = None
        self._paused: _Round | None = None
        """The round whose early steps wait for the true weights."""
        self._measured_at = time.perf_counter()
        self._measured_busy_s = 0.0
        """The value of `gradients.seconds` at `_measured_at`, the last call of `measure_steps`."""
        self.has_begun = threading.Event()
        """Set once the current command has read the master weights, which may then change."""
        self.has_begun.set()
        if isinstance(state.model, ShardedModel):
            state.model.team.rank.is_cancelled = state.cancellation.is_requested

    def ready(self, seconds: float) -> Ready:
        state = self._state
        return replace(
            super().ready(seconds),
            device=describe_devices(state.devices),
            environment=self.gradients.environment,
            precision=self.gradients.precision.value,
            data_manifest=BlobHash(state.samples.manifest.digest),
            memory_bytes=state.estimate_memory(self.gradients.micro_batch // len(state.devices)),
            micro_batch=self.gradients.micro_batch,
            recomputes=state.recomputes,
            offloads_momentum=state.working.offloads_momentum,
            helper=state.helper,
            choice=state.choice,
            data_files=encode_manifest(state.samples.manifest).decode(),
            heldout_count=state.samples.heldout_count,
            base="" if state.base is None else str(state.base.checkpoint.folder),
            base_stamps=state.base_stamps,
            offloaded_layers=state.count_offloaded_layers(),
        )

    def warm_up(self, max_overhead: float = MAX_OVERHEAD) -> Repetition:
        """Pay the first pass's one-time costs, and test whether steps repeat bit for bit.

        Those costs would make the first round late, and a restarted peer runs no benchmark that
        would pay them. A GPU keeps its deterministic kernels if they cost less than `max_overhead`.
        """
        state = self._state
        if state.config.model.lora.quantization is Quantization.NF4:
            # This imports bitsandbytes, which takes seconds.
            choose_nf4_backend(state.device, self.gradients.precision.dtype)
        if self.gradients.compiles:
            try:
                self._compile_layers(self.gradients)
            except PsycheError as error:  # such as unreachable data, which a round will report too
                self.gradients.stop_compiling(error.cause)
        if isinstance(state.model, ShardedModel):  # no replay adds in the order of its collectives
            return Repetition()
        gradients = self.gradients
        found = try_deterministic_kernels(state, gradients, self._batches, self._compile_layers)
        gradients.is_repeatable = found.does_repeat and found.overhead < max_overhead
        return found

    @contextmanager
    def use_device(self) -> Iterator[None]:
        """Run a command on the device, after freeing the tensors of the last round.

        Running out of memory raises ResourceError, and so does a non-finite loss if the device then
        fails its health check. The command is not retried: the master weights may have changed
        since the command read them.
        """
        state = self._state
        state.working.release()
        try:
            with translate_out_of_memory(state.config, state.tier):
                cap_gpu_memory(state.device)  # each time, since other programs come and go
                state.model.resize(state.tier, state.helper)  # if an audit lacked the memory to
                yield
        except LossDiverged:
            state.working.release()
            require_sound_device(state.device, state.config.model.vocab_size)
            raise
        except RoundCancelled:
            state.working.release()
            raise
        except ResourceError:
            state.working.release()
            return_freed_memory(state.device)
            raise

    def measure(self) -> Measured:
        """Benchmark the device on the working copy, which every other command reloads."""
        self._state.working.load(self._state.masters)
        self.has_begun.set()
        return measure_speed(self._state, self.gradients, self._batches)

    def train(self, command: ComputeUpdate) -> UpdateStored:
        """Take the training step (`step.py`), and put its update into the store at once."""
        update = self.compute(command)
        assert isinstance(update, Unstored), "the caller has applied the previous round"
        return update.store()

    def load(self, command: Load) -> Loaded:
        self._paused = None  # its prediction came from weights that were undone or damaged
        return super().load(command)

    def compute(self, command: ComputeUpdate) -> Unstored | Paused:
        """Take the training step, or only its early part. Storing its update needs no device."""
        with self._state.cancellation.working_on(command.round):
            return self._compute(command)

    def _compute(self, command: ComputeUpdate) -> Unstored | Paused:
        state = self._state
        current = self._find_round(command)
        start = current.start
        command = start.command
        pacer = current.pacer
        make_batch = partial(self._make_batch, current)
        find_weights = partial(self.pipeline.find_weights, start)
        with self._count_for(current):
            if current.begun is not None:
                batch, update = compute_update(
                    state, command, self.gradients, current.begun, pacer=pacer
                )
            elif is_rebased(command, start.param_round):
                begun = begin_update(
                    state, command, self.gradients, make_batch, find_weights, pacer
                )
                begun.early.move_to_host()
                current.begun = begun
                self._paused = current
                return Paused()
            else:
                batch, update = compute_update(
                    state, command, self.gradients, make_batch, find_weights, pacer
                )
            prefix = describe_prefix(state, command, pacer)
            parts = clip_and_quantize(state, command, update, prefix.steps)
            report = self._batches.report(command, batch)
            arithmetic = self.gradients.describe(
                samples=current.most_samples, changes=current.changes
            )
            count = batch.samples.count()
            store = self.pipeline.hold(start, parts, prefix, count, report, arithmetic)

        # All of this is read now, since `finish` may run beside the next round.
        reading_s = batch.reading_s
        steps = max(1, pacer.steps)
        tokens = prefix.samples * state.config.data.sequence_length
        examples = self._batches.show(batch)
        metrics = self.measure_steps() | report.metrics
        distillation = state.config.distillation
        if distillation.suffix_gate.enabled:
            metrics["suffix_gate_ratio"] = compute_gate_openness(distillation, command.round)

        def finish() -> UpdateStored:
            with translate_out_of_memory(state.config, state.tier):
                sealed = store()
            # The passes take longer with more samples. The rest counts as the optimizer's steps.
            rest_s = current.device_s - reading_s - current.passes_s
            step_s = self.pipeline.estimate_step_s(command, rest_s / steps)
            return UpdateStored(
                commitment=make_commitment(sealed),
                loss=report.loss,
                tokens=tokens,
                seconds=current.test_s + current.device_s,
                speed=Measured(tokens_per_s=tokens / current.passes_s, step_s=step_s),
                examples=examples,
                previous=sealed.header.previous,
                metrics=metrics,
            )

        return Unstored(start, finish)

    def cancel(self, command: Cancel) -> None:
        """Have a round's work end after its current micro-batch. Any thread may call this."""
        self._state.cancellation.cancel_through(command.round)
        paused = self._paused
        if paused is not None and paused.start.command.round <= command.round:
            self._paused = None

    def make_targets(self, command: MakeTargets) -> TargetsStored:
        """Compute teacher targets for a student's batch, and put them into the store."""
        state = self._state
        param_round = state.replica.rounds
        with state.cancellation.working_on(command.round):
            state.model.load_weights(state.masters)
            self.has_begun.set()
            return teach(state, command, self.gradients, param_round)

    def evaluate(self, command: Evaluate) -> Evaluated:
        """Compute the held-out loss of the master weights, not of the working copy."""
        state = self._state
        samples_bt = state.samples.heldout_samples(command.first, command.samples)
        if not len(samples_bt):
            raise ModelError("there is nothing to evaluate on", "hold out more of the data")
        self._load_masters()
        # a row for each sample, and a column for each tier
        rows = self._batches.evaluate(samples_bt, command.first, tuple(map(Tier, command.tiers)))
        at_first_tier = [row[0] for row in rows]
        tokens = sum(result.token_count for result in at_first_tier)
        losses = tuple(
            sum(result.loss * result.token_count for result in column) / tokens
            for column in zip(*rows, strict=True)
        )
        general_loss = None
        if command.has_general_text or self._canary is not None:
            general_loss = measure_general_loss(state, self._canary)
        total = sum(losses) if general_loss is None else sum(losses) + general_loss
        if not math.isfinite(total):
            raise LossDiverged(f"the held-out loss is {total}", "lower the learning rate")
        metrics = {f"heldout_{key}": mean for key, mean in average_metrics(at_first_tier).items()}
        if general_loss is not None:
            metrics["general_loss"] = general_loss
        return Evaluated(
            tiers=tuple(result.tier for result in rows[0]),
            losses=losses,
            tokens=tokens,
            sample_losses=tuple(result.loss for result in at_first_tier),
            general_loss=general_loss,
            metrics=metrics,
        )

    def generate(self, command: Generate) -> Generated:
        """Continue a prompt with the master weights."""
        self._load_masters()
        return generate_sample(self._state, command.limit_s)

    def answer(self, command: Answer) -> Answered:
        """Reply to prompts with the master weights, and with the run's initial weights."""
        self._load_masters()
        self.has_begun.set()  # a peer that lacks the result need not wait for the replies
        return compare_replies(self._state, command)

    def measure_steps(self) -> dict[str, float]:
        """Return the metrics of the time since the last call, and begin the next interval.

        A metric that is added here reaches every metrics sink without further code.
        """
        now = time.perf_counter()
        busy_s = self.gradients.seconds
        utilization = (busy_s - self._measured_busy_s) / (now - self._measured_at)
        self._measured_at = now
        self._measured_busy_s = busy_s
        loads = enumerate(measure_loads(self._state.model))
        return {
            "device_utilization_ratio": round(utilization, 3),
            "free_memory_bytes": available_bytes(self._state.device),
            **{f"expert_load/quantile={decile / 10}": load for decile, load in loads},
        }

    def _compile_layers(self, gradients: GradientAccumulator) -> None:
        """Make a graph for each shape of micro-batch that rounds are likely to have."""
        state = self._state
        state.working.load(state.masters)
        # torch has a graph for one sample a rank. The second size makes one for all others.
        counts = sorted({len(state.devices), gradients.micro_batch})
        gradients.graphs = (
            f"samples {counts}, tier {state.tier}, helper {state.helper}, checkpointing "
            f"{state.recomputes}, threads {gradients.describe().threads}"
        )
        for count, sample in product(counts, self._batches.list_typical_samples()):
            if not gradients.compiles:  # the compiler has failed
                return
            gradients.warm_up(Batch(sample.objective, sample.tokens_bt.repeat(count, 1)))

    def _find_round(self, command: ComputeUpdate) -> _Round:
        """Return the paused round if its early steps are still valid, or else begin a new one."""
        paused = self._paused
        self._paused = None
        if paused is not None and self.pipeline.can_resume(paused.start, command):
            self.has_begun.set()  # only this round's own step can change the weights now
            return paused
        del paused  # the new round may need its memory
        began_s = time.monotonic()
        start = self.pipeline.begin(command)  # now: a round may be applied while we train
        self.precision_test.run_if_due(command)
        if self._state.config.objective.traits.has_rollouts:
            # They are sampled before any step. So the clock would save little, and waste those.
            pacer = Pacer(Prefix(sys.maxsize, sys.maxsize, command.local_steps // 2))
        else:
            pacer = self.clock.open_pacer(
                command.round, lambda: self._state.replica.rounds >= command.round
            )
        return _Round(start, self.gradients.changes, pacer, test_s=time.monotonic() - began_s)

    @contextmanager
    def _count_for(self, current: _Round) -> Iterator[None]:
        """Add the time and the losses of one part of a round to that round's."""
        gradients = self.gradients
        began_s = time.monotonic()
        earlier_passes_s = gradients.seconds
        gradients.terms.clear()
        gradients.terms.update(current.terms)
        self._on_device = current
        try:
            yield
        finally:
            self._on_device = None
        current.terms = dict(gradients.terms)
        current.passes_s += gradients.seconds - earlier_passes_s
        current.device_s += time.monotonic() - began_s

    def _make_batch(self, current: _Round) -> RoundBatch:
        command = current.start.command
        self.has_begun.set()  # the step asks for its batch once it has loaded the start weights
        batch = self._batches.make(command)
        if command.upcoming is not None:  # only now, so as not to slow this batch's own download
            self._state.samples.prefetch(command.upcoming)
        micro_batch = self.gradients.micro_batch
        current.milestones = _list_milestones(command, len(batch.samples), micro_batch)
        return batch

    def _on_micro_batch(self, samples: int) -> None:
        if (current := self._on_device) is not None:
            current.most_samples = max(current.most_samples, samples)
            if (progress := next(current.milestones, None)) is not None:
                self._emit(progress)
        # Several ranks must stop together, so they decide among themselves (`ranks/rank.py`).
        if not isinstance(self.gradients, ShardedAccumulator):
            self._state.cancellation.check()

    def _load_masters(self) -> None:
        self._state.model.load_weights(self._state.masters)
        self._state.model.suffix_gate = compute_gate(self._state.config, self._state.replica.rounds)


def _list_milestones(command: ComputeUpdate, count: int, micro_batch: int) -> Iterator[Progressed]:
    """Yield the progress after each micro-batch, in assigned samples.

    `count` is the number of samples in the batch that is trained on. It can differ from the number
    assigned: GRPO, for one, turns the assigned prompts into packed rollouts.
    """
    assigned = command.batch.size
    for part in split_samples(count, command.offered_steps):
        for begin in range(part.start, part.stop, micro_batch):
            done = min(begin + micro_batch, part.stop)
            yield Progressed(command.round, done * assigned // count, assigned)
