"""Many peers' votes are read together, and each of them once."""

from __future__ import annotations

import numpy as np
import pytest

from psyche_p2p.codec import SignUpdate, count_common, pack_signs, read_together
from psyche_p2p.codec import stripes as portions
from psyche_p2p.errors import ModelError
from tests.codec.builders import InSegments, make_layout, make_votes

LAYOUTS = {tier: make_layout(tier) for tier in range(3)}


@pytest.mark.parametrize("at_once", [1, 700, 1 << 18])
def test_all_votes_come_back_and_never_many_at_a_time(
    at_once: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(portions, "_STRIP", at_once)
    generator = np.random.default_rng(0)
    votes = [make_votes(one.size, generator) for one in LAYOUTS.values()]
    sources = [InSegments(one, 50) for one in votes]
    found: list[list[SignUpdate]] = [[] for _ in sources]
    for portion, read in read_together(LAYOUTS, list(enumerate(sources))):
        for tier, said_n in enumerate(read):
            part, own_n = portion.parts[tier], portion.narrow(said_n, tier)
            assert len(own_n) == part.stop - part.start
            assert np.count_nonzero(own_n) == np.count_nonzero(said_n)
            found[tier].append(
                SignUpdate(np.flatnonzero(own_n) + part.start, own_n[own_n != 0] < 0)
            )
            ahead = sources[tier].given - sum(map(len, found[tier]))
            assert ahead <= -(-len(votes[tier]) // 50)
    for whole, parts in zip(votes, found, strict=True):
        np.testing.assert_array_equal(
            np.concatenate([one.positions for one in parts]), whole.positions
        )
        np.testing.assert_array_equal(np.concatenate([one.down for one in parts]), whole.down)


@pytest.mark.parametrize("size", [1, 63, 64, 1001])
def test_packed_votes_are_compared_as_if_one_by_one(size: int) -> None:
    said_pn = np.random.default_rng(size).integers(-1, 2, (4, size), np.int8)
    packed, products_pn = pack_signs(said_pn), said_pn * said_pn[0]
    expected = np.stack([(products_pn != 0).sum(1), (products_pn > 0).sum(1)], axis=1)
    np.testing.assert_array_equal(count_common(packed[0], packed), expected)


def test_votes_behind_the_end_are_noticed() -> None:
    beyond = SignUpdate(np.array([LAYOUTS[1].size]), np.array([True]))
    with pytest.raises(ModelError, match=r"more than the \d+ parameters of tier 1"):
        list(read_together(LAYOUTS, [(1, beyond)]))
