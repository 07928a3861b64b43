"""Emulated bf16 arithmetic against torch's own bf16 kernels."""

from collections.abc import Callable, Iterator
from typing import Any
from unittest.mock import patch

import pytest
import torch
from torch import Tensor

from psyche_p2p.model.nn import precision as precisions
from psyche_p2p.model.nn.precision import Precision
from psyche_p2p.model.nn.transformer import initial_model
from psyche_p2p.optim.muon import muon_step_
from tests.support.model.configs import tiny_config
from tests.support.model.gradients import accumulate_text

TOKENS = torch.randint(0, 61, (4, 25), generator=torch.Generator().manual_seed(0))


def compute_gradient(precision: Precision) -> Tensor:
    model = initial_model(tiny_config(), 0)
    accumulate_text(model, TOKENS, precision=precision)
    return torch.cat(
        [parameter.grad.flatten() for parameter in model.parameters() if parameter.grad is not None]
    )


def compute_steps(precision: Precision) -> Tensor:
    matrices = torch.randn(3, 16, 24, generator=torch.Generator().manual_seed(0))
    named = {f"model.layers.{index}.weight": matrix for index, matrix in enumerate(matrices)}
    muon_step_(named, torch.ones(1), precision.dtype)
    return matrices


def run_on_cpu(
    compute: Callable[[Precision], Tensor], *, has_bf16: bool
) -> tuple[Tensor, set[str]]:
    """Compute in bf16; return the result, and the operand types of the matmul kernels that ran."""
    with (
        patch.object(precisions, "is_bfloat16_fast", lambda _: has_bf16),
        torch.profiler.profile(record_shapes=True) as profiler,
    ):
        result = compute(Precision.BFLOAT16)
    matmuls = [event for event in profiler.events() if event.name.endswith("mm")]
    kernels = [event for event in matmuls if not any(sub in matmuls for sub in descend(event))]
    return result, {event.input_dtypes[0] for event in kernels}


def descend(event: Any) -> Iterator[Any]:
    for child in event.cpu_children:
        yield child
        yield from descend(child)


@pytest.mark.parametrize("compute", [compute_gradient, compute_steps])
def test_cpu_without_bf16_multiplies_in_float32_with_the_error_of_bf16(
    compute: Callable[[Precision], Tensor],
) -> None:
    exact = compute(Precision.FLOAT32)
    native, native_types = run_on_cpu(compute, has_bf16=True)
    emulated, emulated_types = run_on_cpu(compute, has_bf16=False)
    assert "c10::BFloat16" in native_types
    assert emulated_types == {"float"}
    native_error = (native - exact).norm()
    assert native_error / 1.5 < (emulated - exact).norm() < 1.5 * native_error
