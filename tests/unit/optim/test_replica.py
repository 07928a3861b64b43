"""The replicated step equals torch's optimizers, and the roots cover all of its state."""

from collections.abc import Iterator
from typing import Any

import numpy as np
import pytest
import torch

from psyche_p2p.codec import Stripe
from psyche_p2p.common.ids import Tier
from psyche_p2p.config import OptimizerConfig
from psyche_p2p.model.spec.param_root import param_root
from psyche_p2p.model.spec.tiers import UNIVERSAL
from psyche_p2p.optim.aggregation import list_stripes
from psyche_p2p.optim.muloco import compute_outer_rate
from psyche_p2p.optim.optimizer import Step, Vector, split_samples
from psyche_p2p.optim.replica import STATE_PREFIX, Replica, compute_optimizer_roots
from tests.support.optim.rounds import (
    MODEL,
    SEQUENCE_LENGTH,
    Way,
    draw_values,
    make_replica,
    take_steps,
)

ADAMW = OptimizerConfig(name="adamw", weight_decay=0.1, adam_beta2=0.95)
BOTH = pytest.mark.parametrize("name", ["adamw", "muloco"])


def draw_means(seed: int, scale: float = 1, shards: int = 1) -> Iterator[tuple[Stripe, Vector]]:
    values_n = np.concatenate([v.ravel() for _, v in sorted(draw_values(seed).items())])
    for stripe in list_stripes(MODEL, shards):
        yield stripe, values_n[stripe.parts[0]] * np.float32(scale)


def follow_torch(replica: Replica, optimizer: Any, step: Step, scale: float = 1) -> None:
    """Take the same steps in both; `scale` converts a mean to torch's gradient."""
    weights = [p for group in optimizer.param_groups for p in group["params"]]
    names = [name for group in optimizer.param_groups for name in group["param_names"]]
    for seed in range(1, 30):
        replica.step(draw_means(seed), step)
        for name, weight in zip(names, weights, strict=True):
            weight.grad = torch.from_numpy(draw_values(seed)[name]) * scale
        optimizer.step()
    for name, weight in zip(names, weights, strict=True):
        np.testing.assert_allclose(replica.weights[name], weight, atol=1e-6)


@pytest.mark.slow
def test_adamw_is_torchs_without_decay_of_norms() -> None:
    named = [(name, torch.from_numpy(values)) for name, values in draw_values(0).items()]
    groups = [
        {"params": [pair for pair in named if pair[1].ndim > 1], "weight_decay": 0.1},
        {"params": [pair for pair in named if pair[1].ndim < 2], "weight_decay": 0.0},
    ]
    follow_torch(make_replica(ADAMW), torch.optim.AdamW(groups, 0.01, (0.9, 0.95)), Step(0.01))


def test_muloco_takes_a_nesterov_step() -> None:
    named = [(name, torch.from_numpy(values)) for name, values in draw_values(0).items()]
    step = Step(0.03, 8, (4, 4, 4), momentum_permille=850)
    rate = compute_outer_rate(step.batches)
    groups = [
        {"params": [pair for pair in named if pair[1].ndim > 1]},
        {"params": [pair for pair in named if pair[1].ndim == 1], "lr": rate * 0.15 / 0.4},
    ]
    sgd = torch.optim.SGD(groups, rate, 0.85, nesterov=True)
    follow_torch(make_replica(OptimizerConfig()), sgd, step, step.learning_rate)


def measure_decay(config: OptimizerConfig, step: Step) -> float:
    """Return the fraction by which a round without any update shrinks a matrix."""
    replica = make_replica(config)
    replica.weights["lm_head.weight"].fill(1)
    replica.step(draw_means(1, scale=0), step)
    return 1 - float(replica.weights["lm_head.weight"][0, 0])


@BOTH
@pytest.mark.parametrize("local_steps", [1, 32])
def test_decay_by_tokens_follows_the_samples_and_not_the_steps(name: Any, local_steps: int) -> None:
    config = OptimizerConfig(name=name, weight_decay=0.5, weight_decay_tokens=4 * SEQUENCE_LENGTH)
    assert measure_decay(config, Step(1 / 64, local_steps, (7, 3))) == 0.5 / 64 * 10 / 4


def test_scaled_step_scales_a_decay_by_steps_but_not_one_by_tokens() -> None:
    step = Step(1 / 64, 8, (2,), step_permille=250)
    by_steps = OptimizerConfig(weight_decay=0.5)
    assert measure_decay(by_steps, step) == 0.5 / 64 * 8 / 4
    by_tokens = OptimizerConfig(weight_decay=0.5, weight_decay_tokens=SEQUENCE_LENGTH)
    assert measure_decay(by_tokens, step) == 0.5 / 64 * 2


def test_scaled_step_is_a_step_at_a_lower_rate() -> None:
    scaled = make_replica(OptimizerConfig())
    scaled.step(draw_means(1), Step(0.04, step_permille=250))
    slower = make_replica(OptimizerConfig())
    slower.step(draw_means(1), Step(0.01))
    assert scaled.compute_roots() == slower.compute_roots()


@pytest.mark.parametrize(
    ("batches", "peers"), [((7,), 1), ((3, 3), 2), ((4, 1, 1, 1, 1), 3.2), ((1,) * 40, 8)]
)
def test_outer_rate_grows_with_the_effective_peers(batches: tuple[int, ...], peers: float) -> None:
    assert compute_outer_rate(batches) == pytest.approx(peers ** (1 / 3) / 2, abs=1 / 128)


def test_look_ahead_is_the_next_step_and_changes_nothing() -> None:
    replica = make_replica(ADAMW)
    replica.step(draw_means(1), Step(0.01))
    before = replica.compute_roots()
    ahead = replica.look_ahead(draw_means(2), Step(0.02))
    assert replica.compute_roots() == before
    replica.step(draw_means(2), Step(0.02))
    for name, weight in replica.weights.items():
        assert ahead[name].dtype == np.float32
        np.testing.assert_allclose(ahead[name], weight, rtol=1e-6, atol=1e-7)


def test_void_shard_keeps_its_weights_and_moments() -> None:
    replica = make_replica(ADAMW)
    replica.step(draw_means(1), Step(0.01))
    before = {name: array.copy() for name, array in replica.to_arrays(UNIVERSAL).items()}
    (void, _), *others = draw_means(2, shards=2)
    replica.step(others, Step(0.01))
    after, moment = replica.to_arrays(UNIVERSAL), f"{STATE_PREFIX}exp_avg"
    np.testing.assert_equal(void.take_strips(after), void.take_strips(before))
    is_kept_n = after[moment] == before[moment]
    assert is_kept_n[void.parts[0]].all()
    assert not is_kept_n.all()


@pytest.mark.slow
@BOTH
def test_idle_state_never_becomes_subnormal(name: Any) -> None:
    replica = make_replica(
        OptimizerConfig(name=name, weight_decay=0.9, adam_beta1=0.5, adam_beta2=0.5)
    )
    for index in range(190):
        replica.step(draw_means(1, scale=index == 0), Step(0.5))
        sizes_n = np.abs(np.concatenate([a.ravel() for a in replica.to_arrays(UNIVERSAL).values()]))
        assert not ((sizes_n > 0) & (sizes_n < np.finfo(np.float32).tiny)).any()


def test_root_before_the_first_step_is_that_of_the_weights() -> None:
    assert make_replica(ADAMW).compute_roots()[0][-1] == param_root(MODEL, draw_values(0))


@pytest.mark.parametrize("steps", [0, 1])
@pytest.mark.parametrize("part", ["exp_avg", "exp_avg_sq", "step"])
def test_root_covers_each_part_of_the_optimizers_state(part: str, steps: int) -> None:
    replica = make_replica(ADAMW)
    for _ in range(steps):
        replica.step(draw_means(1), Step(0.01))
    before, arrays = replica.compute_roots()[0], replica.to_arrays(UNIVERSAL)
    arrays[STATE_PREFIX + part].view(np.uint32)[-1] ^= 2
    replica.load(arrays, UNIVERSAL, steps)
    assert not set(replica.compute_roots()[0]) & set(before)


def test_initial_state_needs_no_moments_and_cannot_hide_a_step_count() -> None:
    fresh = make_replica(ADAMW)
    arrays = fresh.to_arrays(UNIVERSAL, with_moments=False)
    assert f"{STATE_PREFIX}exp_avg" not in arrays
    rewound = make_replica(ADAMW)
    rewound.step(draw_means(1), Step(0.01))
    rewound.load(arrays, UNIVERSAL, 0)
    assert rewound.compute_roots() == fresh.compute_roots()
    arrays[f"{STATE_PREFIX}step"][0] = 1
    assert compute_optimizer_roots(fresh._model, UNIVERSAL, arrays)


def test_smaller_tier_loads_a_full_state_or_its_slice() -> None:
    full = make_replica(ADAMW)
    full.step(draw_means(1), Step(0.01))
    for sent in (UNIVERSAL, Tier(1)):
        small = make_replica(ADAMW, tier=1)
        small.load(full.to_arrays(sent), sent, 1)
        assert small.compute_roots()[0] == full.compute_roots()[0][:2]


@pytest.mark.slow
@BOTH
@pytest.mark.parametrize("shards", [1, 2])
def test_one_root_at_a_smaller_tier_and_after_a_restart(name: Any, shards: int) -> None:
    small = take_steps(Way(name, 6, shards, tier=1, restart_at=3))
    assert small["roots"] == take_steps(Way(name, 6, shards))["roots"][:2]


def test_every_local_step_has_a_sample() -> None:
    assert [part.stop for part in split_samples(7, 3)] == [2, 4, 7]
    assert split_samples(2, 8) == [slice(0, 1), slice(1, 2)]
