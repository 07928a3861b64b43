"""A liar's trainer: `python -m lab.attacks.byzantine_trainer HOME IN OUT`.

When told to it reads other data than it was given, or bends its votes.
"""

from __future__ import annotations

import sys
from dataclasses import replace
from pathlib import Path

import numpy as np

from lab.attacks.behaviour import Lie, read_lie
from lab.attacks.poisoning import LIES
from psyche_p2p.blobs import SealedBlob
from psyche_p2p.codec import SignUpdate, VectorLayout
from psyche_p2p.data.manifest import Manifest
from psyche_p2p.data.samples import Samples, SampleSource
from psyche_p2p.ids import BatchInterval
from psyche_p2p.model.spec.schema import parameter_shapes
from psyche_p2p.train import __main__ as train
from psyche_p2p.train.ipc.messages import Setup, Train
from psyche_p2p.train.state import TrainingState, open_training_state
from psyche_p2p.train.trainer import Trainer

_ELSEWHERE = 1 << 20
_WRONG_SHARE = 0.1


class BentSamples:
    """The run's, or what the liar of this home makes of them."""

    def __init__(self, samples: SampleSource, home: Path, words: int) -> None:
        self._samples = samples
        self._home = home
        self._words = words

    @property
    def manifest(self) -> Manifest:
        return self._samples.manifest

    @property
    def heldout_count(self) -> int:
        return self._samples.heldout_count

    def heldout_samples(self, start: int, count: int) -> Samples:
        return self._samples.heldout_samples(start, count)

    def train_samples(self, batch: BatchInterval) -> Samples:
        lie = read_lie(self._home)
        if lie is Lie.OTHER_TEXT:
            batch = BatchInterval(batch.start + _ELSEWHERE, batch.end + _ELSEWHERE)
        tokens = self._samples.train_samples(batch)
        if lie is not Lie.WRONG_TOKENS:
            return tokens
        rng = np.random.default_rng(batch.start)
        are_wrong = rng.random(tokens.shape) < _WRONG_SHARE
        return np.where(are_wrong, rng.integers(self._words, size=tokens.shape), tokens)


class PushingTrainer(Trainer):
    """Says what the liar of this home makes of its votes."""

    def seal(
        self, command: Train, votes: SignUpdate, tokens: int, loss: float, param_round: int = 0
    ) -> SealedBlob:
        state, lie = self._state, read_lie(_HOME)
        window = state.config.optimizer.reset_interval_rounds
        is_late = command.round % window >= window / 4
        if lie is Lie.FAINT_PUSH or (lie is Lie.LATE_PUSH and is_late):
            layout = VectorLayout.of(parameter_shapes(state.config.model, state.tier))
            votes = LIES["covered-faint"](votes, [votes], layout)  # others have about as many
        return super().seal(command, votes, tokens, loss, param_round)


def _open_bent_state(setup: Setup, trainable: None) -> TrainingState:
    state = open_training_state(setup, trainable)
    words = state.config.model.vocab_size
    return replace(state, samples=BentSamples(state.samples, _HOME, words))


if __name__ == "__main__":
    _HOME = Path(sys.argv.pop(1))
    setattr(train, "open_training_state", _open_bent_state)  # noqa: B010 - it is not exported
    setattr(train, "Trainer", PushingTrainer)  # noqa: B010
    train.run_trainer()
