"""The shipped trainer with a GPU's passes and Muon steps. Its arguments are `WORKLOAD IN OUT`.

Both are sleeps. An update is fixed noise with a scale for each tensor. The scales are a function
of the samples alone, and add up over them, so an audit reproduces them. Until a round ends they are
kept in one small gradient, since a CPU could not even write a whole one in a GPU's time.
"""

import gc

if __name__ == "__main__":
    gc.disable()  # while torch is imported, as in the shipped trainer

import sys
import time
import zlib
from collections.abc import Iterator
from contextlib import contextmanager
from functools import cache
from typing import Any

import torch
from torch import Tensor

from lab.bench.pace.workloads import MUON_STEP_S, WORKLOADS
from lab.trainer.patch import Wrapper, wrap
from psyche_p2p.objectives import gradients
from psyche_p2p.objectives.objective import LOSS, Batch, Policy, Terms
from psyche_p2p.optim.muloco import MATRIX_SIZE
from psyche_p2p.optim.optimizer import Tensors
from psyche_p2p.optim.working import WorkingCopy
from psyche_p2p.training.__main__ import run_trainer
from psyche_p2p.training.batches import BatchMaker

_FORWARD_SHARE = 1 / 3


class _Gpu:
    """Delays that add up to their stated times: each makes up for what the last one overran."""

    def __init__(self) -> None:
        self._overrun_s = 0.0

    @contextmanager
    def take(self, seconds: float) -> Iterator[None]:
        """Make a block, whose own work belongs to the simulation, take so long."""
        due_s = time.monotonic() + seconds - self._overrun_s
        yield
        time.sleep(max(0.0, due_s - time.monotonic()))
        self._overrun_s = time.monotonic() - due_s


_GPU = _Gpu()


@cache
def draw_noise(index: int, shape: torch.Size) -> Tensor:
    """Return the direction of a tensor's gradients. Drawing it anew would cost too much CPU."""
    return torch.randn(shape, generator=torch.Generator().manual_seed(index))


def _add_scales(part: Batch, policy: Policy, share: float) -> None:
    carrier = next(policy.model.parameters())
    if carrier.grad is None:
        carrier.grad = torch.zeros_like(carrier)
    for sample_t in part.tokens_bt:
        generator = torch.Generator().manual_seed(zlib.crc32(sample_t.numpy().tobytes()))
        # The mean is positive, so that the peers' updates agree as real ones do.
        scales = 1 + torch.randn(carrier.shape, generator=generator)
        carrier.grad.add_(scales, alpha=share / len(part))


def _descend(_: Wrapper, working: WorkingCopy, scales: Tensors, *_rest: Any, **_named: Any) -> None:
    with _GPU.take(MUON_STEP_S):
        for name, scale in scales.items():
            working._sums[name] = working._sums.get(name, 0) + MATRIX_SIZE * scale


@_GPU.take(0.0)  # on a GPU, writing the update is part of the steps
def _expand(_: Wrapper, working: WorkingCopy, update: Tensors) -> Tensors:
    (carrier,) = update.values()
    scales = carrier.flatten().tolist()
    return {
        name: draw_noise(index, parameter.shape) * scales[index]
        for index, (name, parameter) in enumerate(working._parameters.items())
    }


def install(sample_s: float) -> None:
    """Replace the passes and the local steps of this process, including those of audits."""

    def backpropagate(_: Wrapper, part: Batch, policy: Policy, _dtype: Any, tokens: int) -> Terms:
        with _GPU.take(sample_s * len(part)):
            share = part.count() / tokens
            _add_scales(part, policy, share)
        return {LOSS: torch.tensor(share)}

    losses: dict[int, Any] = {}

    def evaluate(original: Wrapper, maker: BatchMaker, samples_bt: Tensor, *rest: Any) -> Any:
        count = len(samples_bt)
        if count not in losses:
            losses[count] = original(maker, samples_bt, *rest)
        with _GPU.take(_FORWARD_SHARE * sample_s * count):
            return losses[count]

    wrap(BatchMaker, "evaluate", evaluate)
    wrap(gradients, "backpropagate", backpropagate)
    wrap(WorkingCopy, "descend", _descend)
    wrap(WorkingCopy, "complete", _expand)


if __name__ == "__main__":
    install(WORKLOADS[sys.argv[1]].sample_s)
    run_trainer()
