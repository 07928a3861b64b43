"""CPU offload: the gradients summed on the host are those of the whole batch."""

from __future__ import annotations

import pytest
import torch

from psyche_p2p.config import OptimizerConfig
from psyche_p2p.model.nn.gradients import Precision, accumulate_gradients
from psyche_p2p.model.nn.transformer import initial_model
from psyche_p2p.optim.optimizer import SignMuon
from psyche_p2p.train.devices import offload
from psyche_p2p.train.devices.offload import enable_offload
from tests.support.model.configs import tiny_config

CPU = torch.device("cpu")


@pytest.mark.parametrize("experts", [{}, {"num_experts": 6, "experts_per_token": 2}])
def test_gradients_are_summed_on_the_host_and_freed_on_the_device(
    experts: dict[str, int], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(offload, "_AT_ONCE", 100)  # smaller than most tensors
    config = tiny_config(**experts)
    whole, offloaded = (initial_model(config, 0) for _ in range(2))
    SignMuon(OptimizerConfig(), config, dict(offloaded.named_parameters()), offload_from=CPU)
    sums = enable_offload(offloaded)
    tokens_bt = torch.randint(0, config.vocab_size, (4, 9), generator=torch.Generator())
    accumulate_gradients(whole, tokens_bt)
    for _ in range(2):  # as when memory ran out once
        sums.clear()
        accumulate_gradients(offloaded, tokens_bt, micro_batch=3, precision=Precision.BFLOAT16)
    assert all(
        weight.dtype == torch.bfloat16 and weight.grad is None for weight in offloaded.parameters()
    )
    for name, parameter in whole.named_parameters():
        assert parameter.grad is not None
        error = torch.linalg.vector_norm(sums.tensors[name] - parameter.grad)
        assert error < 0.03 * torch.linalg.vector_norm(parameter.grad), name
