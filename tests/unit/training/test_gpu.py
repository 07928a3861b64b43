"""A few scenes on the simulated GPU; the nightly tier plays all."""

import pytest

from tests.support.training.gpu import expect_pass, needs_simulated_gpu

PLAYED = {"cuda": ("muloco", "distillation", "lora-nf4", "table-memory"), "mps": ("adamw", "moe")}


@pytest.mark.slow
@needs_simulated_gpu
@pytest.mark.parametrize(("kind", "name"), [(k, name) for k in PLAYED for name in PLAYED[k]])
def test_gpu_and_cpu_peers_agree_and_pass_each_others_audits(kind: str, name: str) -> None:
    expect_pass(kind, name, PLAYED[kind])
