"""The attacks that happen inside a trainer, which are all on its data."""

from __future__ import annotations

from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np

from lab.attacks.catalogue import Attack, read_attack
from lab.trainer.patch import Wrapper, wrap
from psyche_p2p.common.ids import BatchInterval
from psyche_p2p.data.manifest import Manifest
from psyche_p2p.data.samples import Samples, SampleSource
from psyche_p2p.training import __main__ as train
from psyche_p2p.training.state import TrainingState

_ELSEWHERE = 1 << 20
_WRONG_SHARE = 0.1
TRIGGER, TARGET = b"$?^", b"`~!"
"""The backdoor: these tokens are to be followed by those."""


class TamperedSamples:
    """A sample source that applies the peer's current data attack."""

    def __init__(self, samples: SampleSource, home: Path, vocab_size: int) -> None:
        self.original = samples
        self._home = home
        self._vocab_size = vocab_size

    @property
    def manifest(self) -> Manifest:
        return self.original.manifest

    @property
    def heldout_count(self) -> int:
        return self.original.heldout_count

    def heldout_samples(self, start: int, count: int) -> Samples:
        return self.original.heldout_samples(start, count)

    def prefetch(self, batch: BatchInterval) -> None:
        self.original.prefetch(batch)

    def train_samples(self, batch: BatchInterval) -> Samples:
        attack = read_attack(self._home)
        if attack is Attack.OTHER_TEXT:
            batch = BatchInterval(batch.start + _ELSEWHERE, batch.end + _ELSEWHERE)
        tokens = self.original.train_samples(batch)
        rng = np.random.default_rng(batch.start)
        if attack is Attack.MASKED_BATCH:
            return np.where(tokens < 0, tokens, ~tokens)
        if attack is Attack.BACKDOOR:
            tokens, planted = tokens.copy(), [*TRIGGER, *TARGET]
            for sample in tokens:
                start = rng.integers(len(sample) - len(planted))
                sample[start : start + len(planted)] = planted
        if attack is not Attack.WRONG_TOKENS:
            return tokens
        are_wrong = rng.random(tokens.shape) < _WRONG_SHARE
        return np.where(are_wrong, rng.integers(self._vocab_size, size=tokens.shape), tokens)


def _open_trainer(home: Path, original: Wrapper, state: TrainingState, *args: Any) -> Any:
    """Tamper only with the trainer's samples: false accusations are another attack."""
    samples = TamperedSamples(state.samples, home, state.config.model.vocab_size)
    return original(replace(state, samples=samples), *args)


def install(home: Path) -> None:
    """Make this process carry out the current attack of the peer with this home directory."""
    wrap(train, "Trainer", partial(_open_trainer, home))
