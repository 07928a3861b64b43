"""An in-process run without a block log, in which any round of any trainer can be audited."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any
from unittest.mock import patch

from psyche_p2p.blobs import Origin, read_layout
from psyche_p2p.blobs.shards import seal_sum
from psyche_p2p.codec import Quantized
from psyche_p2p.config import RunConfig, load_run_config
from psyche_p2p.coordinator.state.schedule import learning_rate_to_bits
from psyche_p2p.identity import Identity
from psyche_p2p.ids import BatchInterval, BlobHash, EpochIndex, Helper, RoundIndex, Tier
from psyche_p2p.model.nn.gradients import Precision
from psyche_p2p.optim.aggregation import WeightedMean
from psyche_p2p.train.audit import AuditExecutor
from psyche_p2p.train.gradients import GradientAccumulator
from psyche_p2p.train.ipc.messages import (
    Apply,
    Previous,
    Reexecute,
    Reexecuted,
    Snapshot,
    Train,
    Work,
)
from psyche_p2p.train.ipc.rounds import list_shards, open_contributions, read_update
from psyche_p2p.train.options import Offload
from psyche_p2p.train.state import TrainingState, open_training_state
from psyche_p2p.train.trainer import Trainer
from psyche_p2p.wire import AttestedBlob
from psyche_p2p.wire.messages import ShardSum
from psyche_p2p.wire.records import ClosedRound, Group
from tests.support.paths import ROOT
from tests.support.train.messages import ask_targets, commit_targets
from tests.support.train.teams import make_setup

SAMPLES = 8
TINY = {"hidden_size": 32, "intermediate_size": 128, "num_layers": 1}
"""33k parameters."""
SMALLEST_BF16 = {"hidden_size": 256, "intermediate_size": 1024, "num_layers": 4}
"""4.3M parameters, just above `FLOAT32_PARAMETERS`."""
_EPOCH = EpochIndex(0)


def make_config(name: str, local_steps: int = 4, **changes: dict[str, Any]) -> RunConfig:
    """Return the nano run with this optimizer, a `TINY` model and short samples."""
    config = load_run_config(ROOT / "configs" / "nano.toml")
    small: dict[str, dict[str, Any]] = {
        "model": {**TINY, "max_seq_len": 32},
        "data": {"sequence_length": 32},
        "optimizer": {"name": name, "local_steps": local_steps, "weight_decay": 0.01},
    }
    for section, values in (*small.items(), *changes.items()):
        changed = getattr(config, section).model_copy(update=values)
        config = config.model_copy(update={section: changed})
    return config


@dataclass(frozen=True, slots=True)
class Participant:
    """A trainer's machine."""

    precision: Precision = Precision.FLOAT32
    tier: int = 0
    helper: Helper | None = None
    base: str = "float32"
    """The precision of its base model in a LoRA run."""
    offload: Offload = "off"


class AuditedRun:
    """Trainers that share one store, and an auditor with another micro-batch size.

    Where the optimizer allows it, each round trains before the one before is applied. The first
    trainer holds tier 0, and teaches the smaller tiers if the run distills.
    """

    def __init__(
        self,
        folder: Path,
        config: RunConfig,
        participants: Sequence[Participant] = (Participant(),),
        *,
        bits: int = 4,
        shard_count: int = 1,
    ) -> None:
        self._folder, self._config = folder, config
        self._bits, self._shard_count = bits, shard_count
        self._rate_bits = learning_rate_to_bits(config.schedule.learning_rate)
        self._states = [self.open_state(each, number) for number, each in enumerate(participants)]
        self._trainers = [
            _open_trainer(state, participant.precision)
            for state, participant in zip(self._states, participants, strict=True)
        ]
        self._snapshot = self._trainers[0].snapshot(Snapshot(0, 0)).offer.blob_hash
        self._commands: list[Train] = []
        self.closed: list[ClosedRound] = []
        self.audits = AuditExecutor(self.open_state(Participant(), len(participants), 3))

    def open_state(self, machine: Participant, number: int, micro_batch: int = 8) -> TrainingState:
        """Open a trainer's state. A LoRA run's folder is that of `make_pretrained_run`."""
        has_base = bool(self._config.model.lora.rank)
        setup = make_setup(
            self._folder,
            self._config,
            machine.tier,
            peer=Identity.from_seed(bytes([number]) * 32).peer_id,
            micro_batch=micro_batch,
            helper=machine.helper,
            offload=machine.offload,
            data_dir=self._folder / "tokens" if has_base else None,
            base=str(self._folder / "known") if has_base else "",
            base_precision=machine.base,
        )
        return open_training_state(setup)

    def play(self, rounds: int = 1, *, looks_ahead: bool = True) -> None:
        """Train and close rounds. The trainers keep the state from which they began the last."""
        for index in range(len(self.closed), len(self.closed) + rounds):
            while self._states[0].replica.rounds < index - self._config.optimizer.pipeline_depth:
                command = Apply(self.closed[self._states[0].replica.rounds])
                assert len({trainer.apply(command).roots[0] for trainer in self._trainers}) == 1
            numbers = range(len(self._trainers))
            self._commands = [self._make_command(index, n, looks_ahead) for n in numbers]
            accepted = tuple(self._attest(n, self._train(n)) for n in numbers)
            steps = self._config.optimizer.steps_per_round
            closed = ClosedRound(RoundIndex(index), self._rate_bits, steps, self._bits, accepted)
            self.closed.append(self._reduce(closed) if self._shard_count > 1 else closed)

    def describe(self, number: int, update: BlobHash | None = None) -> Work:
        """Describe a trainer's work in the last round, or another update in its place."""
        *earlier, closed = self.closed
        blob = closed.accepted[number] if update is None else self._attest(number, update)
        return Work(_EPOCH, closed, blob, self._snapshot, tuple(earlier))

    def audit(self, number: int = 0, update: BlobHash | None = None) -> Reexecuted:
        """Audit a trainer's work in the last round, or another update in its place."""
        return self.audits.reexecute(Reexecute(self.describe(number, update)))

    def train_on_other_samples(self, number: int, count: int) -> BlobHash:
        """Train the last round again, with its last `count` samples replaced."""
        source, batch = self._states[number].samples, self._commands[number].batch
        samples = source.train_samples(BatchInterval(batch.start, batch.end + count))
        kept = samples[[*range(SAMPLES - count), *range(SAMPLES, SAMPLES + count)]]
        with patch.object(type(source), "train_samples", lambda *_: kept):
            return self._train(number)

    def read_parts(self, number: int = 0) -> list[Quantized]:
        """Return a trainer's update of the last round."""
        blob = self.closed[-1].accepted[number].blob_hash
        return [part for _, part in read_update(self._config, self._states[0].store, blob)]

    def forge(
        self,
        parts: Sequence[Quantized] = (),
        *,
        extra_tokens: int = 0,
        extra_rounds: int = 0,
        **claims: Any,
    ) -> BlobHash:
        """Seal the first trainer's last update anew, with other values or claims."""
        header = read_layout(self._states[0].store.read(self.describe(0).update.blob_hash)).header
        return (
            self._trainers[0]
            .store_update(
                replace(self._commands[0], **claims),
                parts or self.read_parts(),
                header.tokens + extra_tokens,
                0.0,
                header.param_round + extra_rounds,
            )
            .blob_hash
        )

    def _make_command(self, index: int, number: int, looks_ahead: bool) -> Train:
        start = (index * len(self._trainers) + number) * SAMPLES
        command = Train(
            _EPOCH,
            RoundIndex(index),
            BatchInterval(start, start + SAMPLES),
            self._rate_bits,
            local_steps=self._config.optimizer.steps_per_round,
            bits=self._bits,
            shard_count=self._shard_count,
        )
        if looks_ahead and self._states[number].replica.rounds < index:
            own = self.closed[-1].accepted[number].blob_hash
            command = replace(command, previous=Previous(own, self._rate_bits))
        if self._config.distillation.enabled and self._states[number].tier:
            made = self._trainers[0].make_targets(ask_targets(index, start, start + SAMPLES))
            signed = commit_targets(made.commitment.blob_hash)
            command = replace(command, teacher=self._states[0].peer, targets_commitment=signed)
        return command

    def _train(self, number: int) -> BlobHash:
        return self._trainers[number].train(self._commands[number]).commitment.blob_hash

    def _attest(self, number: int, blob: BlobHash) -> AttestedBlob:
        return AttestedBlob(self._commands[number].batch, self._states[number].peer, blob, blob)

    def _reduce(self, closed: ClosedRound) -> ClosedRound:
        state, model, sums = self._states[0], self._config.model, []
        mean = WeightedMean(model, open_contributions(self._config, state.store, closed))
        origin = Origin(state.run_id, _EPOCH, closed.round, Tier(0), state.schema_hash)
        for shard in list_shards(model, self._shard_count):
            stripes = [mean.reduce(stripe, closed.bits).encode() for stripe in shard.stripes]
            sealed = seal_sum(origin, shard, stripes)
            state.store.add(sealed)
            sums.append(ShardSum(shard.index, sealed.blob_hash, sealed.manifest.size_bytes))
        return replace(closed, groups=(Group(()),) * self._shard_count, sums=tuple(sums))


def _open_trainer(state: TrainingState, precision: Precision) -> Trainer:
    state.working.dtype = precision.dtype
    accumulator = GradientAccumulator(
        state.config, state.model, state.micro_batch, lambda _: None, precision, state.sums
    )
    return Trainer(state, lambda _: None, accumulator)
