"""Many peers' signs are read together, and each of them once."""

from __future__ import annotations

import numpy as np
import pytest

from psyche_p2p.codec import SignUpdate, read_together, stripes
from psyche_p2p.errors import ModelError
from tests.support.codec.builders import InSegments, make_layout, make_signs

LAYOUTS = {tier: make_layout(tier) for tier in range(3)}


@pytest.mark.parametrize("at_once", [1, 700, 1 << 18])
def test_stripes_are_small_and_cover_all_signs(
    at_once: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(stripes, "_STRIP", at_once)
    generator = np.random.default_rng(0)
    signs = [make_signs(layout.size, generator) for layout in LAYOUTS.values()]
    sources = [InSegments(update, 50) for update in signs]
    found: list[list[SignUpdate]] = [[] for _ in sources]
    for stripe, read in read_together(LAYOUTS, list(enumerate(sources))):
        for tier, signs_n in enumerate(read):
            part, own_n = stripe.parts[tier], stripe.narrow(signs_n, tier)
            assert len(own_n) == part.stop - part.start
            assert np.count_nonzero(own_n) == np.count_nonzero(signs_n)
            found[tier].append(
                SignUpdate(np.flatnonzero(own_n) + part.start, own_n[own_n != 0] < 0)
            )
            ahead = sources[tier].given - sum(map(len, found[tier]))
            assert ahead <= -(-len(signs[tier]) // 50)
    for whole, parts in zip(signs, found, strict=True):
        np.testing.assert_array_equal(
            np.concatenate([part.positions for part in parts]), whole.positions
        )
        np.testing.assert_array_equal(np.concatenate([part.down for part in parts]), whole.down)


def test_signs_beyond_the_vector_are_refused() -> None:
    beyond = SignUpdate(np.array([LAYOUTS[1].size]), np.array([True]))
    with pytest.raises(ModelError, match=r"more than the \d+ parameters of tier 1"):
        list(read_together(LAYOUTS, [(1, beyond)]))
