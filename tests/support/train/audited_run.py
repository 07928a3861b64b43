"""An in-process run with 16 local steps, in which every round of every trainer is audited."""

from __future__ import annotations

from collections.abc import Container, Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from unittest.mock import patch

from lab.trainer.commands import make_apply, make_train, make_work

from psyche_p2p.config import RunConfig, load_run_config
from psyche_p2p.coordinator.state.schedule import learning_rate_to_bits
from psyche_p2p.identity import Identity
from psyche_p2p.ids import BatchInterval, BlobHash, Helper
from psyche_p2p.model.nn import gradients
from psyche_p2p.model.nn.gradients import Precision
from psyche_p2p.train.audit import AuditExecutor
from psyche_p2p.train.gradients import GradientAccumulator
from psyche_p2p.train.ipc.messages import (
    Reexecute,
    Reexecuted,
    ReplayStart,
    Snapshot,
    Work,
)
from psyche_p2p.train.state import TrainingState, open_training_state
from psyche_p2p.train.trainer import Trainer
from tests.support.paths import ROOT
from tests.support.train.teams import make_setup

LOCAL_STEPS, SAMPLES = 16, 16
TINY = {"hidden_size": 32, "intermediate_size": 128, "num_layers": 1}
"""33k parameters: a test must lower `FLOAT32_PARAMETERS` for audits to consider bf16."""
SMALLEST_BF16 = {"hidden_size": 256, "intermediate_size": 1024, "num_layers": 4}
"""4.3M parameters, just above `FLOAT32_PARAMETERS`."""


def make_config(model: Mapping[str, int], window: int, rate: float = 0.012) -> RunConfig:
    """Return the nano run, at a constant learning rate, with this model and short samples."""
    config = load_run_config(ROOT / "configs" / "nano.toml")
    changes: dict[str, Mapping[str, float]] = {
        "model": {**model, "max_seq_len": 32},
        "schedule": {"learning_rate": rate},
        "data": {"sequence_length": 32},
        "optimizer": {"local_steps": LOCAL_STEPS, "reset_interval_rounds": window},
    }
    sections = {name: getattr(config, name).model_copy(update=new) for name, new in changes.items()}
    return config.model_copy(update=sections)


@dataclass(frozen=True, slots=True)
class Participant:
    """A trainer; in the rounds `cheats_in`, it trains its last `swapped` samples on other data."""

    precision: Precision
    cheats_in: Container[int] = ()
    swapped: int = SAMPLES // 4
    helper: Helper | None = None


class AuditedRun:
    """Trainers that are one round stale, and an auditor.

    The trainers use torch's bf16 kernels even where the auditor emulates them, so that their
    rounding errors differ from its own.
    """

    def __init__(
        self,
        folder: Path,
        config: RunConfig,
        participants: Sequence[Participant],
    ) -> None:
        self._folder, self._config, self._participants = folder, config, participants
        self._rate_bits = learning_rate_to_bits(config.schedule.learning_rate)
        self._states = [self._open_state(number) for number in range(len(participants))]
        self._trainers = [
            _open_trainer(state, participant.precision)
            for state, participant in zip(self._states, participants, strict=True)
        ]
        self._audits = AuditExecutor(self._open_state(len(participants)))
        self._last: list[Work] = []

    def play(self, rounds: int) -> dict[Participant, list[Reexecuted]]:
        """Train window by window, and audit each up to a trainer's first round without a pass."""
        results: dict[Participant, list[Reexecuted]] = {each: [] for each in self._participants}
        window = self._config.optimizer.reset_interval_rounds
        for first in range(0, rounds, window):
            parameters = self._trainers[0].snapshot(Snapshot(max(0, first - 1), 0)).offer.blob_hash
            before = self._last
            works = [self._train(index) for index in range(first, min(first + window, rounds))]
            for number, participant in enumerate(self._participants):
                start = ReplayStart(parameters, ())
                if before:
                    settled = before[number].settled
                    start = ReplayStart(
                        parameters, (settled,), settled, before[number].update.blob_hash
                    )
                results[participant] += self._audit(start, [each[number] for each in works])
        return results

    def _audit(self, start: ReplayStart, works: Sequence[Work]) -> Iterator[Reexecuted]:
        for work in works:
            result = self._audits.reexecute(Reexecute(work, start if work is works[0] else None))
            yield result
            if not result.is_same:
                return

    def _train(self, index: int) -> list[Work]:
        starts = [(index * len(self._trainers) + n) * SAMPLES for n in range(len(self._trainers))]
        with patch.object(gradients, "is_bfloat16_fast", lambda _: True):
            blobs = tuple(self._make_update(n, index, start) for n, start in enumerate(starts))
        for trainer in self._trainers if self._last else ():
            trainer.apply(self._last[0].settled)
        settled = make_apply(index, blobs, self._rate_bits)
        self._last = [
            make_work(settled, start, start + SAMPLES, blob)
            for start, blob in zip(starts, blobs, strict=True)
        ]
        return self._last

    def _make_update(self, number: int, index: int, start: int) -> BlobHash:
        participant = self._participants[number]
        command = make_train(index, start, start + SAMPLES, self._rate_bits)
        if index not in participant.cheats_in:
            return self._trainers[number].train(command).commitment.blob_hash
        samples = self._states[number].samples
        honest = samples.train_samples(BatchInterval(start, start + SAMPLES + participant.swapped))
        kept = [*range(SAMPLES - participant.swapped), *range(SAMPLES, len(honest))]
        with patch.object(type(samples), "train_samples", lambda *_: honest[kept]):
            return self._trainers[number].train(command).commitment.blob_hash

    def _open_state(self, number: int) -> TrainingState:
        peer = Identity.from_seed(bytes([number]) * 32).peer_id
        helper = self._participants[number % len(self._participants)].helper
        setup = make_setup(self._folder, self._config, 0, peer=peer, micro_batch=1, helper=helper)
        return open_training_state(setup)


def _open_trainer(state: TrainingState, precision: Precision) -> Trainer:
    state.optimizer.dtype = precision.dtype
    accumulator = GradientAccumulator(
        state.config, state.model, state.micro_batch, lambda _: None, precision
    )
    return Trainer(state, lambda _: None, accumulator)
