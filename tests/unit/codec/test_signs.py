"""Sign updates round-trip in few bits, and only canonical encodings decode."""

from __future__ import annotations

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from psyche_p2p.codec import BLOCK, SignUpdate, compute_bound_bits, decode_signs, encode_signs
from psyche_p2p.errors import WireError
from tests.support.codec.builders import assert_same, make_signs

SIZES = st.one_of(st.integers(1, 100), st.integers(BLOCK - 3, 5 * BLOCK + 3))
SHARES = st.sampled_from([0.0, 1e-4, 0.01, 0.07, 0.3, 0.9, 1.0])


@given(size=SIZES, share=SHARES, seed=st.integers(0, 2**32))
def test_round_trip(size: int, share: float, seed: int) -> None:
    sent = make_signs(size, np.random.default_rng(seed), share)
    assert_same(decode_signs(encode_signs(sent, size), size), sent)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("blocks", "share"), [(2, 0.0), (2, 0.07), (2, 0.9), (3, 1.0), (257, 1e-3), (513, 0.02)]
)
def test_the_bytes_are_those_that_the_protocol_describes(blocks: int, share: float) -> None:
    """Bit by bit, by a program that shares nothing with the codec (docs/reference/protocol.md)."""
    size = blocks * BLOCK + 77
    sent = make_signs(size, np.random.default_rng(blocks), share)
    assert encode_signs(sent, size) == _encode_plainly(sent, size)


@pytest.mark.parametrize("share", [0.01, 0.07, 0.15])
def test_size_is_close_to_the_entropy_bound(share: float) -> None:
    size = 1 << 20
    signs = make_signs(size, np.random.default_rng(0), share)
    bits = 8 * sum(map(len, encode_signs(signs, size).values()))
    assert bits <= (1.06 if share == 0.01 else 1.03) * compute_bound_bits(signs, size)


@given(seed=st.integers(0, 2**32), share=SHARES, data=st.data())
def test_changed_bytes_are_refused_or_canonical(
    seed: int, share: float, data: st.DataObject
) -> None:
    """One update has one encoding: whatever still decodes encodes to exactly the changed bytes."""
    size = BLOCK + 500
    sections = encode_signs(make_signs(size, np.random.default_rng(seed), share), size)
    name = data.draw(st.sampled_from([key for key in sections if sections[key]]))
    changed = {**sections, name: data.draw(_damaged(sections[name]))}
    try:
        decoded = decode_signs(changed, size)
    except WireError:
        return
    assert encode_signs(decoded, size) == changed


@given(parts=st.lists(st.binary(max_size=40), min_size=4, max_size=4), size=st.integers(1, 5000))
def test_random_bytes_raise_only_the_wire_error(parts: list[bytes], size: int) -> None:
    sections = dict(zip(("counts", "low", "unary", "down"), parts, strict=True))
    try:
        decoded = decode_signs(sections, size)
    except WireError:
        return
    assert encode_signs(decoded, size) == sections


@pytest.mark.parametrize("change", ["absent", "reordered", "foreign"])
def test_the_wrong_sections_are_refused(change: str) -> None:
    wrong = encode_signs(make_signs(100, np.random.default_rng(0)), 100)
    if change == "foreign":
        wrong["foreign"] = b""
    else:
        low = wrong.pop("low")
        if change == "reordered":
            wrong["low"] = low
    with pytest.raises(WireError, match="must be"):
        decode_signs(wrong, 100)


def test_more_signs_than_parameters_are_refused() -> None:
    sections = encode_signs(make_signs(100, np.random.default_rng(0)), 100)
    counts = np.array([101], "<u2").tobytes()
    with pytest.raises(WireError, match="101 signs in one block"):
        decode_signs({**sections, "counts": counts}, 100)


def test_sign_outside_the_tier_is_refused() -> None:
    """A smaller model ends inside of the last block."""
    signs = SignUpdate(np.array([5, 99]), np.array([True, False]))
    with pytest.raises(WireError, match="beyond the end"):
        decode_signs(encode_signs(signs, 100), 99)


def test_surplus_gaps_are_refused() -> None:
    sections = encode_signs(make_signs(100, np.random.default_rng(0)), 100)
    with pytest.raises(WireError, match="gaps of"):
        decode_signs({**sections, "unary": bytes(1 << 20)}, 100)


def _encode_plainly(signs: SignUpdate, size: int) -> dict[str, bytes]:
    blocks: list[list[tuple[int, bool]]] = [[] for _ in range(-(-size // 4096))]
    for position, down in zip(signs.positions.tolist(), signs.down.tolist(), strict=True):
        blocks[position // 4096].append((position % 4096, down))
    segments = [_encode_blocks(blocks[at : at + 256]) for at in range(0, len(blocks), 256)]
    names = ("counts", "low", "unary", "down")
    return {name: b"".join(part[at] for part in segments) for at, name in enumerate(names)}


def _encode_blocks(blocks: list[list[tuple[int, bool]]]) -> tuple[bytes, ...]:
    unary, signs, low = "", "", [""] * 20
    for block in blocks:
        bits, before = 0, -1
        while block and 2**bits * len(block) * 10000 < 4812 * 4096:
            bits += 1
        for position, down in block:
            gap = position - before - 1
            low[bits] += "".join(str(gap >> place & 1) for place in range(bits))
            unary += "0" * (gap >> bits) + "1"
            signs += str(int(down))
            before = position
    counts = b"".join(len(block).to_bytes(2, "little") for block in blocks)
    return counts, b"".join(map(_pack, low)), _pack(unary), _pack(signs)


def _pack(bits: str) -> bytes:
    """The first bit is the lowest of the first byte."""
    padded = bits + "0" * (-len(bits) % 8)
    return bytes(int(padded[at : at + 8][::-1], 2) for at in range(0, len(padded), 8))


def _damaged(data: bytes) -> st.SearchStrategy[bytes]:
    index = st.integers(0, len(data) - 1)
    flipped = st.tuples(index, st.integers(1, 255)).map(
        lambda change: (
            data[: change[0]] + bytes([data[change[0]] ^ change[1]]) + data[change[0] + 1 :]
        )
    )
    cut = index.map(lambda end: data[:end])
    extended = st.binary(min_size=1, max_size=9).map(lambda tail: data + tail)
    return st.one_of(flipped, cut, extended)


@pytest.mark.slow
@pytest.mark.parametrize("share", [0.02, 0.3, 0.5, 0.7, 0.95, 1.0])
def test_encoding_takes_at_most_three_bits_per_parameter(share: float) -> None:
    """Larger updates are refused before they are fetched."""
    size = 300 * BLOCK
    sections = encode_signs(make_signs(size, np.random.default_rng(0), share), size)
    assert 8 * sum(map(len, sections.values())) < 3 * size
