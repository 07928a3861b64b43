"""Gradient computation: the choice of precision, and no host syncs between micro-batches."""

import time

import pytest
import torch

from psyche_p2p.model.nn.precision import is_bfloat16_fast
from psyche_p2p.model.nn.transformer import initial_model
from tests.support.model.configs import tiny_config
from tests.support.model.gradients import accumulate_text


def measure_s(dtype: torch.dtype) -> float:
    """Return the least CPU time of a few matmuls, larger than those that the choice is based on."""
    matrix, times = torch.ones(512, 512, dtype=dtype), []
    for _ in range(5):
        began = time.process_time()
        matrix @ matrix
        times.append(time.process_time() - began)
    return min(times)


@pytest.mark.slow
def test_cpu_uses_bf16_only_if_it_is_faster() -> None:
    """Emulated bf16 is twenty times slower, so the margin can be wide."""
    chosen, other = torch.float32, torch.bfloat16
    if is_bfloat16_fast(torch.device("cpu")):
        chosen, other = other, chosen
    assert measure_s(chosen) < 3 * measure_s(other)


@pytest.mark.slow
def test_micro_batches_cause_no_host_sync(monkeypatch: pytest.MonkeyPatch) -> None:
    """Reading a scalar from a GPU would wait for it; only a CPU may look for masked positions."""
    monkeypatch.setattr(torch.Tensor, "is_cpu", False)
    model, tokens_bt = initial_model(tiny_config(), 1), torch.zeros((6, 9), dtype=torch.int64)
    with torch.profiler.profile() as profiler:
        accumulate_text(model, tokens_bt, micro_batch=1)
    names = [event.name for event in profiler.events()]
    assert names.count("aten::embedding") == 6
    assert "aten::_local_scalar_dense" not in names
