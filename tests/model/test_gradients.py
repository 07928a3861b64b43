"""How gradients are computed: in which precision, and without waiting for the device."""

from __future__ import annotations

import time

import torch

from psyche_p2p.model.nn.gradients import accumulate_gradients, is_bfloat16_fast
from psyche_p2p.model.nn.transformer import initial_model
from tests.model.configs import tiny_config


def measure_s(dtype: torch.dtype) -> float:
    """The shortest time of a few products that are larger than those the choice is made by."""
    matrix, times = torch.ones(512, 512, dtype=dtype), []
    for _ in range(5):
        began = time.perf_counter()
        matrix @ matrix
        times.append(time.perf_counter() - began)
    return min(times)


def test_a_processor_uses_bfloat16_only_if_it_has_instructions_for_it() -> None:
    """Without them it takes twenty times as long, so the margin may be wide."""
    chosen, other = torch.float32, torch.bfloat16
    if is_bfloat16_fast(torch.device("cpu")):
        chosen, other = other, chosen
    assert measure_s(chosen) < 3 * measure_s(other)


def test_no_portion_of_a_batch_waits_for_the_one_before() -> None:
    """A number that is fetched from the device would have to be there."""
    model, tokens_bt = initial_model(tiny_config(), 1), torch.zeros((6, 9), dtype=torch.int64)
    with torch.profiler.profile() as profiler:
        accumulate_gradients(model, tokens_bt, micro_batch=1)
    names = [event.name for event in profiler.events()]
    assert names.count("aten::embedding") == 6
    assert "aten::_local_scalar_dense" not in names
