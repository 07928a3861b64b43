"""The holders of each FFN neuron in a round: the updates whose trainers trained it.

A tier is a prefix of the neurons, and a helper trains a block of them (docs/concepts/tiers.md). The
neurons are cut into bands wherever their holders change. One more band, the last, stands for all
parameters outside the FFNs, and every update holds it.

Shape suffixes: p update, b band, n parameter.
"""

from collections.abc import Sequence
from itertools import pairwise

import numpy as np
from numpy.typing import NDArray

from psyche_p2p.codec import Stripe
from psyche_p2p.model.spec.tiers import Neurons, matformer_prefix_dim


class Holders:
    """The bands of an FFN of `width` neurons, given the neurons of each update."""

    def __init__(self, neurons: Sequence[Neurons], width: int) -> None:
        parts = [part for own in neurons for part in own if part]
        starts = {part.start for part in parts}
        stops = {part.stop for part in parts}
        self._edges = sorted({0, width} | starts | stops)
        starts_b = np.array(self._edges[:-1])
        self.is_held_pb = np.zeros((len(neurons), len(starts_b) + 1), np.bool_)
        self.is_held_pb[:, -1] = True
        for index, own in enumerate(neurons):
            for part in own:
                self.is_held_pb[index, :-1] |= (part.start <= starts_b) & (starts_b < part.stop)

    def scale(
        self, stripe: Stripe, values_n: NDArray[np.float32], tier: int, factors_b: Sequence[float]
    ) -> None:
        """Multiply the neurons in a stripe at `tier` by the factors of their bands, in place."""
        for name, tensor in stripe.layouts[tier].split(values_n).items():
            if (dimension := matformer_prefix_dim(name)) is None:
                continue
            # A stripe has some of a tensor's rows, but all of its columns.
            first = stripe.rows[name].start if dimension == 0 else 0
            for factor, (begin, end) in zip(factors_b[:-1], pairwise(self._edges), strict=True):
                part = slice(max(0, begin - first), max(0, end - first))
                band = tensor[part] if dimension == 0 else tensor[:, part]
                np.multiply(band, np.float32(factor), out=band)
