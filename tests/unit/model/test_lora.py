"""Quantized layers, and distributed fine-tuning (full and LoRA) against AdamW on one machine."""

import pytest
import torch
from torch import Tensor

from psyche_p2p.config import LoRAConfig
from psyche_p2p.model.nn import quantized
from psyche_p2p.model.nn.lora import adapted_model
from psyche_p2p.model.nn.quantized import QuantizedLinear, dequantize_rows, quantize
from psyche_p2p.model.nn.transformer import (
    initial_state,
)
from psyche_p2p.model.spec.lora import BaseForm, BasePrecision
from tests.support.model.configs import tiny_config


@pytest.mark.slow
@pytest.mark.parametrize(
    ("precision", "error"),
    [("float32", 0), ("bfloat16", 0.002), ("int8", 0.01), ("nf4", 0.1)],
)
def test_quantized_linear_has_small_error_and_exact_input_gradient(
    precision: str, error: float
) -> None:
    generator = torch.Generator().manual_seed(0)
    weight = torch.randn(50, 70, generator=generator)
    matrix = quantize(weight, BasePrecision(precision))
    dequantized = dequantize_rows(matrix, range(50), weight)
    assert (dequantized - weight).square().mean().sqrt() <= error
    x = torch.randn(3, 70, generator=generator, requires_grad=True)
    QuantizedLinear(matrix)(x).square().sum().backward()
    torch.testing.assert_close(x.grad, 2 * x @ dequantized.T @ dequantized)


@pytest.mark.parametrize("precision", BasePrecision)
@pytest.mark.slow
def test_product_in_slices_is_that_of_the_whole_matrix(
    precision: BasePrecision, monkeypatch: pytest.MonkeyPatch
) -> None:
    generator = torch.Generator().manual_seed(0)
    weight = torch.randn(150, 70, generator=generator)  # no row begins a group of NF4
    matrix = quantize(weight, precision)
    whole = dequantize_rows(matrix, range(150), weight)
    monkeypatch.setattr(quantized, "WEIGHTS_AT_ONCE", 1)  # slices of 64, 64 and 22 rows
    x = torch.randn(2, 3, 70, generator=generator, requires_grad=True)
    found = QuantizedLinear(matrix)(x)
    torch.testing.assert_close(found, x @ whole.T)
    (gradient,) = torch.autograd.grad(found, x, torch.ones_like(found))
    torch.testing.assert_close(gradient, whole.sum(dim=0).expand_as(x))


@pytest.mark.slow
def test_nf4_rounds_to_the_nearest_code() -> None:
    numbers = torch.linspace(-1, 1, 64 * 999).view(64, 999).T.contiguous()
    numbers[:, 0] = 1.0  # the absmax of each row, which is one quantization group
    rounded = dequantize_rows(quantize(numbers, BasePrecision.NF4), range(999), numbers)
    sixteen = torch.tensor(sorted(set(rounded.flatten().tolist())))
    distances = (numbers[..., None] - sixteen).abs()
    assert len(sixteen) == 16
    assert torch.equal((numbers - rounded).abs(), distances.amin(dim=-1))


@pytest.mark.parametrize("precision", BasePrecision)
def test_bf16_checkpoint_gives_the_same_base_model_as_float32(
    precision: BasePrecision,
) -> None:
    config = tiny_config(max_tier=0)
    stored = {name: tensor.bfloat16() for name, tensor in initial_state(config, 0).items()}
    adapted = config.model_copy(update={"lora": LoRAConfig(rank=1)})

    form = BaseForm(precision, recomputes=False)

    def hold(dtype: torch.dtype) -> dict[str, Tensor]:
        model = adapted_model(
            adapted, initial_state(adapted, 0), lambda name: stored[name].to(dtype), form
        )
        return dict(model.named_buffers())

    torch.testing.assert_close(
        hold(torch.bfloat16), hold(torch.float32), rtol=0, atol=0, check_dtype=False
    )
