"""Faults of a simulated CUDA GPU, and bugs that only such a device shows."""

import pytest

from tests.support.training.gpu import expect_pass, needs_simulated_gpu
from tests.support.training.gpu.checks import BUGS, FAULTS

IN_CI = (
    "cancelled",
    "retry-smaller",
    "shortage-in-a-pause",
    "nan",
    "long-matmuls",
    "full-device",
    "quantizing",
    "momentum",
    "deterministic-kernels",
    "compare",
)
PLAYED = (
    *FAULTS,
    *BUGS,
    "idle-bus",
    "quantizing",
    "momentum",
    "offloading",
    "attention-memory",
    "deterministic-kernels",
    "compare",
)
NIGHTLY = tuple(name for name in PLAYED if name not in IN_CI)


@pytest.mark.ci_cases(*IN_CI)
@needs_simulated_gpu
@pytest.mark.parametrize("name", PLAYED)
def test_on_cuda(name: str) -> None:
    expect_pass("cuda", name, IN_CI if name in IN_CI else NIGHTLY)
