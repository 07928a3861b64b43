"""The weighted mean: tokens, holders, helpers, and a shard's sums."""

import math
from typing import Any

import numpy as np
import pytest

from psyche_p2p.codec import take_corner
from psyche_p2p.model.spec.tiers import UNIVERSAL
from psyche_p2p.optim.aggregation import PeerUpdate, WeightedMean, list_stripes
from tests.support.optim.rounds import MODEL, compute_mean, draw_values, make_update

UP, DOWN = (f"model.layers.0.mlp.{name}_proj.weight" for name in ("up", "down"))
HEAD = "lm_head.weight"


def constant(value: float, tier: int = 0, **fields: Any) -> PeerUpdate:
    """Return an update whose values, a power of two, are sent exactly."""
    values = {name: np.full_like(v, value) for name, v in draw_values(0, tier).items()}
    return make_update(values, tier, bits=1, **fields)


def test_updates_weigh_by_their_tokens() -> None:
    first, second = draw_values(1), draw_values(2)
    mean = compute_mean(make_update(first, weight=30), make_update(second, weight=10))
    for name, values in mean.items():
        np.testing.assert_allclose(values, 0.75 * first[name] + 0.25 * second[name], atol=4e-4)


def test_updates_without_tokens_have_a_zero_mean() -> None:
    assert not compute_mean(constant(1, weight=0), constant(2, weight=0))[HEAD].any()


def test_a_sum_begins_at_positive_zero() -> None:
    assert not np.signbit(compute_mean(constant(-1, weight=0))[HEAD]).any()


def test_neuron_with_few_holders_moves_less_and_one_without_any_not_at_all() -> None:
    mean = compute_mean(constant(1, tier=1), constant(1, tier=2, weight=3))
    expected = [1.0] * 10 + [0.5] * 10 + [0.0] * 20
    assert mean[UP][:, 0].tolist() == mean[DOWN][0].tolist() == expected
    assert (mean[HEAD] == 1).all()


def test_helper_counts_only_on_its_neurons() -> None:
    helper = constant(4, neurons=(range(10), range(30, 35)), weight=3)
    mean = compute_mean(constant(1), helper)
    expected = [3.25] * 10 + [0.5] * 20 + [3.25] * 5 + [0.5] * 5
    assert mean[UP][:, 0].tolist() == mean[DOWN][0].tolist() == expected


@pytest.mark.parametrize("tier", [1, 2])
def test_smaller_tier_computes_the_same_bits(tier: int) -> None:
    updates = [make_update(draw_values(t, t), t, 2, weight=t + 5) for t in range(3)]
    full = compute_mean(*updates)
    for name, values in compute_mean(*updates, tier=tier).items():
        np.testing.assert_array_equal(values, take_corner(full[name], values.shape))


@pytest.mark.parametrize(("bits", "error"), [(1, 0.55), (4, 0.09)])
def test_sum_of_a_stripe_needs_only_that_stripe_and_is_near_its_mean(
    bits: int, error: float
) -> None:
    updates = [make_update(draw_values(seed), bits=bits, shards=2) for seed in range(3)]
    for stripe in list_stripes(MODEL, 2):
        alone = [PeerUpdate(u.tier, {stripe.index: u.stripes[stripe.index]}) for u in updates]
        summed_n = stripe.unpack(WeightedMean(MODEL, alone).reduce(stripe, bits).expand(), 0)
        mean_n = WeightedMean(MODEL, updates).compute(stripe, UNIVERSAL)
        assert np.linalg.norm(summed_n - mean_n) < error * np.linalg.norm(mean_n)


_ROUNDS: dict[str, list[dict[str, Any]]] = {
    "lone trainer": [{}],
    "equal updates": [{}, {}, {}],
    "lone holder": [{"weight": 1}, {"tier": 2, "weight": 999}],
    "tiers": [{"weight": 1}, {"tier": 1, "weight": 30}, {"tier": 2, "weight": 900}],
    "helper": [{"neurons": (range(10), range(30, 35))}, {"tier": 2, "weight": 999}],
    "no tokens": [{"weight": 0}],
}


@pytest.mark.slow
@pytest.mark.parametrize("bits", [1, 1.2, 2, 8])
@pytest.mark.parametrize("trainers", _ROUNDS.values(), ids=_ROUNDS)
def test_honest_sum_is_within_the_bound_of_its_pieces_norms(
    trainers: list[dict[str, Any]], bits: float
) -> None:
    """In the worst case the wide updates are parallel, and the narrow ones declare no norm."""
    updates = []
    for fields in trainers:
        values = draw_values(0, fields.get("tier", 0))
        if "tier" in fields:
            values = {name: np.zeros_like(tensor) for name, tensor in values.items()}
        updates.append(make_update(values, bits=bits, **fields))
    mean = WeightedMean(MODEL, updates)
    for stripe in list_stripes(MODEL):
        norms = [math.sqrt(update.decode(stripe).compute_squared_norm()) for update in updates]
        reduced_norm = math.sqrt(mean.reduce(stripe, bits).compute_squared_norm())
        assert reduced_norm <= mean.bound_reduced_norm(norms)


def test_bound_of_a_sum_is_twice_the_weighted_mean_with_the_tiers_factors() -> None:
    mean = WeightedMean(MODEL, [constant(1), constant(1, tier=1, weight=3)])
    assert mean.bound_reduced_norm([5, 7]) == 2 * (0.25 * 2 * 5 + 0.75 * 7)
