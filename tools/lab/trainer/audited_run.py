"""An in-process run without a block log, in which the last round of any trainer can be audited."""

import math
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import Any
from unittest.mock import patch

import torch

from lab.trainer.commands import make_train
from lab.trainer.patch import Wrapper, wrap
from psyche_p2p.blobs import Origin
from psyche_p2p.blobs.shards import seal_sum
from psyche_p2p.common.ids import (
    BatchInterval,
    BlobHash,
    EpochIndex,
    Helper,
    RoundIndex,
    Signature,
    Tier,
)
from psyche_p2p.config import RunConfig, canonical_bytes, load_run_config
from psyche_p2p.coordinator.state.schedule import learning_rate_to_bits, needs_targets
from psyche_p2p.crypto.identity import Identity
from psyche_p2p.member.effects import MakeTargets
from psyche_p2p.model.nn.precision import Precision
from psyche_p2p.optim.aggregation import WeightedMean
from psyche_p2p.optim.optimizer import Tensors
from psyche_p2p.optim.pacer import Pacer
from psyche_p2p.training.audits.replay import AuditExecutor
from psyche_p2p.training.clock import TrainerClock
from psyche_p2p.training.ipc.messages import (
    Apply,
    ComputeUpdate,
    Load,
    Previous,
    Reexecute,
    Reexecuted,
    Setup,
    Snapshot,
    Suspended,
    Work,
)
from psyche_p2p.training.ipc.rounds import find_earliest_start, list_shards, open_contributions
from psyche_p2p.training.pipeline import Unstored
from psyche_p2p.training.state import TrainingState, open_training_state
from psyche_p2p.training.trainer import Trainer
from psyche_p2p.wire import AttestedBlob, Commitment, SignedCommitment
from psyche_p2p.wire.messages import Arithmetic, ShardSum
from psyche_p2p.wire.records import MIN_MOMENTUM_PERMILLE, ClosedRound, Group, Lookahead

SAMPLES = 8
TINY = {"hidden_size": 32, "intermediate_size": 128, "num_layers": 1}
"""33k parameters."""
SMALLEST_BF16 = {"hidden_size": 256, "intermediate_size": 1024, "num_layers": 4}
"""4.3M parameters, just above `FLOAT32_PARAMETERS`."""
_NANO = Path(__file__).parents[3] / "configs" / "nano.toml"
_EPOCH = EpochIndex(0)
_SNAPSHOT_ROUNDS, _AUDITED_AT_ONCE = 3, 3


def make_config(name: str, local_steps: int = 4, **changes: dict[str, Any]) -> RunConfig:
    """Return the nano run with this optimizer, a `TINY` model and short samples."""
    config = load_run_config(_NANO)
    small: dict[str, dict[str, Any]] = {
        "model": {**TINY, "max_seq_len": 32},
        "data": {"sequence_length": 32},
        "optimizer": {"name": name, "local_steps": local_steps, "weight_decay": 0.01},
    }
    for section, values in (*small.items(), *changes.items()):
        changed = getattr(config, section).model_copy(update=values)
        config = config.model_copy(update={section: changed})
    return config


def make_setup(folder: Path, config: RunConfig, number: int, **given: Any) -> Setup:
    """Build the setup of a numbered trainer on the CPU; all in `folder` share one store."""
    peer = Identity.from_seed(bytes([number]) * 32).peer_id
    given = {"tier": 0, "device": "cpu", "threads": 1, "micro_batch": SAMPLES, **given}
    return Setup(
        config=canonical_bytes(config).decode(),
        store=str(folder / "store"),
        store_bytes=1 << 30,
        peer=peer,
        **given,
    )


def describe_auditor(precision: Precision = Precision.FLOAT32) -> Arithmetic:
    """Return the arithmetic of an auditor that is unlike all trainers, and so adopts nothing."""
    is_bfloat16 = precision is Precision.BFLOAT16
    return Arithmetic("", 0, is_bfloat16, SAMPLES, threads=0, graphs="", is_repeatable=False)


def replay_in_turns(
    audits: AuditExecutor,
    work: Work,
    precision: Precision = Precision.FLOAT32,
    between: Callable[[Suspended], object] = lambda _: None,
) -> Reexecuted:
    """Replay some work, suspending it after every sample to call `between`."""
    command = Reexecute(work, seconds=0.0, micro_batch=1)
    while isinstance(result := audits.run(command, describe_auditor(precision)), Suspended):
        between(result)
        command = replace(command, is_resumed=True)
    return result


@dataclass(frozen=True, slots=True)
class Participant:
    """A trainer's machine."""

    precision: Precision = Precision.FLOAT32
    tier: int = 0
    helper: Helper | None = None
    noise: float = 0.0
    """Relative noise on its weights, so that it rounds otherwise than its auditor does."""
    most_samples: float = math.inf
    """The samples for which it has time in a round."""


class SampleClock(TrainerClock):
    """A clock on which a sample takes a second, and the true weights come after `early_steps`."""

    def __init__(self, early_steps: int, most_samples: float = math.inf) -> None:
        super().__init__(lambda: self._pacer.samples)
        self._early_steps = early_steps
        self._most_samples = most_samples
        self._pacer = Pacer()

    def open_pacer(self, round_index: int, has_true_weights: Callable[[], bool]) -> Pacer:  # noqa: ARG002
        self._pacer = super().open_pacer(
            round_index, lambda: self._pacer.steps >= self._early_steps
        )
        self.stop_in(round_index, self._most_samples + 0.5)
        return self._pacer


class AuditedRun:
    """Trainers that share one store, and an auditor with another micro-batch size.

    With overlap, each round takes its early steps before the one before is applied: AdamW's only
    one, or `early_steps` of MuLoCo's. The first trainer holds tier 0, and teaches the smaller tiers
    if the run distills. Each batch leaves out `gap` samples in its middle. `options` are those of
    every `Setup`.
    """

    def __init__(
        self,
        folder: Path,
        config: RunConfig,
        participants: Sequence[Participant] = (Participant(),),
        *,
        bits: float = 4,
        shard_count: int = 1,
        samples: int = SAMPLES,
        early_steps: int = 0,
        surplus_steps: int = 0,
        gap: int = 0,
        **options: Any,
    ) -> None:
        self._make_setup: Callable[..., Setup] = partial(make_setup, folder, config, **options)
        self._config, self._bits, self._shard_count = config, bits, shard_count
        self._samples = samples
        self._early_steps = early_steps
        self._surplus_steps = surplus_steps
        self._gap = gap
        optimizer = config.optimizer
        self._lookahead = None
        if early_steps or (optimizer.overlap and not optimizer.traits.has_local_steps):
            count = len(participants)
            self._lookahead = Lookahead(MIN_MOMENTUM_PERMILLE, count, count * samples)
        self._rate_bits = learning_rate_to_bits(config.schedule.learning_rate)
        self.states = [self.open_state(each, number) for number, each in enumerate(participants)]
        self.events: list[object] = []
        """The trainers' progress and warnings."""
        self.trainers = list(map(self._open_trainer, self.states, participants, strict=True))
        self.commands: list[ComputeUpdate] = []
        """The commands of the last round."""
        self.closed: list[ClosedRound] = []
        self._untrained: dict[BlobHash, int] = {}
        self.audits = AuditExecutor(self.open_state(Participant(), len(participants)))
        self._snapshot = self.trainers[0].snapshot(Snapshot(0, 0)).offer

    def open_state(self, machine: Participant, number: int) -> TrainingState:
        setup = self._make_setup(number, tier=machine.tier, helper=machine.helper)
        return open_training_state(setup)

    def play(self, rounds: int = 1, *, looks_ahead: bool = True) -> None:
        """Train and close rounds. The trainers keep the state from which they began the last."""
        for index in range(len(self.closed), len(self.closed) + rounds):
            lookahead = self._lookahead if index else None
            while self.states[0].replica.rounds < find_earliest_start(RoundIndex(index), lookahead):
                self._apply(self.closed[self.states[0].replica.rounds])
            numbers = range(len(self.trainers))
            self.commands = [self._make_command(index, n, looks_ahead) for n in numbers]
            accepted = tuple(self._attest(n, self.train_again(n)) for n in numbers)
            steps = self._config.optimizer.steps_per_round
            closed = ClosedRound(RoundIndex(index), self._rate_bits, steps, self._bits, accepted)
            closed = replace(closed, lookahead=lookahead, surplus_steps=self._surplus_steps)
            self.closed.append(self._reduce(closed) if self._shard_count > 1 else closed)

    def describe(self, number: int, update: BlobHash | None = None) -> Work:
        """Describe a trainer's work in the last round, or another update in its place."""
        *earlier, closed = self.closed[self._snapshot.param_round :]
        blob = closed.accepted[number] if update is None else self._attest(number, update)
        return Work(_EPOCH, closed, blob, self._snapshot.blob_hash, tuple(earlier))

    def audit(
        self,
        number: int = 0,
        update: BlobHash | None = None,
        *,
        is_targets: bool = False,
        tolerance: float = 0.0,
        precision: Precision = Precision.FLOAT32,
    ) -> Reexecuted:
        """Audit what `describe` names, or the targets that it was trained on, without a pause."""
        work = replace(self.describe(number, update), is_targets=is_targets, tolerance=tolerance)
        result = self.audits.run(
            Reexecute(work, math.inf, _AUDITED_AT_ONCE), describe_auditor(precision)
        )
        assert isinstance(result, Reexecuted), "it had all the time"
        return result

    def train_again(self, number: int, command: ComputeUpdate | None = None) -> BlobHash:
        """Train the last round, or another command in its place, and keep the trainer's state."""
        trainer = self.trainers[number]
        command = command or self.commands[number]
        update = trainer.compute(command)
        if isinstance(update, Unstored):
            made = update.store().commitment
        else:
            before = trainer.snapshot(Snapshot(command.round - 1, self.states[number].tier)).offer
            trainer.apply(Apply(self.closed[command.round - 1]))
            made = trainer.train(command).commitment
            trainer.load(Load(before.blob_hash))
        self._untrained[made.blob_hash] = made.untrained
        return made.blob_hash

    def train_on_other_samples(self, number: int, count: int, first: int | None = None) -> BlobHash:
        """Train the last round again, with `count` samples replaced; by default the last ones."""
        source, batch = self.states[number].samples, self.commands[number].batch
        samples = source.train_samples(replace(batch, end=batch.end + count))
        first = batch.size - count if first is None else first
        places = list(range(batch.size))
        places[first : first + count] = range(batch.size, batch.size + count)
        kept = samples[places]
        with patch.object(type(source), "train_samples", lambda *_: kept):
            return self.train_again(number)

    def train_negated(self, number: int) -> BlobHash:
        """Train the last round again, and publish the opposite of its update."""
        working = self.states[number].working
        complete = working.complete

        def negate(update: Tensors) -> Tensors:
            return {name: -tensor for name, tensor in complete(update).items()}

        with patch.object(working, "complete", negate):
            return self.train_again(number)

    def teach(self, command: ComputeUpdate, targets: Commitment) -> ComputeUpdate:
        """Give a student's command these targets of the first trainer."""
        signed = SignedCommitment(targets, Signature(bytes(64)))
        return replace(command, teacher=self.states[0].peer, targets_commitment=signed)

    def _open_trainer(self, state: TrainingState, machine: Participant) -> Trainer:
        if machine.noise:
            generator = torch.Generator().manual_seed(self._config.run.seed)
            wrap(state.working, "load", partial(_load_noisily, machine.noise, generator))
        with patch.object(TrainingState, "precision", machine.precision):
            trainer = Trainer(state, self.events.append)
        trainer.clock = SampleClock(self._early_steps, machine.most_samples)
        return trainer

    def _apply(self, closed: ClosedRound) -> None:
        assert len({trainer.apply(Apply(closed)).roots[0] for trainer in self.trainers}) == 1
        if (rounds := closed.round + 1) % _SNAPSHOT_ROUNDS == 0:
            self._snapshot = self.trainers[0].snapshot(Snapshot(rounds, 0)).offer

    def _make_command(self, index: int, number: int, looks_ahead: bool) -> ComputeUpdate:
        span = self._samples + self._gap
        start = (index * len(self.trainers) + number) * span
        command = make_train(
            index,
            start,
            start + span,
            self._rate_bits,
            local_steps=self._config.optimizer.steps_per_round,
            bits=self._bits,
            shard_count=self._shard_count,
            lookahead=self._lookahead if index else None,
            surplus_steps=self._surplus_steps,
        )
        if self._gap:
            middle = start + self._samples // 2
            batch = BatchInterval(start, start + span, gaps=(middle, middle + self._gap))
            command = replace(command, batch=batch)
        if looks_ahead and self.states[number].replica.rounds < index:
            own = self.closed[-1].accepted[number].blob_hash
            command = replace(command, previous=Previous(own, self._rate_bits))
        if needs_targets(self._config.distillation, command.round) and self.states[number].tier:
            made = self.trainers[0].make_targets(MakeTargets(_EPOCH, command.round, command.batch))
            command = self.teach(command, made.commitment)
        return command

    def _attest(self, number: int, blob: BlobHash) -> AttestedBlob:
        batch = self.commands[number].batch
        untrained = self._untrained.get(blob, 0)
        return AttestedBlob(batch, self.states[number].peer, blob, blob, untrained)

    def _reduce(self, closed: ClosedRound) -> ClosedRound:
        state, model, sums = self.states[0], self._config.model, []
        mean = WeightedMean(model, open_contributions(self._config, state.store, closed))
        origin = Origin(state.run_id, _EPOCH, closed.round, Tier(0), state.schema_hash)
        for shard in list_shards(model, self._shard_count):
            stripes = [mean.reduce(stripe, closed.bits).encode() for stripe in shard.stripes]
            sealed = seal_sum(origin, shard, stripes)
            state.store.add(sealed)
            sums.append(ShardSum(shard.index, sealed.blob_hash, sealed.manifest.size_bytes))
        return replace(closed, groups=(Group(()),) * self._shard_count, sums=tuple(sums))


def _load_noisily(
    noise: float, generator: torch.Generator, load: Wrapper, weights: Tensors, *args: Any
) -> None:
    def shake(weight: torch.Tensor) -> torch.Tensor:
        return weight * (1 + noise * torch.randn(weight.shape, generator=generator))

    load({name: shake(weight) for name, weight in weights.items()}, *args)
