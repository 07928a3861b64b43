"""The codec of updates: its size and error, equal results in numpy and torch, and hostile bytes."""

import numpy as np
import pytest
import torch
import zstandard
from hypothesis import given
from hypothesis import strategies as st
from numpy.typing import NDArray

from psyche_p2p.codec import BLOCK, Quantized, quantize
from psyche_p2p.codec.grid import STEPS, max_encoded_bytes
from psyche_p2p.common.errors import WireError
from psyche_p2p.config.optimizers import BIT_WIDTHS, COARSE_BITS

BLOCKS = 400
FULL_B = np.full(BLOCKS, BLOCK, np.float32)
ALL_BITS = sorted(BIT_WIDTHS)


def draw(seed: int = 0) -> NDArray[np.float32]:
    """Return normal blocks whose sizes span twelve orders of magnitude."""
    values_bk = np.random.default_rng(seed).standard_normal((BLOCKS, BLOCK), np.float32)
    return values_bk * np.geomspace(1e-9, 1e3, BLOCKS, dtype=np.float32)[:, None]


@pytest.mark.parametrize(
    ("bits", "most_bits", "error"),
    [(1, 1.1, 0.61), (1.2, 1.36, 0.59), (2, 2.25, 0.3), (4, 4.2, 0.075), (8, 7.6, 0.008)],
)
def test_size_and_error_follow_the_bits(bits: float, most_bits: float, error: float) -> None:
    values_bk = draw()
    data = quantize(values_bk, FULL_B, bits).encode()
    errors_b = np.linalg.norm(Quantized.decode(data, BLOCKS).expand() - values_bk, axis=1)
    assert 8 * len(data) / values_bk.size < most_bits
    assert np.mean(errors_b / np.linalg.norm(values_bk, axis=1)) < error


def test_one_bit_is_plain_signs() -> None:
    np.testing.assert_array_equal(quantize(draw(), FULL_B, 1).integers_bk, np.sign(draw()))


@pytest.mark.parametrize("bits", ALL_BITS[1:])
def test_outlier_is_rounded_and_not_clipped(bits: float) -> None:
    values_bk = draw()
    values_bk[:, 5] *= 1000
    rounded = quantize(values_bk, FULL_B, bits)
    steps_b1 = STEPS[rounded.codes_b][:, None]
    assert (np.abs(rounded.expand() - values_bk) <= 0.5001 * steps_b1).all()


def test_coarse_values_of_one_magnitude_neither_vanish_nor_double() -> None:
    values_bk = np.sign(draw()) * np.geomspace(1e-3, 1, BLOCKS, dtype=np.float32)[:, None]
    rounded = quantize(values_bk, FULL_B, COARSE_BITS)
    np.testing.assert_allclose(rounded.expand(), values_bk, rtol=0.1)


def test_padding_does_not_refine_a_short_blocks_grid() -> None:
    values_bk = np.zeros((1, BLOCK), np.float32)
    values_bk[0, :4] = 1, -1, 1, 1
    rounded = quantize(values_bk, np.array([4], np.float32), 2)
    assert rounded.integers_bk[0, :5].tolist() == [1, -1, 1, 1, 0]


@pytest.mark.slow
@pytest.mark.parametrize("bits", ALL_BITS)
def test_torch_rounds_as_numpy_does(bits: float) -> None:
    ours = quantize(draw(), FULL_B, bits)
    theirs = quantize(torch.from_numpy(draw()), FULL_B, bits, torch, torch.Tensor.cpu)
    assert ours.encode() == theirs.encode()
    assert ours.compute_squared_norm() == pytest.approx(np.square(ours.expand(), dtype=float).sum())


@pytest.mark.slow
@pytest.mark.parametrize("bits", ALL_BITS)
@pytest.mark.parametrize("blocks", [0, 1, 700])
def test_any_integers_survive_within_the_size_limit(bits: float, blocks: int) -> None:
    generator, largest = np.random.default_rng(0), {1: 1, 1.2: 7, 2: 7}.get(bits, 127)
    integers_bk = generator.integers(-largest, largest + 1, (blocks, BLOCK), np.int8)
    data = Quantized(bits, generator.integers(0, 256, blocks, np.uint8), integers_bk).encode()
    decoded = Quantized.decode(data, blocks)
    np.testing.assert_array_equal(decoded.integers_bk, integers_bk)
    assert np.isfinite(decoded.expand()).all()
    assert len(data) <= max_encoded_bytes(blocks, bits)


def test_zeros_stay_zero_and_take_little_more_than_their_scales() -> None:
    for bits in ALL_BITS:
        rounded = quantize(0 * draw(), FULL_B, bits)
        assert rounded.compute_squared_norm() == 0
        assert len(rounded.encode()) < BLOCKS + 40


_VALID = quantize(draw(), FULL_B, 4).encode()
_HEAD = _VALID[: 1 + BLOCKS]
_UNSIZED = zstandard.ZstdCompressor(write_content_size=False)
_HOSTILE = {
    "empty": (b"", "bit width"),
    "nine bits": (b"\x09" + _VALID[1:], "bit width"),
    "another width": (b"\x02" + _VALID[1:], "the integers take 51200"),
    "cut short": (_VALID[:-9], "zstd"),
    "trailing bytes": (_VALID + b"\0", "zstd"),
    "no frame": (_HEAD + bytes(20), "zstd"),
    "bomb": (_HEAD + zstandard.compress(bytes(1 << 24)), "a zstd frame of 16777216 bytes"),
    "bomb of unstated size": (_HEAD + _UNSIZED.compress(bytes(1 << 24)), "a zstd frame of -1"),
}


@pytest.mark.parametrize("name", _HOSTILE)
def test_malformed_blocks_are_refused_with_the_reason(name: str) -> None:
    data, reason = _HOSTILE[name]
    with pytest.raises(WireError, match=reason):
        Quantized.decode(data, BLOCKS)


@given(st.integers(0, len(_VALID) - 1) | st.integers(BLOCKS, BLOCKS + 60), st.integers(1, 255))
def test_changed_byte_is_refused_or_decodes_to_finite_values(place: int, change: int) -> None:
    data = bytearray(_VALID)
    data[place] ^= change
    try:
        values_bk = Quantized.decode(bytes(data), BLOCKS).expand()
    except WireError:
        return
    assert values_bk.shape == (BLOCKS, BLOCK)
    assert np.isfinite(values_bk).all()
