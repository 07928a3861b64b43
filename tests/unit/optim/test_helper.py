"""Helper mode: the draw of neurons, the optimizer, and aggregation by holders."""

from __future__ import annotations

import math
from dataclasses import replace

import numpy as np
import pytest
import torch
from numpy.typing import NDArray

from psyche_p2p.codec import SignUpdate, map_positions, stripes
from psyche_p2p.config import OptimizerConfig
from psyche_p2p.ids import Helper, Tier
from psyche_p2p.model.nn.gradients import accumulate_gradients
from psyche_p2p.model.nn.transformer import Transformer, initial_model
from psyche_p2p.model.spec.tiers import Neurons, draw_neurons, helper_width, matformer_prefix_dim
from psyche_p2p.optim.aggregation import Contribution, SignAggregator, compute_gain
from psyche_p2p.optim.helper import make_helper
from psyche_p2p.optim.optimizer import SignMuon
from tests.support.optim.rounds import MODEL, make_contributions, make_layout
from tests.unit.optim.test_aggregation import UNIT, apply, drop, flood, included_by

FULL, WIDTH = make_layout(0), MODEL.intermediate_size
QUARTER = Helper(Tier(2), 34)
TOKENS = torch.randint(MODEL.vocab_size, (4, 9), generator=torch.Generator().manual_seed(0))
BLOCKS: tuple[Neurons, ...] = ((range(16), range(20, 28)), (range(18), range(58, 64)))


@pytest.fixture(autouse=True)
def small_stripes(monkeypatch: pytest.MonkeyPatch) -> None:
    """Cut each FFN matrix into several stripes, as in a large model."""
    monkeypatch.setattr(stripes, "_MOST_ROWS", 24)


def mark(neurons: Neurons) -> NDArray[np.bool_]:
    """Mark the parameters of the full model that belong to these neurons or to no FFN."""
    is_held_f = np.isin(np.arange(WIDTH), [neuron for part in neurons for neuron in part])
    is_held_n = np.ones(FULL.size, np.bool_)
    for name, tensor in FULL.split(is_held_n).items():
        if (dimension := matformer_prefix_dim(name)) is not None:
            tensor &= is_held_f if dimension else is_held_f[:, None]
    return is_held_n


def as_helper(update: Contribution, neurons: Neurons) -> Contribution:
    kept = mark(neurons)[update.signs.positions]
    signs = SignUpdate(update.signs.positions[kept], update.signs.down[kept])
    return replace(update, signs=signs, neurons=neurons)


def make_round(share: float = 0.2) -> list[Contribution]:
    """Return the updates of a full peer and two helpers."""
    full, *others = make_contributions([0, 0, 0], seed=0, share=share)
    return [full, *map(as_helper, others, BLOCKS)]


def train(model: Transformer, optimizer: SignMuon, index: int) -> SignUpdate:
    optimizer.begin_round(0, index, 0.05)
    for _ in range(optimizer.local_steps):
        model.zero_grad()
        accumulate_gradients(model, TOKENS)
        optimizer.step({name: p.grad for name, p in model.named_parameters() if p.grad is not None})
    return optimizer.make_update(index)


def test_blocks_keep_their_size_and_cover_the_suffix_evenly() -> None:
    counts_f = np.zeros(WIDTH)
    for window in range(3000):
        neurons = [n for part in draw_neurons(MODEL, QUARTER, b"seed", window) for n in part]
        assert neurons == sorted(set(neurons))
        assert len(neurons) == helper_width(MODEL, QUARTER) == WIDTH // 2
        counts_f[neurons] += 1
    assert (counts_f[: WIDTH // 4] == 3000).all()
    assert counts_f[WIDTH // 4 :] == pytest.approx(1000, rel=0.1)


def test_helper_trains_the_full_model_without_the_other_neurons() -> None:
    """Also in a new window, where its pending update was made on other neurons."""
    config, cpu = OptimizerConfig(local_steps=4, reset_interval_rounds=2), torch.device("cpu")
    full = initial_model(MODEL, 0)
    masters_n = torch.cat([full.get_parameter(name).detach().flatten() for name in FULL.shapes])
    model, optimizer = make_helper(config, full, QUARTER, b"seed", cpu)
    blocks = [draw_neurons(MODEL, QUARTER, b"seed", window) for window in range(2)]
    assert blocks[0] != blocks[1]

    signs = train(model, optimizer, 1)
    assert mark(blocks[0])[signs.positions].all()
    assert not mark(blocks[0][:1])[signs.positions].all()

    optimizer.begin_round(0, 2, 0.05)
    share = optimizer._compute_share(1) * optimizer._compute_step_size(0.05, 1)
    masters_n[signs.positions] += share * torch.from_numpy(signs.values)
    full.load_weights(FULL.split(masters_n * torch.from_numpy(mark(blocks[1]))))
    torch.testing.assert_close(model(TOKENS), full(TOKENS))


def test_signs_on_other_neurons_count_in_an_audits_distance() -> None:
    built = make_helper(
        OptimizerConfig(), initial_model(MODEL, 0), QUARTER, b"", torch.device("cpu")
    )
    train(*built, 0)
    others = np.flatnonzero(~mark(draw_neurons(MODEL, QUARTER, b"", 0)))
    none, some = (SignUpdate(others[:count], others[:count] < 0) for count in (0, 7))
    assert built[1].measure_distance(some) == pytest.approx(built[1].measure_distance(none) + 7)


def test_each_neuron_is_normalized_by_its_own_holders_at_every_tier() -> None:
    weights = (1, 2, 4)
    updates = [replace(u, weight=weight) for u, weight in zip(make_round(), weights, strict=True)]
    sums_n, held_n = np.zeros((2, FULL.size))
    for update in updates:
        sums_n[update.signs.positions] += update.weight * update.signs.values
        held_n += update.weight * mark(update.list_neurons(WIDTH))
    expected = FULL.split(UNIT * compute_gain(weights) * sums_n / np.sqrt(held_n * sum(weights)))
    moved_n = apply(updates).numpy()
    for name, moved in FULL.split(moved_n).items():
        if ".mlp." in name or ".self_attn." in name:
            np.testing.assert_allclose(moved, expected[name], rtol=1e-6)
    for tier in (1, 2):
        _, is_held = map_positions(np.arange(FULL.size), FULL, make_layout(tier))
        assert apply(updates, tier).numpy().tobytes() == moved_n[is_held].tobytes()


def test_signs_beyond_a_helpers_neurons_are_ignored() -> None:
    honest, whole = make_round(), make_contributions([0, 0, 0], seed=0)
    cheating = [honest[0], replace(whole[1], neurons=BLOCKS[0]), honest[2]]
    assert torch.equal(apply(cheating), apply(honest))
    assert torch.equal(apply(cheating[:2]), apply(honest[:2]))


def test_density_is_compared_on_shared_neurons() -> None:
    tokens = slice(0, FULL.parts["model.embed_tokens.weight"].stop)  # as sparse as in a large model
    updates = [drop(update, tokens) for update in make_round(share=0.9)]
    assert included_by(updates) == (True, True, True)
    assert not included_by([replace(update, neurons=()) for update in updates])[0]
    assert included_by([*updates[:2], flood(updates[2])]) == (True, True, False)


def test_untrusted_helper_is_left_out_where_few_trusted_peers_share_its_block() -> None:
    *trusted, guest = (as_helper(u, BLOCKS[0]) for u in make_contributions([0] * 4, seed=0))
    guest = replace(guest, is_trusted=False)
    assert all(included_by([*trusted, guest]))
    assert not included_by([*trusted, replace(guest, neurons=BLOCKS[1])])[-1]


@pytest.mark.slow
@pytest.mark.parametrize("has_helpers", [True, False])
def test_sharded_sums_keep_the_full_peer_and_the_scale_of_each_band(has_helpers: bool) -> None:
    """Some stripes have no neuron of the smaller peers, who must not object there."""
    updates = make_round(0.9) if has_helpers else make_contributions([0, 2, 2], seed=0, share=0.9)
    aggregator, moved_n = SignAggregator(MODEL, Tier(0)), np.zeros(FULL.size, np.float32)
    for shard in aggregator.list_shards(2):
        sums = list(aggregator.reduce(updates, shard))
        assert all(all(stripe_sum.included) for stripe_sum in sums)
        aggregator.apply_sums(moved_n, sums, UNIT)
    exact_n = apply(updates).numpy()
    holders_n = sum(mark(update.list_neurons(WIDTH)).astype(int) for update in updates)
    for count in np.unique(holders_n):
        exact, moved = exact_n[holders_n == count], moved_n[holders_n == count]
        assert math.isclose(exact @ moved, exact @ exact, rel_tol=0.1)
