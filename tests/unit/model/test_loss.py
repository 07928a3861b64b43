"""The chunked loss against torch's own cross-entropy, values and gradients."""

import math
from typing import Any
from unittest import mock

import pytest
import torch
import torch.nn.functional as F
from torch.utils._python_dispatch import TorchDispatchMode

from psyche_p2p.model.nn import loss as loss_module
from psyche_p2p.model.nn.loss import IGNORED, linear_cross_entropy


def inputs(
    positions: int, dtype: torch.dtype = torch.float32
) -> tuple[torch.Tensor, torch.Tensor, torch.Tensor]:
    generator = torch.Generator().manual_seed(positions)
    hidden = torch.randn(positions, 12, generator=generator).to(dtype).requires_grad_()
    weight = torch.randn(37, 12, generator=generator).requires_grad_()
    return hidden, weight, torch.randint(37, (positions,), generator=generator)


@pytest.mark.parametrize(
    ("positions", "ignored"), [(1, 0), (7, 0), (7, 1), (8, 0), (9, 8), (30, 1)]
)
def test_value_and_gradients_are_those_of_cross_entropy(positions: int, ignored: int) -> None:
    hidden, weight, targets = inputs(positions)
    targets[:ignored] = IGNORED
    expected = F.cross_entropy(hidden @ weight.T, targets)
    expected_grads = torch.autograd.grad(expected * 3, (hidden, weight))
    with mock.patch.object(loss_module, "POSITIONS_AT_ONCE", 8):
        value = linear_cross_entropy(hidden, weight, targets)
    torch.testing.assert_close(value, expected)
    for grad, wanted in zip(
        torch.autograd.grad(value * 3, (hidden, weight)), expected_grads, strict=True
    ):
        torch.testing.assert_close(grad, wanted, rtol=1e-4, atol=1e-6)


def test_only_ignored_targets_give_zero_and_no_gradient() -> None:
    hidden, weight, targets = inputs(5)
    value = linear_cross_entropy(hidden, weight, torch.full_like(targets, IGNORED))
    value.backward()  # type: ignore[no-untyped-call]
    assert value.item() == 0.0
    assert hidden.grad is not None
    assert not bool(hidden.grad.any())


def test_ignored_positions_get_no_logits() -> None:
    hidden, weight, targets = inputs(9)
    targets[2:] = IGNORED
    with mock.patch.object(F, "linear", wraps=F.linear) as linear:
        linear_cross_entropy(hidden, weight, targets)
    assert [len(call.args[0]) for call in linear.call_args_list] == [2]


def test_evaluation_makes_no_gradients() -> None:
    hidden, weight, targets = inputs(5)
    no_gradients = mock.patch.object(
        loss_module, "_compute_losses_and_gradient", side_effect=AssertionError
    )
    with no_gradients, torch.no_grad():
        value = linear_cross_entropy(hidden, weight, targets)
    torch.testing.assert_close(value, F.cross_entropy(hidden @ weight.T, targets))


def test_under_autocast_products_are_bfloat16_and_gradients_float32() -> None:
    hidden, weight, targets = inputs(64)
    expected = F.cross_entropy(hidden @ weight.T, targets)
    with torch.autocast("cpu", dtype=torch.bfloat16):
        value = linear_cross_entropy(hidden, weight, targets)
    assert value.dtype == torch.float32
    assert value.item() == pytest.approx(expected.item(), rel=1e-2)
    assert value.item() != expected.item()
    for grad in torch.autograd.grad(value, (hidden, weight)):
        assert grad.dtype == torch.float32


def run_on_logits(logits: torch.Tensor, targets: torch.Tensor) -> tuple[float, torch.Tensor]:
    """Return the mean loss of these logits, and its gradient. They are the head, transposed."""
    weight = logits.T.float().requires_grad_()
    with torch.autocast("cpu", dtype=torch.bfloat16):
        value = linear_cross_entropy(torch.eye(len(logits)), weight, targets)
    (gradient,) = torch.autograd.grad(value, weight)
    return value.item(), gradient.T


@pytest.mark.parametrize("target_logit", [0, 12, 18, 24, 40])
def test_bfloat16_is_accurate_however_confident_the_model(target_logit: int) -> None:
    """From a logit of about 20 on, bf16 rounds the target's probability to 1."""
    generator = torch.Generator().manual_seed(0)
    targets = torch.randint(50_304, (4,), generator=generator)
    logits = 3 * torch.randn(4, 50_304, generator=generator)
    logits = logits.scatter(1, targets[:, None], target_logit).bfloat16()
    exact_logits = logits.double().requires_grad_()
    exact = F.cross_entropy(exact_logits, targets)
    (exact_gradient,) = torch.autograd.grad(exact, exact_logits)
    value, gradient = run_on_logits(logits, targets)
    assert value == pytest.approx(exact.item(), rel=5e-3, abs=0)
    assert (gradient - exact_gradient).norm() < 5e-3 * exact_gradient.norm()


def test_bfloat16_training_writes_only_the_logits_and_their_softmax() -> None:
    """On a GPU, each further tensor of this size costs several percent of a small model's step."""
    hidden, weight, targets = inputs(5)
    shape = (len(hidden), len(weight))
    made = []

    class Watch(TorchDispatchMode):  # type: ignore[no-untyped-call]
        def __torch_dispatch__(self, func: Any, _: Any, args: Any = (), kwargs: Any = None) -> Any:
            result = func(*args, **kwargs or {})
            is_new = not (func.is_view or func._schema.is_mutable)
            if is_new and getattr(result, "shape", None) == shape:
                made.append(result.dtype)
            return result

    hidden, weight = hidden.float(), weight.float()
    with torch.autocast("cpu", dtype=torch.bfloat16), Watch():  # type: ignore[no-untyped-call]
        linear_cross_entropy(hidden, weight, targets)
    assert made == [torch.bfloat16] * 2


def test_target_whose_probability_underflows_has_a_finite_loss_and_its_gradient() -> None:
    value, gradient = run_on_logits(torch.tensor([[0.0, -200.0]]), torch.tensor([1]))
    assert 80 < value <= 200
    assert gradient.tolist() == [[1.0, -1.0]]


@pytest.mark.parametrize("logit", [torch.inf, torch.nan])
def test_diverged_logits_give_no_finite_loss(logit: float) -> None:
    value, _ = run_on_logits(torch.tensor([[logit, 0.0]]), torch.tensor([1]))
    assert not math.isfinite(value)
