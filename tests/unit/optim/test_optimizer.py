"""SignMuon: error feedback, state resets, look-ahead weights and Muon steps."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

import numpy as np
import pytest
import torch
from torch import Tensor

from psyche_p2p.codec import SignUpdate
from psyche_p2p.config import OptimizerConfig
from psyche_p2p.errors import ModelError
from psyche_p2p.ids import Tier
from psyche_p2p.model.nn.transformer import initial_model
from psyche_p2p.optim import muon
from psyche_p2p.optim.aggregation import Contribution
from psyche_p2p.optim.muon import choose_dtype, muon_step_, orthogonalize
from psyche_p2p.optim.optimizer import SignMuon
from tests.support.model.configs import tiny_config

MODEL = tiny_config()
RATE = 0.01


def make(**changes: Any) -> tuple[SignMuon, dict[str, Tensor]]:
    """An optimizer and the parameters that its model reads."""
    parameters: dict[str, Tensor] = dict(initial_model(MODEL, 1, Tier(0)).named_parameters())
    return SignMuon(OptimizerConfig(**changes), MODEL, parameters), parameters


def make_gradients(parameters: dict[str, Tensor], seed: int, scale: float = 1.0) -> dict[str, Any]:
    generator = torch.Generator().manual_seed(seed)
    return {
        name: scale * torch.randn(value.shape, generator=generator)
        for name, value in parameters.items()
    }


def join(tensors: dict[str, Tensor]) -> Tensor:
    return torch.cat([tensors[name].detach().reshape(-1) for name in sorted(tensors)]).clone()


def train(
    optimizer: SignMuon, parameters: dict[str, Tensor], index: int, epoch: int = 0, seed: int = 0
) -> SignUpdate:
    optimizer.begin_round(epoch, index, RATE)
    for step in range(optimizer.local_steps):
        optimizer.step(make_gradients(parameters, 1000 * seed + 10 * index + step))
    return optimizer.make_update(index)


def test_training_never_changes_the_masters_by_a_bit() -> None:
    optimizer, parameters = make()
    masters = join(optimizer.masters)
    signs = [train(optimizer, parameters, index) for index in range(5)]
    assert torch.equal(join(optimizer.masters), masters)
    assert not torch.equal(join(parameters), masters)
    optimizer.apply(4, [Contribution(Tier(0), signs[4])], RATE)
    assert not torch.equal(join(optimizer.masters), masters)


def test_residual_keeps_what_is_not_published() -> None:
    """Published signs times the step size, plus the residual, equal the sum of all steps."""
    optimizer, parameters = make(sign_step_scale=3.0)
    steps, published = (torch.zeros_like(optimizer._residual) for _ in range(2))
    for index in range(6):
        before = optimizer._residual.clone()
        signs = train(optimizer, parameters, index)
        moved = torch.zeros_like(published)
        values = torch.from_numpy(np.where(signs.down, np.float32(-1), np.float32(1)))
        moved[torch.from_numpy(signs.positions)] = values * (3 * RATE)
        steps += optimizer._residual + moved - before
        published += moved
        size = (optimizer._residual + moved).abs()
        assert torch.equal(moved != 0, size > 1.5 * RATE)
    assert len(signs) > 100
    assert torch.allclose(steps, published + optimizer._residual, atol=1e-6)


@pytest.mark.parametrize("then", [(0, 16), (1, 15)], ids=["window", "epoch"])
def test_state_is_reset_at_the_same_round_on_all_peers(then: tuple[int, int]) -> None:
    """After a reset, a veteran and a new peer produce the same updates."""
    old, old_parameters = make()
    new, new_parameters = make()
    for index in range(8, 15):
        train(old, old_parameters, index)
    old.forget_before(15)
    epoch, index = then
    for later in range(index, index + 3):
        left = train(old, old_parameters, later, epoch, seed=1)
        right = train(new, new_parameters, later, epoch, seed=1)
        np.testing.assert_array_equal(left.positions, right.positions)
        np.testing.assert_array_equal(left.down, right.down)


@pytest.mark.parametrize(("local_steps", "share", "step_size"), [(1, 1, 2), (4, 0.7, 2.8)])
def test_lookahead_weights_include_the_pending_update_and_the_residual(
    local_steps: int, share: float, step_size: float
) -> None:
    optimizer, parameters = make(local_steps=local_steps)
    for index in range(6):
        signs = train(optimizer, parameters, index)
        optimizer.forget_before(index)  # all but this round's are applied
    optimizer.begin_round(0, 6, RATE)
    expected = join(optimizer.masters) + share * optimizer._residual
    moves = torch.from_numpy(signs.values).float() * (step_size * RATE)
    expected[torch.from_numpy(signs.positions)] += share * moves
    assert len(signs) > 0
    assert torch.allclose(join(parameters), expected, atol=1e-7)
    optimizer.apply(5, [], RATE)
    optimizer.begin_round(0, 6, RATE)
    assert torch.allclose(join(parameters), join(optimizer.masters) + share * optimizer._residual)


def test_outer_momentum_publishes_a_share_of_the_residual_and_the_rest_later() -> None:
    """With four local steps the momentum is 0.3: signs are 0.7 of the residual, rounded."""
    optimizer, _ = make(local_steps=2)
    optimizer.begin_round(0, 0, RATE, stretch=2)
    step_size = 2.8 * RATE
    optimizer._residual[:4] = torch.tensor([0.49, 0.51, -0.51, 1.3]) * step_size / 0.7
    assert optimizer.make_update(0).positions.tolist() == [1, 2, 3]
    optimizer.begin_round(0, 1, RATE, stretch=2)
    assert optimizer.make_update(1).positions.tolist() == [3]


def test_peer_with_few_samples_takes_one_step_for_each() -> None:
    optimizer, _ = make(local_steps=4)
    for samples, steps in ((3, 3), (8, 8), (100, 8)):
        optimizer.begin_round(0, 0, RATE, stretch=2, samples=samples)
        assert optimizer.local_steps == steps


def test_local_steps_move_the_working_copy_and_scale_the_step_size() -> None:
    optimizer, parameters = make(local_steps=4)
    optimizer.begin_round(0, 0, RATE)
    points = []
    for step in range(3):
        points.append(join(parameters))
        optimizer.step(make_gradients(parameters, step))
    assert not torch.equal(points[0], points[1])
    assert not torch.equal(points[1], points[2])
    single = SignUpdate(np.array([3]), np.array([False]))
    before = float(optimizer._masters[3])
    optimizer.apply(0, [Contribution(Tier(0), single)], RATE)
    assert float(optimizer._masters[3]) - before == pytest.approx(0.7 * 2 * 4**0.5 * RATE, rel=1e-3)


def test_round_without_updates_changes_no_weight() -> None:
    optimizer, _ = make(weight_decay=0.5)
    before = join(optimizer.masters)
    optimizer.apply(0, [], RATE)
    assert torch.equal(join(optimizer.masters), before)


@pytest.mark.parametrize("value", [float("nan"), float("inf")])
def test_non_finite_gradient_never_reaches_the_optimizer_state(value: float) -> None:
    optimizer, parameters = make()
    train(optimizer, parameters, 0)
    gradients = make_gradients(parameters, 1)
    gradients["lm_head.weight"][3, 3] = value
    before = optimizer._momentum.clone(), optimizer._residual.clone()
    with pytest.raises(ModelError, match="norm is"):
        optimizer.step(gradients)
    assert torch.equal(optimizer._momentum, before[0])
    assert torch.equal(optimizer._residual, before[1])


def test_zero_gradient_gives_an_empty_update() -> None:
    optimizer, parameters = make()
    for index in range(12):
        optimizer.begin_round(0, index, RATE)
        gradients = {name: torch.zeros_like(value) for name, value in parameters.items()}
        gradients["lm_head.weight"][0, :5] = 1.0
        optimizer.step(gradients)
        signs = optimizer.make_update(index)
    begin = optimizer._aggregator.layout.parts["lm_head.weight"].start
    assert signs.positions.tolist() == [begin + column for column in range(5)]


def test_gradients_are_clipped_by_their_global_norm() -> None:
    small, parameters = make()
    large, _ = make()
    for optimizer, scale in ((small, 1.0), (large, 1000.0)):
        optimizer.begin_round(0, 0, RATE)
        optimizer.step(make_gradients(parameters, 1, scale))
    assert torch.allclose(small._momentum, large._momentum, atol=1e-6)
    new_share = 1 - OptimizerConfig().momentum
    assert float(large._momentum.norm()) == pytest.approx(new_share, rel=1e-3)


def test_steps_are_even_in_size() -> None:
    _, parameters = make()
    steps = make_gradients(parameters, 1)
    muon_step_(steps)
    for name, step in steps.items():
        size = float(step.square().mean().sqrt())
        in_matrix = 0.2 if ".layers." in name else 0.6
        assert size == pytest.approx(in_matrix if step.ndim > 1 else 0.8, rel=0.2)


def test_matrices_that_do_not_fit_at_once_take_the_same_steps(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    _, parameters = make()
    together, apart = make_gradients(parameters, 1), make_gradients(parameters, 1)
    muon_step_(together)
    monkeypatch.setattr(muon, "_IN_CACHE", 1)
    muon_step_(apart)
    for name, step in together.items():
        torch.testing.assert_close(apart[name], step)


@pytest.mark.parametrize("words", [256, 32_000])
def test_rare_tokens_learn_at_any_vocabulary_size(words: int) -> None:
    """Their gradients are far below those of the most frequent ones, and more so among many."""
    frequencies = 1 / torch.arange(1, words + 1)
    sizes_r1 = (frequencies / frequencies.sum()).sqrt().unsqueeze(1)
    rows_rc = sizes_r1 * torch.randn(words, 16, generator=torch.Generator().manual_seed(0))
    muon_step_({"lm_head.weight": rows_rc})
    steps_r = rows_rc.square().mean(1).sqrt()
    assert float(steps_r[words // 2 :].mean()) > 0.35
    assert float(steps_r[:4].mean()) < 0.85


def test_token_with_a_tiny_gradient_hardly_moves() -> None:
    rows_rc = torch.randn(100, 16, generator=torch.Generator().manual_seed(0))
    rows_rc[7] *= 0.01
    muon_step_({"lm_head.weight": rows_rc})
    steps_r = rows_rc.square().mean(1).sqrt()
    assert float(steps_r[7]) < 0.05 < 0.4 < float(steps_r[8])


@pytest.mark.parametrize(
    ("is_fast", "size", "dtype"),
    [(True, 1000, torch.float32), (True, 10**7, torch.bfloat16), (False, 10**7, torch.float32)],
)
def test_small_models_take_the_same_steps_on_every_device(
    monkeypatch: pytest.MonkeyPatch, is_fast: bool, size: int, dtype: torch.dtype
) -> None:
    """Otherwise an audit on another device would fail."""
    monkeypatch.setattr(muon, "is_bfloat16_fast", lambda _device: is_fast)
    assert choose_dtype([torch.empty(size, device="meta")]) is dtype


@pytest.mark.slow
@pytest.mark.parametrize("widening", [1, 1.5, 4])
@pytest.mark.parametrize(("rows", "least", "error"), [(16, 0.02, 0.53), (272, 0.01, 0.29)])
def test_matrices_become_nearly_orthogonal(
    widening: float, rows: int, least: float, error: float
) -> None:
    shape = (3, rows, int(widening * rows))
    matrices = torch.randn(shape, generator=torch.Generator().manual_seed(0))
    left, before, right = torch.linalg.svd(matrices.double(), full_matrices=False)
    sizes = before = before / before.norm(8, dim=1, keepdim=True)
    for a, b, c in muon._POLYNOMIALS if rows > 256 else muon._NARROW_POLYNOMIALS:
        sizes = a * sizes + b * sizes**3 + c * sizes**5
    expected = left @ torch.diag_embed(sizes) @ right
    for stored in (matrices.mT.contiguous().mT, matrices):
        torch.testing.assert_close(orthogonalize(stored).double(), expected, atol=1e-4, rtol=0)
    assert float((sizes[before >= least] - 1).abs().max()) < error


def test_neuron_with_a_small_gradient_learns_and_a_dead_one_does_not() -> None:
    units_rc = torch.randn(256, 32, generator=torch.Generator().manual_seed(0))
    units_rc[3] *= 0.2
    units_rc[4] *= 1e-6
    muon_step_({"model.layers.0.mlp.up_proj.weight": units_rc})
    steps_r = units_rc.norm(dim=1) / units_rc.norm(dim=1).median()
    assert float(steps_r[4]) < 1e-4 < 0.5 < float(steps_r[3])


@pytest.mark.parametrize(("index", "gain"), [(11, 1.0), (12, 1.25), (15, 2.0), (16, 1.0)])
def test_last_steps_before_a_reset_are_longer(index: int, gain: float) -> None:
    steps = []
    for round_index in (0, index):
        optimizer, parameters = make()
        optimizer.begin_round(0, round_index, RATE)
        optimizer.step(make_gradients(parameters, 1))
        steps.append(optimizer._residual)
    torch.testing.assert_close(steps[1], gain * steps[0])


def test_small_residual_still_gives_one_sign() -> None:
    optimizer, parameters = make(sign_step_scale=1000.0)
    optimizer.begin_round(0, 0, RATE)
    optimizer.step(make_gradients(parameters, 1))
    assert optimizer.choose_signs().positions.tolist() == [int(optimizer._residual.abs().argmax())]


@pytest.fixture(autouse=True)
def _one_thread() -> Iterator[None]:
    threads = torch.get_num_threads()
    torch.set_num_threads(1)
    yield
    torch.set_num_threads(threads)
