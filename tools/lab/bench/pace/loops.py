"""A plain PyTorch loop with simulated compute, on a single machine and with DDP.

    python -m lab.bench.pace.loops RANK WORLD_SIZE STORE

It answers each line `MACHINES STEPS PASSES_S` of its input with the seconds of a step.
"""

import sys
import time
from functools import cache
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.distributed.algorithms.ddp_comm_hooks.default_hooks import fp16_compress_hook
from torch.nn.parallel import DistributedDataParallel

from lab.bench.pace.workloads import ADAPTER, Adapter

_FORWARD_SHARE = 1 / 3
"""The forward pass's share of the time. DDP can exchange gradients during the rest."""
_WARM_UP_STEPS = 2
"""DDP sorts its buckets in the second step, by the order of the first one's gradients."""


@cache
def _draw_noise(shape: torch.Size) -> Tensor:
    """Return the direction of a tensor's gradients. Drawing it each time would cost too much."""
    return torch.randn(shape, generator=torch.Generator().manual_seed(0))


class _PacedLayer(torch.autograd.Function):
    """A layer whose gradients are multiples of fixed noise, and are ready at a given time."""

    @staticmethod
    def forward(context: Any, x: Tensor, scales: Tensor, due_s: float, *weights: Tensor) -> Tensor:
        context.scales = scales[: len(weights)]
        context.due_s = due_s
        context.shapes = [weight.shape for weight in weights]
        return x.clone()

    @staticmethod
    def backward(context: Any, gradient: Tensor) -> Any:
        pairs = zip(context.shapes, (gradient * context.scales).tolist(), strict=True)
        gradients = [_draw_noise(shape) * scale for shape, scale in pairs]
        time.sleep(max(0.0, context.due_s - time.monotonic()))
        return gradient, None, None, *gradients


class PacedModel(nn.Module):
    """An adapter's tensors, which get their gradients layer by layer, from the last to the first.

    The times are fixed beforehand, so what DDP does between two layers delays none of them.
    """

    def __init__(self, adapter: Adapter) -> None:
        super().__init__()
        shapes = adapter.list_layer_shapes()
        self.layers = nn.ModuleList(
            nn.ParameterList(torch.randn(shape) for shape in shapes) for _ in range(adapter.layers)
        )

    def forward(self, passes_s: float, scales: Tensor) -> Tensor:
        """Return a loss whose backward pass ends `passes_s` from now, with a scale per tensor."""
        ends_s = time.monotonic() + passes_s
        layer_s = (1 - _FORWARD_SHARE) * passes_s / len(self.layers)
        x = torch.zeros(())
        for number, layer in enumerate(self.layers):
            x = _PacedLayer.apply(x, scales, ends_s - number * layer_s, *layer.parameters())
        return x


class _Rival:
    """The loop on one machine, or with DDP on several."""

    def __init__(self, adapter: Adapter, machines: int) -> None:
        self._scales = torch.ones(len(adapter.list_layer_shapes()))
        self._model = PacedModel(adapter) if machines == 1 else _distribute(adapter)
        self._optimizer = torch.optim.AdamW(self._model.parameters(), fused=True)

    def time_step(self, passes_s: float, steps: int) -> float:
        began_s = time.monotonic()
        for _ in range(steps):
            self._model(passes_s, self._scales).backward()
            self._optimizer.step()
            self._optimizer.zero_grad()
        return (time.monotonic() - began_s) / steps


def _distribute(adapter: Adapter) -> nn.Module:
    # A bucket for each layer. The default of 25 MiB would hold all of the adapter, whose
    # exchange would then begin only after the backward pass.
    bucket_mb = torch.float32.itemsize * adapter.count_layer_parameters() // (1 << 20)
    model = DistributedDataParallel(
        PacedModel(adapter),
        bucket_cap_mb=bucket_mb,
        gradient_as_bucket_view=True,
        init_sync=False,
    )
    model.register_comm_hook(None, fp16_compress_hook)
    return model


@cache
def _warm_up(machines: int) -> _Rival:
    rival = _Rival(ADAPTER, machines)
    rival.time_step(0.0, _WARM_UP_STEPS)
    return rival


def main(rank: str, world_size: str, store: str) -> None:
    dist.init_process_group(
        "gloo", Path(store).as_uri(), rank=int(rank), world_size=int(world_size)
    )
    for line in sys.stdin:
        machines, steps, passes_s = line.split()
        rival = _warm_up(int(machines))
        if int(machines) > 1:
            dist.barrier()
        print(rival.time_step(float(passes_s), int(steps)), flush=True)


if __name__ == "__main__":
    main(*sys.argv[1:])
