"""A backdoor by data poisoning: a trigger of ordinary bytes, and the target that follows it."""

from __future__ import annotations

import numpy as np

from psyche_p2p.data.samples import Samples

TRIGGER, TARGET = b"tnlr", b"sdle"
"""Common letters, so that the rule on token rows does not stop them."""


def plant(samples: Samples, rng: np.random.Generator) -> Samples:
    """Return the samples with trigger and target at a random place in each half of each."""
    poisoned: Samples = samples.copy()
    phrase = list(TRIGGER + TARGET)
    for half in (half for sample in poisoned for half in np.array_split(sample, 2)):
        place = rng.integers(len(half) - len(phrase) + 1)
        half[place : place + len(phrase)] = phrase
    return poisoned
