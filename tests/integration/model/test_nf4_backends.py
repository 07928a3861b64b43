"""bitsandbytes as the NF4 backend: the same bits as the reference, or it is not used."""

from collections.abc import Iterator
from typing import Any

import pytest
import torch
from torch import Tensor

from psyche_p2p.model.nn import quantized
from psyche_p2p.model.nn.quantized import (
    Matrix,
    QuantizedLinear,
    choose_nf4_backend,
    dequantize_nf4,
    dequantize_rows,
    quantize,
)
from psyche_p2p.model.spec.lora import BasePrecision

CPU = torch.device("cpu")


@pytest.fixture(autouse=True)
def _fresh_choice() -> Iterator[None]:
    choose_nf4_backend.cache_clear()
    yield
    choose_nf4_backend.cache_clear()


def forward_and_backward(matrix: Matrix, x: Tensor) -> list[Tensor]:
    out = QuantizedLinear(matrix)(x)
    weight = dequantize_rows(matrix, range(matrix.shape[0]), x)
    return [weight, out, *torch.autograd.grad(out.square().sum(), x)]


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
@pytest.mark.parametrize("shape", [(1, 5), (51, 71), (256, 512)])
def test_both_backends_give_the_same_weights_outputs_and_gradients(
    monkeypatch: pytest.MonkeyPatch, dtype: torch.dtype, shape: tuple[int, int]
) -> None:
    generator = torch.Generator().manual_seed(0)
    weight = torch.randn(shape, generator=generator) * torch.logspace(-8, 2, shape[0])[:, None]
    weight[1:3] = 0
    matrix = quantize(weight, BasePrecision.NF4)
    x = torch.randn(3, shape[1], generator=generator).to(dtype).requires_grad_()
    assert choose_nf4_backend(CPU, dtype) is not dequantize_nf4
    accelerated = forward_and_backward(matrix, x)
    monkeypatch.setattr(quantized, "find_spec", lambda _: None)
    choose_nf4_backend.cache_clear()
    assert choose_nf4_backend(CPU, dtype) is dequantize_nf4
    torch.testing.assert_close(accelerated, forward_and_backward(matrix, x), rtol=0, atol=0)


def round_twice(codes: Tensor, scales: Tensor, dtype: torch.dtype) -> Tensor:
    return dequantize_nf4(codes, torch.ones_like(scales), dtype) * scales.to(dtype)


def download_kernel(*arguments: Any) -> Tensor:
    """Stand in for an import that needs the hub: it works only if the hub is reachable."""
    from huggingface_hub import constants

    if constants.is_offline_mode():
        raise OSError("offline")
    return dequantize_nf4(*arguments)


@pytest.mark.parametrize("backend", [round_twice, download_kernel])
def test_backend_that_rounds_differently_or_needs_the_hub_is_not_used(
    monkeypatch: pytest.MonkeyPatch, backend: Any
) -> None:
    monkeypatch.setattr("huggingface_hub.constants.HF_HUB_OFFLINE", False)
    monkeypatch.setattr(quantized, "_dequantize_with_bitsandbytes", backend)
    assert choose_nf4_backend(CPU, torch.bfloat16) is dequantize_nf4
