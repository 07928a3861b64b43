"""Sharded aggregation: stripes are filtered alone, and their sums are requantized."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace

import numpy as np
import pytest
from numpy.typing import NDArray

from psyche_p2p.codec import SignUpdate, StripeSum, map_positions
from psyche_p2p.ids import Tier
from psyche_p2p.optim.aggregation import Contribution, SignAggregator, is_too_sharp
from tests.support.model.configs import tiny_config
from tests.support.optim.rounds import MODEL, make_contributions, make_layout

AGGREGATOR = SignAggregator(MODEL, Tier(0))
SHARDS = AGGREGATOR.list_shards(3)


def reduce_all(updates: Sequence[Contribution]) -> list[StripeSum]:
    return [result for shard in SHARDS for result in AGGREGATOR.reduce(updates, shard)]


def take_step(sums: Sequence[StripeSum]) -> NDArray[np.float32]:
    step = np.zeros(AGGREGATOR.layout.size, np.float32)
    AGGREGATOR.apply_sums(step, sums, 1.0)
    return step


def fill(update: Contribution, part: slice) -> Contribution:
    """Give every parameter of `part` an up sign."""
    signs = np.zeros(AGGREGATOR.layout.size, np.int8)
    signs[update.signs.positions] = update.signs.values
    signs[part] = 1
    return replace(update, signs=SignUpdate.of(signs))


@pytest.mark.parametrize("count", [2, 3, 64])
def test_shards_cover_the_model_once(count: int) -> None:
    for tier in range(MODEL.max_tier + 1):
        covered = np.zeros(make_layout(tier).size, np.int64)
        for stripe in (stripe for shard in AGGREGATOR.list_shards(count) for stripe in shard):
            covered[stripe.parts[tier]] += 1
        assert (covered == 1).all()


def test_small_model_has_stripes_for_each_of_eight_shards() -> None:
    model = tiny_config(hidden_size=128, intermediate_size=512, num_layers=4)
    shards = SignAggregator(model, Tier(0)).list_shards(8)
    sizes = [sum(stripe.largest.size for stripe in shard) for shard in shards]
    assert max(sizes) < 2 * min(sizes)


def test_requantized_step_keeps_the_exact_steps_length_in_every_tier() -> None:
    updates = make_contributions([0, 0, 0, 1, 1, 2, 2, 2, 2, 2, 2, 2], seed=1)
    exact, step = np.zeros(AGGREGATOR.layout.size, np.float32), take_step(reduce_all(updates))
    AGGREGATOR.apply(exact, AGGREGATOR.aggregate(updates), 1.0)
    everywhere = np.arange(len(exact))
    holders = sum(map_positions(everywhere, make_layout(0), make_layout(t))[1] for t in range(3))
    for count in (1, 2, 3):
        ours, theirs = step[holders == count], exact[holders == count]
        assert ours @ theirs / (theirs @ theirs) == pytest.approx(1, abs=0.01)
        assert ours @ theirs / np.linalg.norm(ours) / np.linalg.norm(theirs) > 0.85


def test_stripe_alone_gives_the_same_bytes_which_decode_to_the_same_step() -> None:
    updates, decoded = make_contributions([0, 1, 2, 0, 0], seed=2), []
    sums = reduce_all(updates)
    for result in sums:
        (alone,) = AGGREGATOR.reduce(updates, [result.stripe])
        assert alone.encode() == result.encode()
        decoded.append(StripeSum.decode(memoryview(alone.encode()), alone.stripe, len(updates)))
    assert np.array_equal(take_step(decoded), take_step(sums))


def test_outlier_is_excluded_from_its_stripe_only() -> None:
    *honest, last = make_contributions([0] * 5, seed=3)
    flooded = SHARDS[1][1]
    sums = reduce_all([*honest, fill(last, flooded.parts[0])])
    assert [result.stripe for result in sums if not all(result.included)] == [flooded]
    part = flooded.parts[0]
    assert np.array_equal(take_step(sums)[part], take_step(reduce_all(honest))[part])
    assert AGGREGATOR.apply_sums(take_step([]), sums, 1.0) == (True,) * 5
    everywhere = reduce_all([*honest, fill(last, slice(None))])
    assert AGGREGATOR.apply_sums(take_step([]), everywhere, 1.0) == (True,) * 4 + (False,)


def test_heavy_update_may_have_more_tokens() -> None:
    *light, last = make_contributions([0] * 5, seed=4)
    dense = fill(last, AGGREGATOR.layout.parts["lm_head.weight"])
    assert not all(all(result.included) for result in reduce_all([*light, dense]))
    assert all(all(result.included) for result in reduce_all([*light, replace(dense, weight=8)]))


def test_reducer_drops_a_stripe_that_every_peer_would_refuse() -> None:
    (update,) = make_contributions([0], seed=5)
    part = AGGREGATOR.layout.parts["model.layers.0.mlp.up_proj.weight"]
    sums = reduce_all([fill(update, part)] * 4)
    assert not any(map(is_too_sharp, sums))
    assert take_step(sums).any()
    assert not take_step(sums)[part].any()
