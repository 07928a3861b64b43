"""One peer's training, command by command: gradients, contributions, exact application.

Nothing here waits for anyone: the peer decides what comes next, and a command either succeeds or
leaves the parameters as they were.
"""

from __future__ import annotations

import math
import threading
import time
from collections.abc import Mapping
from pathlib import Path

import torch
from torch import Tensor

from psyche_p2p.blobs import (
    BlobStore,
    Origin,
    SealedBlob,
    open_update,
    read_layout,
    seal_update,
)
from psyche_p2p.codec import SignSource, SignUpdate, VectorLayout
from psyche_p2p.coordinator import learning_rate_from_bits
from psyche_p2p.data.manifest import encode_manifest
from psyche_p2p.distill.loss import StudentLoss, compute_gate
from psyche_p2p.distill.targets import make_targets
from psyche_p2p.errors import ModelError
from psyche_p2p.ids import BatchInterval, BlobHash, EpochIndex, RoundIndex, Tier
from psyche_p2p.model.checkpoint.writer import WriteOptions, write_checkpoint
from psyche_p2p.model.nn.feed_forward import SuffixGate
from psyche_p2p.model.nn.inference import evaluate
from psyche_p2p.model.nn.moe import measure_loads
from psyche_p2p.model.spec.param_root import ParamTree
from psyche_p2p.model.spec.schema import parameter_shapes
from psyche_p2p.model.spec.tiers import UNIVERSAL
from psyche_p2p.optim.aggregation import Contribution
from psyche_p2p.train.devices.memory import (
    available_bytes,
    estimate_adapter_bytes,
    estimate_bytes,
    estimate_offloaded_bytes,
    estimate_worker_bytes,
)
from psyche_p2p.train.devices.select import describe_devices
from psyche_p2p.train.gradients import Emit, GradientAccumulator
from psyche_p2p.train.ipc.messages import (
    Applied,
    Apply,
    Compare,
    Compared,
    Evaluate,
    Evaluated,
    Load,
    Loaded,
    MakeTargets,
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
from psyche_p2p.train.lora_base import save_adapters
from psyche_p2p.train.state import TrainingState, load_parameters, seal_parameters
from psyche_p2p.train.targets_io import doubt_answers, load_lesson, read_lesson, seal_targets
from psyche_p2p.wire import SignedCommitment, decode

_EVALUATED_AT_ONCE = 8
_PIECES_EACH = 2
"""Of a portion of samples, for each device that shares the model: more keep them busier."""


class Trainer:
    """Carries out a peer's commands on its state; `emit` takes progress and warnings.

    `gradients` is given by a trainer with several devices.
    """

    def __init__(
        self, state: TrainingState, emit: Emit, gradients: GradientAccumulator | None = None
    ) -> None:
        self._state = state
        self._emit = emit
        self._gradients = gradients or GradientAccumulator(
            state.config,
            state.model,
            state.tier,
            state.micro_batch,
            emit,
            state.precision,
            state.sums,
            pieces=1 if len(state.devices) == 1 else _PIECES_EACH * len(state.devices),
        )
        self._precision = state.precision
        self._tree = ParamTree(state.config.model, state.tier, torch.get_num_threads())
        self._tree.update(state.optimizer.masters)
        self._param_round = 0  # how many rounds the agreed parameters have had
        self._is_fresh = True  # no earlier work is remembered
        self.has_begun = threading.Event()
        """What is being done no longer reads the agreed parameters: they may move meanwhile."""
        self.has_begun.set()

    def ready(self, seconds: float) -> Ready:
        state = self._state
        return Ready(
            device=describe_devices(state.devices),
            precision=self._precision.value,
            parameters=sum(master.numel() for master in state.optimizer.masters.values()),
            schema_hash=state.schema_hash.hex(),
            data_manifest=state.samples.manifest.digest.hex(),
            roots=self._roots(),
            memory_bytes=self._memory_bytes(),
            seconds=seconds,
            data_files=encode_manifest(state.samples.manifest).decode(),
            first_roots=tuple(root.hex() for root in state.first_roots),
            base="" if state.base is None else str(state.base.checkpoint.folder),
        )

    def train(self, command: Train) -> Trained:
        """The contribution for a batch, put into the store."""
        began, state = time.monotonic(), self._state
        if command.is_fresh:
            state.optimizer.forget()
            self._is_fresh = True
        # a round that closed without us may have been applied before we had said anything in it
        state.optimizer.forget_before(self._param_round)
        param_round = self._param_round  # a round may be applied while we train
        batch = BatchInterval(command.batch_start, command.batch_end)
        data_bt = self._tensor(state.samples.train_samples(batch))
        tokens_bt, taught = load_lesson(state, command, data_bt)
        are_answers = taught is not None and taught.plan.are_answers
        misdrawn: float | None = None
        if are_answers and state.tier == UNIVERSAL:  # a smaller model would say something else
            self._load_working(state.optimizer.masters)
            misdrawn = doubt_answers(state, command, tokens_bt)
        loss = self.take_steps(tokens_bt, command, taught)
        stats = None if taught is None else taught.statistics()
        loss, tokens = loss if stats is None else stats.ce, tokens_bt[:, 1:].numel()
        votes = state.optimizer.make_update(command.round)
        sealed = self.seal(command, votes, tokens, loss, param_round)
        self._is_fresh = False
        return Trained(
            round=command.round,
            blob=state.store.add(sealed).hex(),
            payload=sealed.header.payload_hash.hex(),
            size_bytes=sealed.manifest.size_bytes,
            loss=loss,
            tokens=tokens,
            seconds=time.monotonic() - began,
            distillation=stats,
            expert_loads=measure_loads(state.model),
            free_bytes=available_bytes(state.device),
            misdrawn=misdrawn,
        )

    def seal(
        self, command: Train, votes: SignUpdate, tokens: int, loss: float, param_round: int = 0
    ) -> SealedBlob:
        """The update that says these votes for the command's batch."""
        state = self._state
        lesson = bytes.fromhex(command.lesson)
        return seal_update(
            Origin(
                run_id=state.run_id,
                epoch=EpochIndex(command.epoch),
                round=RoundIndex(command.round),
                tier=state.tier,
                schema_hash=state.schema_hash,
                batch=BatchInterval(command.batch_start, command.batch_end),
                producer=state.peer,
            ),
            VectorLayout.of(parameter_shapes(state.config.model, state.tier)),
            votes,
            tokens=tokens,
            loss=loss,
            distrusted=state.optimizer.distrust.peers,
            lesson=decode(SignedCommitment, lesson) if lesson else None,
            base_precision="" if state.base is None else state.base.form.precision.value,
            param_round=param_round,
            is_fresh=self._is_fresh,
        )

    def make_targets(self, command: MakeTargets) -> TargetsMade:
        """What the agreed parameters say about a student's batch, put into the store."""
        began, state = time.monotonic(), self._state
        batch = BatchInterval(command.batch_start, command.batch_end)
        if state.teacher is None:
            tokens_bt = self._tensor(state.samples.train_samples(batch))
            self._load_working(state.optimizer.masters)
            self.has_begun.set()
            state.model.suffix_gate = self._gate_of(command.round)
            targets = make_targets(
                state.model,
                tokens_bt,
                state.config.distillation,
                micro_batch=self._gradients.micro_batch,
                precision=self._precision,
            )
            answers_bt = answers = None
        else:
            state.teacher.follow(state.optimizer.masters, state.device)
            self.has_begun.set()
            lessons = tuple(BatchInterval(*one) for one in command.lessons)
            round_index = RoundIndex(command.round)
            targets, answers_bt, answers = state.teacher.teach(
                round_index, batch, lessons, state.samples
            )
        sealed = seal_targets(state, command, targets, answers_bt)
        return TargetsMade(
            round=command.round,
            batch_start=batch.start,
            batch_end=batch.end,
            blob=state.store.add(sealed).hex(),
            payload=sealed.header.payload_hash.hex(),
            size_bytes=sealed.manifest.size_bytes,
            top_mass=targets.mean_top_mass(),
            seconds=time.monotonic() - began,
            answers=answers,
        )

    def compare_targets(self, command: Compare) -> Compared:
        """Whether the model that we teach with says what another teacher said."""
        self.has_begun.set()
        state, batch = self._state, BatchInterval(command.batch_start, command.batch_end)
        assert state.teacher is not None, "only teachers compare"
        data_bt = torch.from_numpy(state.samples.train_samples(batch))
        return Compared(state.teacher.compare(*read_lesson(state, command, data_bt)))

    def apply(self, command: Apply) -> Applied:
        """Move the parameters by a round's accepted contributions."""
        began = time.monotonic()
        contributions = open_contributions(self._state.store, command)
        rate = learning_rate_from_bits(command.learning_rate_bits)
        counted = self._state.optimizer.apply(
            command.round, contributions, rate, command.stretch, command.fault_bound
        )
        self._tree.update(self._state.optimizer.masters)
        self._param_round = command.round + 1
        return Applied(
            round=command.round,
            roots=self._roots(),
            seconds=time.monotonic() - began,
            uncounted=tuple(
                blob for blob, counts in zip(command.blobs, counted, strict=True) if not counts
            ),
        )

    def evaluate(self, command: Evaluate) -> Evaluated:
        """The held-out loss of the agreed parameters, not of the working copy."""
        count = min(command.samples, self._state.samples.heldout_count)
        batches = (
            self._tensor(
                self._state.samples.heldout_samples(start, min(_EVALUATED_AT_ONCE, count - start))
            )
            for start in range(0, count, _EVALUATED_AT_ONCE)
        )
        self._load_working(self._state.optimizer.masters)
        self._state.model.suffix_gate = self._gate_of(self._param_round)
        found = evaluate(self._state.model, batches, self._precision)
        return Evaluated(tuple(one.tier for one in found), tuple(one.loss for one in found))

    def save(self, command: Save) -> Saved:
        model, masters = self._state.config.model, self._state.optimizer.masters
        if model.lora.rank:
            save_adapters(Path(command.folder), model, masters, self._state.base)
            return Saved(command.folder, self._roots()[-1])
        options = WriteOptions(
            replace=True,
            companions=self._state.companions,
            suffix_gate=self._gate_of(self._param_round),
        )
        write_checkpoint(Path(command.folder), model, masters, self._state.tier, options)
        return Saved(command.folder, self._roots()[-1])

    def snapshot(self, command: Snapshot) -> Snapshotted:
        """Put the parameters at a tier into the store; the same bytes on every peer."""
        began = time.monotonic()
        sealed = seal_parameters(self._state, RoundIndex(command.param_round), Tier(command.tier))
        blob = self._state.store.add(sealed)
        return Snapshotted(
            param_round=command.param_round,
            tier=command.tier,
            blob=blob.hex(),
            size_bytes=sealed.manifest.size_bytes,
            seconds=time.monotonic() - began,
        )

    def load(self, command: Load) -> Loaded:
        """Take the parameters of a blob; what the optimizer has not said yet stays."""
        blob = BlobHash(bytes.fromhex(command.blob))
        self._param_round = load_parameters(self._state, blob)
        self._state.optimizer.forget_before(self._param_round)
        self._tree.update(self._state.optimizer.masters)
        return Loaded(self._param_round, self._roots())

    def take_steps(
        self, tokens_bt: Tensor, command: Train, taught: StudentLoss | None = None
    ) -> float:
        """Give the optimizer the batch's gradients, in as many steps as it wants; the mean loss."""
        optimizer, count = self._state.optimizer, len(tokens_bt)
        rate = learning_rate_from_bits(command.learning_rate_bits)
        optimizer.begin_round(command.epoch, command.round, rate, command.stretch)
        self.has_begun.set()
        done, total = 0, 0.0
        for part_bt in torch.tensor_split(tokens_bt, min(optimizer.local_steps, count)):
            end = done + len(part_bt)
            part_loss = None if taught is None else taught.samples(slice(done, end))
            loss = self._gradients.compute(command.round, part_bt, part_loss)
            if not math.isfinite(loss):
                # before the gradient can reach the private memory, and with it later rounds
                batch = BatchInterval(command.batch_start, command.batch_end)
                raise ModelError(f"the loss of batch {batch} is {loss}", "lower the learning rate")
            optimizer.step(self._gradients.read())
            total += loss * len(part_bt)
            done = end
            self._emit(Progress(command.round, done, count))
        return total / count

    def _memory_bytes(self) -> int:
        """What this trainer and its workers are expected to need."""
        state, micro_batch = self._state, self._gradients.micro_batch
        if state.base is not None:
            return estimate_adapter_bytes(state.config, micro_batch, state.base.form, state.device)
        if state.sums is not None:
            cards = len(state.devices)
            return cards * estimate_offloaded_bytes(state.config, state.tier, micro_batch, cards)
        worker = estimate_worker_bytes(state.config, state.tier, micro_batch, state.device)
        own = estimate_bytes(state.config, state.tier, micro_batch, state.device)
        return own + (len(state.devices) - 1) * worker

    def _gate_of(self, round_index: int) -> SuffixGate | None:
        config = self._state.config
        return compute_gate(config.distillation, config.model, round_index)

    def _roots(self) -> tuple[str, ...]:
        """The param roots from the smallest tier's, which everyone has, to this peer's own."""
        tiers = range(self._state.config.model.max_tier, self._state.tier - 1, -1)
        return tuple(self._tree.root(Tier(tier)).hex() for tier in tiers)

    @torch.no_grad()
    def _load_working(self, masters: Mapping[str, Tensor]) -> None:
        for name, parameter in self._state.model.named_parameters():
            parameter.copy_(masters[name])

    def _tensor(self, samples: object) -> Tensor:
        return torch.as_tensor(samples).to(self._state.device)


def open_contributions(store: BlobStore, settled: Apply) -> list[Contribution[SignSource]]:
    """A round's updates, whose votes stay on the disk until they are counted."""
    updates = (
        open_update(read_layout(store.read(BlobHash(bytes.fromhex(one))))) for one in settled.blobs
    )
    return [
        Contribution(
            one.header.tier,
            one.votes,
            settled.principal_of(one.header.producer),
            one.header.distrusted,
            is_trusted=one.header.producer not in settled.unproven,
        )
        for one in updates
    ]
