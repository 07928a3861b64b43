"""The shipped trainer with a GPU's passes. Its arguments are `WORKLOAD TRACE IN OUT`.

A micro-batch is a sleep, and a gradient of noise. That is a function of the samples alone, and adds
up over them, so an audit reproduces it.
"""

from __future__ import annotations

import gc

if __name__ == "__main__":
    gc.disable()  # while torch is imported, as in the shipped trainer

import sys
import zlib
from functools import cache
from pathlib import Path
from typing import Any

import torch
from torch import Tensor

from lab.bench.pace.trace import record, record_calls
from lab.bench.pace.workloads import WORKLOADS
from lab.trainer.pacing import pace
from lab.trainer.patch import Wrapper, wrap
from psyche_p2p.objectives import gradients
from psyche_p2p.objectives.objective import LOSS, Batch, Policy, Terms
from psyche_p2p.training import step
from psyche_p2p.training.__main__ import run_trainer
from psyche_p2p.training.audits.replay import AuditExecutor
from psyche_p2p.training.gradients import GradientAccumulator


@cache
def draw_noise(index: int, shape: torch.Size) -> Tensor:
    """Return the direction of a tensor's gradients. Drawing it anew would cost too much CPU."""
    return torch.randn(shape, generator=torch.Generator().manual_seed(index))


def draw_scales(seed: int, tensors: int) -> Tensor:
    """Return each tensor's multiple of its noise.

    Their mean is positive, so that the peers' gradients agree as real ones do, and none is suspect.
    """
    return 1 + torch.randn(tensors, generator=torch.Generator().manual_seed(seed))


def record_quantizing(trace: Path) -> None:
    """Trace the work on an update that runs on the gradient's device."""
    record_calls(trace, "quantize", step, "compute_clip_scale")
    record_calls(trace, "quantize", step, "quantize_update")


def _add_gradient(part: Batch, policy: Policy, share: float) -> None:
    parameters = list(policy.model.parameters())
    seeds = (zlib.crc32(sample_t.numpy().tobytes()) for sample_t in part.tokens_bt)
    scales = share * torch.stack([draw_scales(seed, len(parameters)) for seed in seeds]).mean(0)
    for index, (parameter, scale) in enumerate(zip(parameters, scales.tolist(), strict=True)):
        noise = draw_noise(index, parameter.shape)
        if parameter.grad is None:
            parameter.grad = noise * scale
        else:
            parameter.grad.add_(noise, alpha=scale)


def install(sample_s: float, trace: Path) -> None:
    """Replace the passes of this process, including those of audits, and trace them."""

    def backpropagate(_: Wrapper, part: Batch, policy: Policy, _dtype: Any, tokens: int) -> Terms:
        share = part.count() / tokens
        with pace(sample_s * len(part)):
            _add_gradient(part, policy, share)
        return {LOSS: torch.tensor(share)}

    def compute(original: Wrapper, accumulator: Any, round_index: int, batch: Batch) -> Any:
        with record(trace, "passes", round_index):
            return original(accumulator, round_index, batch)

    wrap(gradients, "backpropagate", backpropagate)
    wrap(GradientAccumulator, "compute", compute)
    record_calls(trace, "audit", AuditExecutor, "run")
    record_quantizing(trace)


if __name__ == "__main__":
    install(WORKLOADS[sys.argv[1]].sample_s, Path(sys.argv[2]))
    run_trainer()
