"""The working copy's savings: memory for large matrices, and kernel launches for small tensors."""

from collections.abc import Mapping
from typing import Any

import pytest
import torch
from torch import Tensor
from torch.utils._python_dispatch import TorchDispatchMode

from psyche_p2p.model.spec import memory
from psyche_p2p.optim.muon import muon_step_
from psyche_p2p.optim.optimizer import Tensors
from psyche_p2p.optim.working import MOMENTUM, WorkingCopy

COUNTS_V = torch.ones(1)
MATRIX = "model.layers.0.mlp.up_proj.weight"
EXPERT = "model.layers.0.mlp.experts.0.up_proj.weight"
NORM = "model.norm.weight"
SHAPES = {MATRIX: (48, 16), EXPERT: (48, 16), NORM: (16,)}
GAINS = (1.0, 1.0, 1.5, 2.0)


def draw(seed: int, shapes: Mapping[str, tuple[int, ...]] = SHAPES) -> dict[str, Tensor]:
    generator = torch.Generator().manual_seed(seed)
    return {name: 0.02 * torch.randn(shape, generator=generator) for name, shape in shapes.items()}


def take_round(rate: float, dtype: torch.dtype = torch.float32) -> Tensors:
    """Sum some steps from weights of the usual sizes. The expert gets no token."""
    working = WorkingCopy(draw(9), 1.0)
    working.dtype = dtype
    working.load(draw(0) | {NORM: torch.ones(16)})
    for seed, gain in enumerate(GAINS, 1):
        working.descend(draw(seed) | {EXPERT: torch.zeros(48, 16)}, COUNTS_V, rate, gain)
    return working.sum_steps(rate)


@pytest.mark.parametrize("rate", [1e-2, 1e-5, 1e-6, 1e-9, 0.0])
@pytest.mark.parametrize(("dtype", "error"), [(torch.float32, 0.005), (torch.bfloat16, 0.05)])
def test_large_matrix_has_the_update_of_a_buffer_at_any_learning_rate(
    monkeypatch: pytest.MonkeyPatch, rate: float, dtype: torch.dtype, error: float
) -> None:
    buffered = take_round(rate, dtype)
    monkeypatch.setattr(memory, "_SMALL_TENSOR", 0)
    derived = take_round(rate, dtype)
    assert 0 < (derived[MATRIX] - buffered[MATRIX]).norm() / buffered[MATRIX].norm() < error
    assert torch.equal(derived[NORM], buffered[NORM])
    assert not derived[EXPERT].any()


def test_tensors_that_step_together_get_the_weights_of_separate_steps() -> None:
    together = draw(0)
    apart = draw(0)
    momenta = {name: torch.zeros(shape) for name, shape in SHAPES.items()}
    working = WorkingCopy(together, 1.0)
    for seed, gain in enumerate(GAINS, 1):
        working.descend_scaled(draw(seed), 0.7, COUNTS_V, 0.01, gain)
        steps = draw(seed)
        for name, step in steps.items():
            momenta[name].lerp_(step.mul_(0.7), 1 - MOMENTUM)
            step.lerp_(momenta[name], MOMENTUM)
        muon_step_(steps, COUNTS_V)
        for name, step in steps.items():
            apart[name].sub_(step * gain, alpha=0.01)
    torch.testing.assert_close(together, apart, rtol=0, atol=0)


class OperationCounter(TorchDispatchMode):  # type: ignore[no-untyped-call]
    """Counts the torch operations that would launch a kernel."""

    count = 0

    def __torch_dispatch__(self, func: Any, _: Any, args: Any = (), kwargs: Any = None) -> Any:
        if not func.is_view:
            self.count += 1
        return func(*args, **(kwargs or {}))


@pytest.mark.slow
def test_step_on_adapters_takes_no_more_operations_with_more_layers(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    def count_operations(layers: int) -> int:
        shapes = {}
        for layer in range(layers):
            shapes[f"model.layers.{layer}.mlp.up_proj.lora_A.weight"] = (4, 32)
            shapes[f"model.layers.{layer}.mlp.up_proj.lora_B.weight"] = (64, 4)
        working = WorkingCopy(draw(0, shapes), 1.0)
        working.descend(draw(1, shapes), COUNTS_V, 0.01)  # the first step allocates
        gradients = draw(2, shapes)
        counter = OperationCounter()  # type: ignore[no-untyped-call]
        with counter:
            working.descend(gradients, COUNTS_V, 0.01)
        return counter.count

    monkeypatch.setattr(memory, "_SMALL_TENSOR", 0)  # adapters of any size step together
    assert count_operations(2) == count_operations(112) < 100
