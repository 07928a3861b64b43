"""Quantizing a whole update on its device, within the norm that witnesses accept.

Shape suffixes: b block, k value within a block.
"""

import math
from collections.abc import Iterator, Mapping, Sequence
from itertools import accumulate, pairwise

import numpy as np
import torch
from torch import Tensor

from psyche_p2p.codec import BLOCK, Quantized, Stripe, quantize
from psyche_p2p.codec.grid import STEPS
from psyche_p2p.common.errors import LossDiverged
from psyche_p2p.common.ids import Tier
from psyche_p2p.common.threads import map_in_threads
from psyche_p2p.optim.aggregation import allow_for_rounding
from psyche_p2p.optim.optimizer import Tensors, Vector

_FIRST_SHRINK = 1.05
"""The first divisor of an update whose norm exceeds the bound after rounding."""
_GPU_STRIPES = 32
"""The number of stripes that a GPU quantizes at once. A single stripe would take less time than
launching its kernels and waiting for them.
"""


def quantize_update(
    update: Tensors,
    stripes: Sequence[Stripe],
    tier: Tier,
    bits: float,
    norm_bound: float,
    scale: float = 1.0,
) -> list[Quantized]:
    """Quantize `scale` times an update, which is only read.

    In the rare case that rounding makes its norm exceed what witnesses accept, it is quantized
    again at a smaller scale.
    """
    is_on_cpu = next(iter(update.values())).is_cpu
    quantize_stripes = _quantize_on_host if is_on_cpu else _quantize_on_gpu
    max_norm = allow_for_rounding(norm_bound, bits)
    shrink = _FIRST_SHRINK
    while True:
        parts = list(quantize_stripes(update, stripes, tier, bits, scale))
        squares = map_in_threads(Quantized.compute_squared_norm, parts, torch.get_num_threads())
        norm = math.sqrt(math.fsum(squares))
        if norm < max_norm - 1e-9 * norm:  # witnesses may add in another order
            return parts
        scale /= shrink
        shrink *= shrink  # ever faster: a bound below the finest grid leaves only zero


def require_finite(parts: Sequence[Quantized]) -> None:
    """Raise LossDiverged if the quantized update shows that its values were not finite.

    Depending on the device, a block with a NaN gets the coarsest grid, or gets a grid above the
    finest one although all its integers are zero.
    """
    for part in parts:
        is_void_b = (part.codes_b > 0) & (part.squares_b == 0)
        is_largest_b = part.codes_b == len(STEPS) - 1
        if (is_void_b | is_largest_b).any():
            raise LossDiverged("the update is not finite", "lower the learning rate")


def pack_stripe(update: Mapping[str, Vector], stripe: Stripe, tier: Tier) -> Vector:
    """Return the values of an update in host memory on one stripe, as blocks."""
    blocks_bk = np.zeros((stripe.count_blocks(tier), BLOCK), np.float32)
    stripe.pack(stripe.take_strips(update), tier, blocks_bk)
    return blocks_bk


def _quantize_on_host(
    update: Tensors, stripes: Sequence[Stripe], tier: Tier, bits: float, scale: float
) -> Iterator[Quantized]:
    """Quantize in numpy, whose views and calls cost far less than torch's, a stripe a thread."""
    arrays = {name: tensor.detach().numpy() for name, tensor in update.items()}

    @np.errstate(all="ignore")  # `require_finite` reports it
    def quantize_stripe(stripe: Stripe) -> Quantized:
        blocks_bk = pack_stripe(arrays, stripe, tier)
        if scale != 1:
            blocks_bk *= np.float32(scale)
        return quantize(blocks_bk, stripe.count_values(tier), bits, is_portable=False)

    return map_in_threads(quantize_stripe, stripes, torch.get_num_threads())


def _quantize_on_gpu(
    update: Tensors, stripes: Sequence[Stripe], tier: Tier, bits: float, scale: float
) -> Iterator[Quantized]:
    for first in range(0, len(stripes), _GPU_STRIPES):
        yield from _quantize_together(
            update, stripes[first : first + _GPU_STRIPES], tier, bits, scale
        )


def _quantize_together(
    update: Tensors, stripes: Sequence[Stripe], tier: Tier, bits: float, scale: float
) -> list[Quantized]:
    """Quantize some stripes in one buffer on the device, however many tensors they have."""
    counts = [stripe.count_values(tier) for stripe in stripes]
    edges = list(accumulate(map(len, counts), initial=0))
    places = [slice(begin, end) for begin, end in pairwise(edges)]
    blocks_bk = next(iter(update.values())).new_zeros(edges[-1], BLOCK)
    for stripe, place in zip(stripes, places, strict=True):
        stripe.pack(stripe.take_strips(update), tier, blocks_bk[place])
    whole = quantize(blocks_bk.mul_(scale), np.concatenate(counts), bits, torch, Tensor.cpu)
    return [Quantized(bits, whole.codes_b[place], whole.integers_bk[place]) for place in places]
