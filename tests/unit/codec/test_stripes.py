"""Stripes cover a model once, and their blocks end at every tensor and every tier."""

import numpy as np
import pytest
from numpy.typing import NDArray

from psyche_p2p.codec import BLOCK, Stripe, VectorLayout, cut_stripes, take_corner

_WIDE = 5000  # more rows than a strip has
_SHAPES = {"down": (9, _WIDE), "embed": (96, 7), "norm": (7,), "scale": (), "up": (_WIDE, 9)}
LAYOUTS = {
    tier: VectorLayout.of(
        {name: tuple(n >> tier if n == _WIDE else n for n in s) for name, s in _SHAPES.items()}
    )
    for tier in range(3)
}
NUMBERED = LAYOUTS[0].split(np.arange(1, LAYOUTS[0].size + 1, dtype=np.float32))


def narrow(tier: int) -> dict[str, NDArray[np.float32]]:
    return {name: take_corner(NUMBERED[name], s).copy() for name, s in LAYOUTS[tier].shapes.items()}


def pack(stripe: Stripe, tensors: dict[str, NDArray[np.float32]], tier: int) -> NDArray[np.float32]:
    blocks_bk = np.zeros((stripe.count_blocks(tier), BLOCK), np.float32)
    stripe.pack(stripe.take_strips(tensors), tier, blocks_bk)
    return blocks_bk


@pytest.mark.parametrize("shards", [1, 3])
@pytest.mark.parametrize("tier", LAYOUTS)
def test_tier_is_a_prefix_of_the_full_models_blocks(tier: int, shards: int) -> None:
    vector_n = np.zeros(LAYOUTS[tier].size, np.float32)
    for stripe in cut_stripes(LAYOUTS, shards):
        own_bk, full_bk = pack(stripe, narrow(tier), tier), pack(stripe, NUMBERED, 0)
        np.testing.assert_array_equal(own_bk, full_bk[: len(own_bk)])
        np.testing.assert_array_equal(np.count_nonzero(own_bk, 1), stripe.count_values(tier))
        vector_n[stripe.parts[tier]] += stripe.unpack(full_bk, tier)
    np.testing.assert_equal(LAYOUTS[tier].split(vector_n), narrow(tier))


def test_no_block_spans_two_tensors() -> None:
    labels = {name: np.full(s, i + 1, np.float32) for i, (name, s) in enumerate(_SHAPES.items())}
    for stripe in cut_stripes(LAYOUTS):
        assert all(len(set(block) - {0}) == 1 for block in pack(stripe, labels, 0).tolist())


def test_missing_tensor_is_zero() -> None:
    blocks = [pack(stripe, {"norm": NUMBERED["norm"]}, 0) for stripe in cut_stripes(LAYOUTS)]
    assert sum(map(np.count_nonzero, blocks)) == 7
