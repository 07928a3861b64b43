"""The holders of each FFN neuron in a round: the updates whose trainers trained it.

Tiers hold a prefix of the neurons, and helpers a block beyond it. The neurons are cut into bands
wherever their holders change. Every update holds band 0, to which all other parameters belong too.

Shape suffixes: p update, b band, n parameter.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from itertools import pairwise
from typing import Any

import numpy as np
from numpy.typing import NDArray

from psyche_p2p.codec import Stripe
from psyche_p2p.model.spec.tiers import UNIVERSAL, Neurons, matformer_prefix_dim


class Holders:
    """The bands of an FFN of `width` neurons, given the neurons of each update."""

    def __init__(self, neurons: Sequence[Neurons], width: int) -> None:
        ends = (end for own in neurons for part in own if part for end in (part.start, part.stop))
        self._edges = sorted({0, width, *ends})
        starts_b = np.array(self._edges[:-1])
        self.is_held_pb = np.zeros((len(neurons), len(starts_b)), np.bool_)
        for index, own in enumerate(neurons):
            for part in own:
                self.is_held_pb[index] |= (part.start <= starts_b) & (starts_b < part.stop)

    def cut(
        self, stripe: Stripe, values_n: NDArray[Any], tier: int = UNIVERSAL
    ) -> Iterator[tuple[str, int, NDArray[Any]]]:
        """Yield the name, the band and a view of each piece of a stripe's tensors.

        The last axis of `values_n` is the stripe at `tier`; any other axes stay in front.
        """
        layout = stripe.layouts[tier]
        for name, shape in layout.shapes.items():
            tensor = values_n[..., layout.parts[name]].reshape((*values_n.shape[:-1], *shape))
            dimension = matformer_prefix_dim(name)
            if dimension is None or len(self._edges) == 2:
                yield name, 0, tensor
                continue
            first = 0 if dimension else stripe.rows[name].start
            for band, (begin, end) in enumerate(pairwise(self._edges)):
                if end > first and begin < first + shape[dimension]:
                    part = slice(max(0, begin - first), end - first)
                    yield name, band, tensor[..., part] if dimension else tensor[..., part, :]

    def drop_others(self, stripe: Stripe, signs_pn: NDArray[np.int8]) -> None:
        """Zero each update's signs on the neurons that it does not hold: no filter counts them."""
        for _, band, piece_p in self.cut(stripe, signs_pn):
            piece_p[~self.is_held_pb[:, band]] = 0
