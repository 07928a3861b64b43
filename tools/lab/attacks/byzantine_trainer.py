"""A Byzantine peer's trainer process: `python -m lab.attacks.byzantine_trainer HOME IN OUT`.

Depending on the current attack, it trains on the wrong data or poisons its sign update.
"""

from __future__ import annotations

import sys
from dataclasses import replace
from pathlib import Path

import numpy as np

from lab.attacks.behaviour import Attack, read_attack
from lab.attacks.poisoning import POISONING_ATTACKS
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


class TamperedSamples:
    """A sample source that applies the peer's current data attack."""

    def __init__(self, samples: SampleSource, home: Path, vocab_size: int) -> None:
        self._samples = samples
        self._home = home
        self._vocab_size = vocab_size

    @property
    def manifest(self) -> Manifest:
        return self._samples.manifest

    @property
    def heldout_count(self) -> int:
        return self._samples.heldout_count

    def heldout_samples(self, start: int, count: int) -> Samples:
        return self._samples.heldout_samples(start, count)

    def train_samples(self, batch: BatchInterval) -> Samples:
        attack = read_attack(self._home)
        if attack is Attack.OTHER_TEXT:
            batch = BatchInterval(batch.start + _ELSEWHERE, batch.end + _ELSEWHERE)
        tokens = self._samples.train_samples(batch)
        if attack is not Attack.WRONG_TOKENS:
            return tokens
        rng = np.random.default_rng(batch.start)
        are_wrong = rng.random(tokens.shape) < _WRONG_SHARE
        return np.where(are_wrong, rng.integers(self._vocab_size, size=tokens.shape), tokens)


class PoisoningTrainer(Trainer):
    """A trainer that poisons its sign update before sealing it."""

    def seal(
        self, command: Train, signs: SignUpdate, tokens: int, loss: float, param_round: int = 0
    ) -> SealedBlob:
        state, attack = self._state, read_attack(_HOME)
        window = state.config.optimizer.reset_interval_rounds
        is_late = command.round % window >= window / 4
        if attack is Attack.STEALTH_POISONING or (attack is Attack.LATE_POISONING and is_late):
            layout = VectorLayout.of(parameter_shapes(state.config.model, state.tier))
            # our own update stands in for the others, which are about as dense
            signs = POISONING_ATTACKS["covered-faint"](signs, [signs], layout)
        return super().seal(command, signs, tokens, loss, param_round)


def _open_tampered_state(setup: Setup, trainable: None) -> TrainingState:
    state = open_training_state(setup, trainable)
    vocab_size = state.config.model.vocab_size
    return replace(state, samples=TamperedSamples(state.samples, _HOME, vocab_size))


if __name__ == "__main__":
    _HOME = Path(sys.argv.pop(1))
    setattr(train, "open_training_state", _open_tampered_state)  # noqa: B010 - it is not exported
    setattr(train, "Trainer", PoisoningTrainer)  # noqa: B010
    train.run_trainer()
