"""Clipping of MuLoCo's updates: the median, who has a say in it, the cap, and exactness."""

from collections.abc import Iterator
from typing import Any

import numpy as np
import pytest

from psyche_p2p.codec import take_corner
from psyche_p2p.model.spec.tiers import UNIVERSAL, matformer_prefix_dim
from psyche_p2p.optim.aggregation import Clipping, PeerUpdate, WeightedMean, list_stripes
from tests.support.optim.rounds import MODEL, compute_mean, draw_values, make_update

UP = "model.layers.0.mlp.up_proj.weight"
DOWN = "model.layers.0.mlp.down_proj.weight"
HEAD = "lm_head.weight"
NORM = "model.norm.weight"
UNIT = 2.0**-6


@pytest.fixture
def short_strips(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    """Cut the tiny model's tensors into several strips, as a large model's are."""
    monkeypatch.setattr("psyche_p2p.codec.stripes._MOST_ROWS", 16)
    list_stripes.cache_clear()
    yield
    list_stripes.cache_clear()


def sized(size: float, tier: int = 0, local_steps: int | None = 1, **fields: Any) -> PeerUpdate:
    """Return an update whose trained values all equal `size` units, a power of two."""
    values = {name: np.full_like(v, size * UNIT) for name, v in draw_values(0, tier).items()}
    if "neurons" in fields:
        frozen = list(set(range(MODEL.intermediate_size)).difference(*fields["neurons"]))
        for name, tensor in values.items():
            if (dimension := matformer_prefix_dim(name)) is not None:
                tensor.swapaxes(0, dimension)[frozen] = 0
    return make_update(values, tier, local_steps=local_steps, **fields)


def find_factors(*updates: PeerUpdate, name: str = HEAD) -> Any:
    """Return each update's lowest factor on the strips of a tensor."""
    clipping = Clipping(MODEL, updates)
    found = []
    for stripe in list_stripes(MODEL):
        if name in stripe.rows:
            factors_ps = clipping.compute_factors(stripe, [u.decode(stripe) for u in updates])
            found.append(factors_ps[:, list(stripe.rows).index(name)])
    return pytest.approx(np.min(found, axis=0).tolist(), rel=0.02)


def test_only_the_long_tensor_is_clipped_however_much_its_trainer_weighs() -> None:
    values = {name: np.full_like(v, UNIT) for name, v in draw_values(0).items()}
    values[NORM] *= 16
    mean = compute_mean(sized(1), sized(1), make_update(values, weight=6, local_steps=1))
    assert (mean.pop(NORM) == UNIT * (2 + 6 * 1.25) / 8).all()
    assert all((tensor == UNIT).all() for tensor in mean.values())


def test_gradients_are_not_clipped() -> None:
    updates = [sized(size, local_steps=None) for size in (1, 1, 2, 1024)]
    assert (compute_mean(*updates)[HEAD] == 257 * UNIT).all()


@pytest.mark.parametrize("others", [[0], [2**-20], [0, 0, 0]])
def test_zeros_or_a_single_partner_cannot_shrink_an_update(others: list[float]) -> None:
    updates = [sized(1), *(sized(size, weight=99) for size in others)]
    assert find_factors(*updates) == [1] * len(updates)


@pytest.mark.parametrize(("size", "factor"), [(2**-20, 1), (16, 1.25 / 16)])
def test_two_colluders_of_seven_do_not_move_the_median(size: float, factor: float) -> None:
    assert find_factors(*[sized(1)] * 5, *[sized(size, weight=99)] * 2) == [1] * 5 + [factor] * 2


def test_more_steps_may_go_further() -> None:
    assert find_factors(sized(1), sized(1), sized(16, local_steps=32)) == [1, 1, 1]


@pytest.mark.parametrize(("name", "step_size"), [(UP, 0.2), (HEAD, 0.6), (NORM, 0.8)])
def test_cap_holds_where_the_median_does_not(name: str, step_size: float) -> None:
    updates = [sized(size) for size in (1, 1024)]
    assert find_factors(*updates, name=name) == [1, 1.75 * 2 * step_size / (1024 * UNIT)]


@pytest.mark.usefixtures("short_strips")
def test_cap_lets_a_tables_whole_step_lie_on_few_tokens() -> None:
    head = np.zeros_like(draw_values(0)[HEAD])
    head[:16] = np.eye(16) * 2 * 0.6 * len(head) ** 0.5
    assert find_factors(make_update({HEAD: head}, local_steps=1)) == [1]


def test_ffns_compare_within_a_tier_and_other_tensors_across_tiers() -> None:
    updates = [*[sized(1)] * 4, sized(2, tier=1), sized(2, tier=1), sized(4, tier=1)]
    assert find_factors(*updates, name=UP) == [1] * 6 + [1.25 / 2]
    assert find_factors(*updates, name=HEAD) == [1] * 4 + [1.25 / 2, 1.25 / 2, 1.25 / 4]


@pytest.mark.usefixtures("short_strips")
@pytest.mark.parametrize("name", [UP, DOWN])
def test_helpers_compare_by_their_trained_neurons(name: str) -> None:
    blocks = [(range(12, 22),), (range(3), range(33, 40)), (range(20, 30),)]
    helpers = [sized(1, neurons=block) for block in blocks]
    cheater = sized(2, neurons=(range(14, 18),))
    assert find_factors(sized(1), *helpers, cheater, name=name) == [1, 1, 1, 1, 1.25 / 2]


def test_no_factor_produces_subnormal_numbers() -> None:
    assert find_factors(sized(2**-30), sized(2**-30), sized(1)) == [1, 1, 0]


def draw_round(shards: int = 1, local_steps: int | None = 2) -> list[PeerUpdate]:
    updates = []
    for seed, tier in enumerate((0, 0, 0, 1, 1, 1, 2)):
        values = {name: v * 2**seed for name, v in draw_values(seed, tier).items()}
        updates.append(make_update(values, tier, 2, shards, local_steps=local_steps))
    return updates


@pytest.mark.usefixtures("short_strips")
def test_every_tier_and_number_of_shards_computes_the_same_bits() -> None:
    updates = draw_round()
    full = compute_mean(*updates)
    unclipped = compute_mean(*draw_round(local_steps=None))
    assert not any(np.array_equal(full[name], unclipped[name]) for name in full)
    for tier in (1, 2):
        for name, values in compute_mean(*updates, tier=tier).items():
            np.testing.assert_array_equal(values, take_corner(full[name], values.shape))
    sharded = WeightedMean(MODEL, draw_round(shards=4))
    parts = [sharded.compute(stripe, UNIVERSAL) for stripe in list_stripes(MODEL, 4)]
    assert b"".join(map(bytes, parts)) == b"".join(map(bytes, full.values()))
