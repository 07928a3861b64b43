"""CPU offload: gradients that are summed on the host, and the updates that they give."""

from __future__ import annotations

from pathlib import Path

import pytest
import torch
from lab.trainer.audited_run import SMALLEST_BF16

from psyche_p2p.model.nn.precision import Precision
from psyche_p2p.model.nn.transformer import initial_model
from psyche_p2p.training.devices import offload
from psyche_p2p.training.devices.offload import enable_offload
from tests.support.model.configs import tiny_config
from tests.support.model.gradients import accumulate_text
from tests.support.train.messages import close_round
from tests.support.train.teams import measure_difference
from tests.unit.train.test_distillation import OPTIMIZERS
from tests.unit.train.test_step import make_command, make_config, open_trainer

CPU = torch.device("cpu")


@pytest.mark.parametrize("experts", [{}, {"num_experts": 6, "experts_per_token": 2}])
def test_gradients_are_summed_on_the_host_and_freed_on_the_device(
    experts: dict[str, int], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(offload, "_AT_ONCE", 100)  # smaller than most tensors
    config = tiny_config(**experts)
    whole, offloaded = (initial_model(config, 0) for _ in range(2))
    sums = enable_offload(offloaded, CPU)
    tokens_bt = torch.randint(0, config.vocab_size, (4, 9), generator=torch.Generator())
    accumulate_text(whole, tokens_bt)
    for _ in range(2):  # as when memory ran out once
        sums.clear()
        accumulate_text(offloaded, tokens_bt, micro_batch=3, precision=Precision.BFLOAT16)
    assert all(
        weight.dtype == torch.bfloat16 and weight.grad is None for weight in offloaded.parameters()
    )
    for name, parameter in whole.named_parameters():
        assert parameter.grad is not None
        error = torch.linalg.vector_norm(sums.tensors[name] - parameter.grad)
        assert error < 0.03 * torch.linalg.vector_norm(parameter.grad), name


@pytest.mark.parametrize("optimizer", OPTIMIZERS)
def test_update_is_that_of_one_device_within_bf16_rounding(tmp_path: Path, optimizer: str) -> None:
    config = make_config(optimizer, SMALLEST_BF16)
    offloaded, plain = (open_trainer(tmp_path, config, offload=mode) for mode in ("on", "off"))
    assert offloaded._state.model.output_weight.dtype == torch.bfloat16
    for index in range(2):
        command = make_command(config, index, bits=8)
        ours, theirs = offloaded.train(command), plain.train(command)
        assert measure_difference(plain, ours, theirs) < 0.05
        closed = close_round(command, ours)
        assert offloaded.apply(closed).roots == plain.apply(closed).roots
