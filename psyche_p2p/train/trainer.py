"""The trainer's commands: training a batch, making targets, applying rounds, saving and loading.

No command waits for another peer. The node decides what comes next, and a command either succeeds
or leaves the weights unchanged.
"""

from __future__ import annotations

import math
import threading
import time
from collections.abc import Iterator
from dataclasses import replace
from functools import partial
from itertools import chain
from pathlib import Path

import torch
from torch import Tensor

from psyche_p2p.blobs import (
    SealedBlob,
    seal_update,
)
from psyche_p2p.codec import SignSource, SignUpdate, StripeSum, VectorLayout
from psyche_p2p.coordinator import learning_rate_from_bits
from psyche_p2p.data.manifest import encode_manifest
from psyche_p2p.distill.loss import StudentLoss, compute_gate
from psyche_p2p.distill.targets import make_targets
from psyche_p2p.errors import ModelError
from psyche_p2p.ids import BlobHash, RoundIndex, Tier
from psyche_p2p.member.effects import CompareTargets, MakeTargets
from psyche_p2p.member.inputs import Roots
from psyche_p2p.model.checkpoint.writer import WriteOptions, write_checkpoint
from psyche_p2p.model.nn.feed_forward import SuffixGate
from psyche_p2p.model.nn.gradients import BatchLoss
from psyche_p2p.model.nn.inference import evaluate
from psyche_p2p.model.nn.moe import measure_loads
from psyche_p2p.model.spec.memory import estimate_adapter_bytes, estimate_bytes
from psyche_p2p.model.spec.param_root import ParamTree
from psyche_p2p.model.spec.schema import parameter_shapes
from psyche_p2p.model.spec.tiers import UNIVERSAL, as_tier
from psyche_p2p.optim.aggregation import Contribution
from psyche_p2p.train.devices.memory import available_bytes, estimate_offloaded_bytes
from psyche_p2p.train.devices.select import describe_devices
from psyche_p2p.train.forgetting import measure_general_loss
from psyche_p2p.train.gradients import Emit, GradientAccumulator
from psyche_p2p.train.ipc.messages import (
    Applied,
    Apply,
    Compared,
    Evaluate,
    Evaluated,
    Load,
    Loaded,
    Measured,
    Progress,
    Ready,
    Save,
    Saved,
    Snapshot,
    Snapshotted,
    TargetsMade,
    Train,
    Trained,
)
from psyche_p2p.train.ipc.rounds import (
    make_commitment,
    open_contributions,
    open_held,
    open_signs,
    open_sums,
    store_pieces,
)
from psyche_p2p.train.lora_base import save_adapters
from psyche_p2p.train.ranks.sharded import ShardedAccumulator, ShardedModel
from psyche_p2p.train.sampling import generate_sample
from psyche_p2p.train.speed import measure_speed, wait_for_devices
from psyche_p2p.train.state import TrainingState, load_parameters, seal_parameters
from psyche_p2p.train.targets_io import (
    check_rollouts,
    load_student_batch,
    make_origin,
    read_scored_batch,
    seal_targets,
)
from psyche_p2p.wire.records import ClosedRound
from psyche_p2p.wire.requests import ParameterOffer


class Trainer:
    """An executor of a peer's commands on its state; `emit` receives progress and warnings."""

    def __init__(
        self, state: TrainingState, emit: Emit, gradients: GradientAccumulator | None = None
    ) -> None:
        self._state = state
        self._emit = emit
        kind = ShardedAccumulator if isinstance(state.model, ShardedModel) else GradientAccumulator
        self._gradients = gradients or kind(
            state.config,
            state.model,
            state.micro_batch,
            emit,
            state.precision,
            state.sums,
            pause=self._report_micro_batch,
        )
        self._milestones: Iterator[Progress] = iter(())
        """The progress after each micro-batch of the current local step but its last."""
        self._precision = state.precision
        self._tree = ParamTree(state.config.model, state.tier, torch.get_num_threads())
        self._tree.update(state.optimizer.masters)
        self._param_round = 0  # rounds applied to the master weights
        self._is_fresh = True  # the optimizer state is empty
        self._gradient_s = 0.0  # of the last `take_steps`
        self._busy_s, self._busy_since = 0.0, time.perf_counter()
        self.has_begun = threading.Event()
        """Set once the current command has read the master weights, which may then change."""
        self.has_begun.set()

    def ready(self, seconds: float) -> Ready:
        state = self._state
        return Ready(
            device=describe_devices(state.devices),
            precision=self._precision.value,
            parameters=sum(master.numel() for master in state.optimizer.masters.values()),
            schema_hash=state.schema_hash,
            data_manifest=BlobHash(state.samples.manifest.digest),
            roots=self._roots(),
            memory_bytes=self._memory_bytes(),
            micro_batch=self._gradients.micro_batch,
            recomputes=state.recomputes,
            seconds=seconds,
            data_files=encode_manifest(state.samples.manifest).decode(),
            first_roots=state.first_roots,
            base="" if state.base is None else str(state.base.checkpoint.folder),
        )

    def measure(self) -> Measured:
        """Benchmark the device on the working copy, which every other command reloads."""
        self.has_begun.set()
        return measure_speed(self._state, self._gradients)

    def train(self, command: Train) -> Trained:
        """Train on a batch, and put the resulting sign update into the store."""
        began, state = time.monotonic(), self._state
        if command.is_fresh:
            state.optimizer.reset_state()
            self._is_fresh = True
        # a round that closed without us may have been applied before we made its update
        state.optimizer.forget_before(self._param_round)
        param_round = self._param_round  # a round may be applied while we train
        data_bt = self._tensor(state.samples.train_samples(command.batch))
        tokens_bt, student_loss = load_student_batch(state, command, data_bt)
        is_on_policy = student_loss is not None and student_loss.plan.is_on_policy
        rollout_mismatch: float | None = None
        if is_on_policy and state.tier == UNIVERSAL:  # a smaller tier has another distribution
            state.model.load_weights(state.optimizer.masters)
            rollout_mismatch = check_rollouts(state, command, tokens_bt)
        steps_began = time.monotonic()
        loss = self.take_steps(tokens_bt, command, student_loss)
        stats = None if student_loss is None else student_loss.statistics()
        loss, tokens = loss if stats is None else stats.ce, tokens_bt[:, 1:].numel()
        signs = state.optimizer.make_update(command.round)
        sealed = self.seal(command, signs, tokens, loss, param_round)
        self._is_fresh = False
        fixed_s = time.monotonic() - steps_began - self._gradient_s
        planned_tokens = command.batch.size * state.config.data.sequence_length
        state.store.add(sealed)
        return Trained(
            commitment=make_commitment(sealed),
            loss=loss,
            tokens=tokens,
            seconds=time.monotonic() - began,
            speed=Measured(
                planned_tokens / self._gradient_s, fixed_s / state.optimizer.local_steps
            ),
            metrics=self.measure_steps() | ({} if stats is None else stats.as_metrics()),
            rollout_mismatch=rollout_mismatch,
        )

    def seal(
        self, command: Train, signs: SignUpdate, tokens: int, loss: float, param_round: int = 0
    ) -> SealedBlob:
        """Serialize a sign update for the command's batch; its pieces, if any, are stored."""
        state = self._state
        origin = make_origin(state, command, state.peer, state.tier)
        pieces = store_pieces(state.store, state.aggregator, origin, signs, command.shard_count)
        return seal_update(
            replace(origin, helper=state.helper),
            VectorLayout.of(parameter_shapes(state.config.model, state.tier)),
            pieces or signs,
            tokens=tokens,
            loss=loss,
            distrusted=state.optimizer.reputation.peers,
            targets_commitment=command.targets_commitment,
            base_precision="" if state.base is None else state.base.form.precision.value,
            param_round=param_round,
            is_fresh=self._is_fresh,
        )

    def make_targets(self, command: MakeTargets) -> TargetsMade:
        """Compute teacher targets for a student's batch, and put them into the store."""
        began, state = time.monotonic(), self._state
        if state.teacher is None:
            tokens_bt = self._tensor(state.samples.train_samples(command.batch))
            state.model.load_weights(state.optimizer.masters)
            self.has_begun.set()
            state.model.suffix_gate = self._gate_of(command.round)
            targets = make_targets(
                state.model,
                tokens_bt,
                state.config.distillation,
                micro_batch=self._gradients.micro_batch,
                precision=self._precision,
            )
            rollouts_bt, metrics = None, dict[str, float]()
        else:
            state.teacher.sync_weights(state.optimizer.masters, state.device)
            self.has_begun.set()
            targets, rollouts_bt, metrics = state.teacher.make_targets(
                command.round, command.batch, command.student_batches, state.samples
            )
        sealed = seal_targets(state, command, targets, rollouts_bt)
        state.store.add(sealed)
        return TargetsMade(
            commitment=make_commitment(sealed),
            top_mass=targets.mean_top_mass(),
            seconds=time.monotonic() - began,
            metrics=metrics,
        )

    def compare_targets(self, command: CompareTargets) -> Compared:
        """Measure how far another teacher's targets are from those of our teacher model."""
        self.has_begun.set()
        state, named = self._state, command.commitment
        assert state.teacher is not None, "only teachers compare"
        data_bt = torch.from_numpy(state.samples.train_samples(named.batch))
        scored = read_scored_batch(state, named, command.teacher, named.blob_hash, data_bt)
        return Compared(state.teacher.compare(*scored, state.entropy))

    def apply(self, command: Apply) -> Applied:
        """Aggregate a round's accepted updates into the master weights."""
        began, state, closed = time.monotonic(), self._state, command.closed
        if closed.sums:
            held = open_held(state.config, state.store, state.aggregator, closed)
            state.optimizer.observe_pieces(closed.round, held, closed.shard_count, closed.stretch)
        counted = apply_round(state, command)
        self._tree.update(self._state.optimizer.masters)
        self._param_round = closed.round + 1
        return Applied(
            round=closed.round,
            roots=self._roots(),
            seconds=time.monotonic() - began,
            uncounted=tuple(place for place, counts in enumerate(counted) if not counts),
        )

    def evaluate(self, command: Evaluate) -> Evaluated:
        """Compute the held-out loss of the master weights, not of the working copy."""
        count = min(command.samples, self._state.samples.heldout_count)
        size = self._gradients.micro_batch
        batches = (
            self._tensor(self._state.samples.heldout_samples(start, min(size, count - start)))
            for start in range(0, count, size)
        )
        self._state.model.load_weights(self._state.optimizer.masters)
        self._state.model.suffix_gate = self._gate_of(self._param_round)
        results = evaluate(self._state.model, batches, self._precision)
        return Evaluated(
            tuple(result.tier for result in results),
            tuple(result.loss for result in results),
            general_loss=measure_general_loss(self._state),
            sample=generate_sample(self._state, command.generate_s) if command.generate_s else None,
        )

    def save(self, command: Save) -> Saved:
        model, masters = self._state.config.model, self._state.optimizer.masters
        if model.lora.rank:
            save_adapters(Path(command.folder), model, masters, self._state.base)
            return Saved(command.folder, self._roots()[-1])
        options = WriteOptions(
            replace=True,
            tokenizer_files=self._state.tokenizer_files,
            suffix_gate=self._gate_of(self._param_round),
        )
        write_checkpoint(Path(command.folder), model, masters, self._state.tier, options)
        return Saved(command.folder, self._roots()[-1])

    def snapshot(self, command: Snapshot) -> Snapshotted:
        """Put the weights at a tier into the store, as a blob that is identical on all peers."""
        began = time.monotonic()
        tier, rounds = Tier(command.tier), RoundIndex(command.param_round)
        sealed = seal_parameters(self._state, rounds, tier)
        blob = self._state.store.add(sealed)
        offer = ParameterOffer(tier, rounds, blob, sealed.manifest.size_bytes)
        return Snapshotted(offer, time.monotonic() - began)

    def load(self, command: Load) -> Loaded:
        """Load the weights from a blob; the error-feedback residual is kept."""
        self._param_round = load_parameters(self._state, command.blob)
        self._state.optimizer.forget_before(self._param_round)
        self._tree.update(self._state.optimizer.masters)
        return Loaded(RoundIndex(self._param_round), self._roots())

    def take_steps(
        self, tokens_bt: Tensor, command: Train, student_loss: StudentLoss | None = None
    ) -> float:
        """Run the round's local optimizer steps on the batch, and return the mean loss."""
        optimizer, count = self._state.optimizer, len(tokens_bt)
        rate = learning_rate_from_bits(command.learning_rate_bits)
        optimizer.begin_round(command.epoch, command.round, rate, command.stretch, count)
        self.has_begun.set()
        done, total, self._gradient_s = 0, 0.0, 0.0
        for part_bt in torch.tensor_split(tokens_bt, optimizer.local_steps):
            end = done + len(part_bt)
            part_loss = None if student_loss is None else student_loss.samples(slice(done, end))
            size = self._gradients.micro_batch
            self._milestones = (
                Progress(command.round, reached, count) for reached in range(done + size, end, size)
            )
            total += self.take_step(command.round, part_bt, part_loss) * len(part_bt)
            done = end
            self._emit(Progress(command.round, done, count))
        return total / count

    def take_step(self, round_index: int, tokens_bt: Tensor, loss: BatchLoss | None) -> float:
        """Run one local optimizer step on these samples, and return their loss."""
        entered = time.perf_counter()
        wait_for_devices(self._state)  # or the last optimizer step would be timed with this
        began = time.perf_counter()
        value = self._gradients.compute(round_index, tokens_bt, loss)
        self._gradient_s += time.perf_counter() - began
        if not math.isfinite(value):  # before it can reach the optimizer state, and later rounds
            raise ModelError(
                f"the loss in round {round_index} is {value}", "lower the learning rate"
            )
        self._state.optimizer.step(self._gradients.read())
        self._busy_s += time.perf_counter() - entered
        return value

    def measure_steps(self) -> dict[str, float]:
        """Return the metrics of the steps since the last call; a new entry reaches every sink."""
        now = time.perf_counter()
        utilization = self._busy_s / (now - self._busy_since)
        self._busy_s, self._busy_since = 0.0, now
        loads = enumerate(measure_loads(self._state.model))
        return {
            "device_utilization_ratio": round(utilization, 3),
            "free_memory_bytes": available_bytes(self._state.device),
            **{f"expert_load/quantile={decile / 10}": load for decile, load in loads},
        }

    def _report_micro_batch(self) -> None:
        if (progress := next(self._milestones, None)) is not None:
            self._emit(progress)

    def _memory_bytes(self) -> int:
        """Estimate the memory of this process."""
        state, ranks = self._state, len(self._state.devices)
        micro_batch = self._gradients.micro_batch // ranks
        if state.base is not None:
            return estimate_adapter_bytes(state.config, micro_batch, state.base.form, state.device)
        if state.sums is not None:
            return estimate_offloaded_bytes(state.config, state.tier, micro_batch)
        return estimate_bytes(
            *as_tier(state.config, state.tier, state.helper),
            micro_batch,
            state.device,
            recomputes=state.recomputes,
            ranks=ranks,
        )

    def _gate_of(self, round_index: int) -> SuffixGate | None:
        config = self._state.config
        return compute_gate(config.distillation, config.model, round_index)

    def _roots(self) -> Roots:
        """Return the parameter roots from the smallest tier, which all peers hold, to ours."""
        tiers = range(self._state.config.model.max_tier, self._state.tier - 1, -1)
        return tuple(self._tree.root(Tier(tier)) for tier in tiers)

    def _tensor(self, samples: object) -> Tensor:
        return torch.as_tensor(samples).to(self._state.device)


def apply_round(state: TrainingState, settled: Apply) -> tuple[bool, ...]:
    """Apply a closed round and its rollback to the masters; return which updates were included."""
    reverts = _open_reverts(state, settled)  # a missing blob must leave the weights unchanged
    closed = settled.closed
    if closed.sums:
        included = state.optimizer.apply_sums(closed.round, *_open_sums(state, closed))
    else:
        included = state.optimizer.apply(closed.round, *_open_round(state, closed))
    for revert in reverts:
        revert(sign=-1)
    return included


def undo_round(state: TrainingState, settled: Apply) -> None:
    """Revert the last applied round on the master weights, up to rounding error."""
    for revert in _open_reverts(state, settled):
        revert(sign=1)
    if settled.closed.sums:
        state.optimizer.undo_sums(*_open_sums(state, settled.closed))
    else:
        state.optimizer.undo(*_open_round(state, settled.closed))


def _open_reverts(state: TrainingState, settled: Apply) -> list[partial[None]]:
    """Bind `SignMuon.add_share` to each past update that a round takes back, or to its pieces."""
    reverts, store, aggregator = [], state.store, state.aggregator
    for revert in settled.reverts:
        past = revert.closed
        if past.shard_count > 1 and not past.sums:
            continue
        place = [update.trainer for update in past.accepted].index(revert.trainer)
        rates = [learning_rate_from_bits(bits) for bits in revert.later_rate_bits]
        take_back = partial(state.optimizer.add_share, place, rates)
        updates, *settings = _open_round(state, past)
        if not past.sums:
            reverts.append(partial(take_back, updates, *settings))
            continue
        updates = open_contributions(state.config, store, aggregator, past, ())
        for shard, sums in open_sums(store, aggregator, past).items():
            piece = open_signs(store, aggregator, past.accepted[place].blob_hash, (shard,)).signs
            updates[place] = replace(updates[place], signs=piece)
            reverts.append(partial(take_back, list(updates), *settings, sums=sums))
    return reverts


def _open_round(
    state: TrainingState, closed: ClosedRound
) -> tuple[list[Contribution[SignSource]], float, int, int, int]:
    """Return the arguments with which the optimizer aggregates a round; void shards add nothing."""
    is_whole = closed.shard_count == 1
    return (
        open_contributions(state.config, state.store, state.aggregator, closed) if is_whole else [],
        learning_rate_from_bits(closed.learning_rate_bits),
        closed.stretch,
        closed.fault_bound,
        closed.missing_samples,
    )


def _open_sums(state: TrainingState, closed: ClosedRound) -> tuple[Iterator[StripeSum], float, int]:
    rate = learning_rate_from_bits(closed.learning_rate_bits)
    sums = open_sums(state.store, state.aggregator, closed)
    return chain.from_iterable(sums.values()), rate, closed.stretch
