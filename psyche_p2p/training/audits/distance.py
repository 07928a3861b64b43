"""The distance between a published update p and its replay x.

p is rounded, so the distance is the error that rounding does not explain:

    distance^2 = sum_b w_b * (|p_b - x_b|^2 - |round(x_b) - x_b|^2) / sum_b w_b * |x_b|^2

For a trainer that rounded x + e this is about |e| / |x|, whatever the bits. A block is a run of
values that the quantizer rounds to one grid. `round` uses the published grid of block b, unless
that is much coarser than the grid that the auditor would choose: a huge grid would explain any
error. w_b = 1 / (|x_b|^2 + a floor), since the optimizers move small and large blocks alike.

Where rounding errors are amplified, honest work can be as far from its replay as an update of
zeros. The projection tells them apart, since it is about 1 for the former, and 0 for the latter:

    projection = sum_b w_b * <p_b, x_b> / sum_b w_b * |x_b|^2

Shape suffixes: b block, k value within a block.
"""

import math
from collections.abc import Callable, Iterable

import numpy as np
import torch
from numpy.typing import NDArray

from psyche_p2p.codec import Quantized, Stripe, quantize
from psyche_p2p.codec.grid import STEPS
from psyche_p2p.common.ids import Tier
from psyche_p2p.common.threads import map_in_threads
from psyche_p2p.optim.optimizer import Tensors
from psyche_p2p.training.quantizing import pack_stripe

FAR = 10.0
"""The largest distance reported. Work that is plainly false, such as an update whose header
contradicts the log or that contains almost nothing of its replay, gets this distance.
"""
_BLOCK_FLOOR = 0.1
"""The floor in w_b, as a fraction of the blocks' mean squared norm."""
_SIGN_GAIN = math.pi / 2
"""The factor on the squared error of a 1-bit update. For Gaussian values, signs reveal only 2 / pi
of a small squared error, whereas a grid of several bits reveals all of it.
"""


def measure_distance(
    published: Iterable[tuple[Stripe, Quantized]], replayed: Tensors, tier: Tier
) -> float:
    """Return how far a published update is from a replay in host memory, beyond its rounding."""
    excess_b, squares_b = _map_stripes(_compare_blocks, published, replayed, tier)
    if not squares_b.any():  # a replay of zeros explains only zeros
        return FAR if excess_b.any() else 0.0
    return min(FAR, math.sqrt(_divide_weighted(excess_b, squares_b)))


def measure_projection(
    published: Iterable[tuple[Stripe, Quantized]], replayed: Tensors, tier: Tier
) -> float:
    """Return the multiple of a replay in host memory that a published update contains."""
    products_b, squares_b = _map_stripes(_project_blocks, published, replayed, tier)
    if not squares_b.any():  # every update contains a replay of zeros
        return 1.0
    return _divide_weighted(products_b, squares_b)


def _map_stripes(
    measure: Callable[[Quantized, NDArray[np.float32], NDArray[np.float32]], NDArray[np.float64]],
    published: Iterable[tuple[Stripe, Quantized]],
    replayed: Tensors,
    tier: Tier,
) -> NDArray[np.float64]:
    """Measure the blocks of a few stripes at a time, so that no whole update is ever decoded."""
    arrays = {name: tensor.numpy() for name, tensor in replayed.items()}

    def measure_stripe(pair: tuple[Stripe, Quantized]) -> NDArray[np.float64]:
        stripe, part = pair
        return measure(part, pack_stripe(arrays, stripe, tier), stripe.count_values(tier))

    columns = list(map_in_threads(measure_stripe, published, torch.get_num_threads()))
    return np.concatenate(columns, axis=1)


def _divide_weighted(sums_b: NDArray[np.float64], squares_b: NDArray[np.float64]) -> float:
    weights_b = 1 / (squares_b + _BLOCK_FLOOR * squares_b.mean())
    return float((sums_b @ weights_b) / (squares_b @ weights_b))


def _project_blocks(
    theirs: Quantized, values_bk: NDArray[np.float32], _counts_b: NDArray[np.float32]
) -> NDArray[np.float64]:
    """Return each block's dot product with the replay, and the replay's squared norm."""
    products_bk = np.multiply(theirs.expand(), values_bk, dtype=np.float64)
    squares_bk = np.square(values_bk, dtype=np.float64)
    return np.stack((products_bk.sum(1), squares_bk.sum(1)))


def _compare_blocks(
    theirs: Quantized, values_bk: NDArray[np.float32], counts_b: NDArray[np.float32]
) -> NDArray[np.float64]:
    """Return each block's unexplained squared error, and its squared norm."""
    ours_b = quantize(values_bk, counts_b, theirs.bits).codes_b.astype(int)
    # A block's code is the index of its grid's spacing in `STEPS`. An honest trainer may have
    # rounded the spacing the other way, so its code may exceed ours by one.
    codes_b = np.minimum(theirs.codes_b, ours_b + 1)
    if theirs.bits == 1:  # a sign takes its size from the grid, so a finer one is bounded too
        rounded_bk = np.sign(values_bk) * STEPS[np.maximum(codes_b, ours_b - 1)][:, None]
    else:
        rounded_bk = np.round(values_bk / STEPS[codes_b][:, None]) * STEPS[codes_b][:, None]
    error_bk = np.square(theirs.expand() - values_bk, dtype=np.float64)
    rounding_bk = np.square(rounded_bk - values_bk, dtype=np.float64)
    squares_bk = np.square(values_bk, dtype=np.float64)
    # a value that is closer than its rounding must not make up for another's error
    excess_b = np.maximum(error_bk - rounding_bk, 0).sum(1)
    return np.stack((excess_b * (_SIGN_GAIN if theirs.bits == 1 else 1), squares_bk.sum(1)))
