"""A plain PyTorch loop with a GPU's passes: as a peer, alone, and with DDP.

    python -m lab.bench.pace.loops peer WORKLOAD TRACE SEED CODE [OPTION ...]
    python -m lab.bench.pace.loops rival RANK STORE

A peer hosts if its CODE is empty. A rival answers each line `WORKLOAD MACHINES STEPS` of its input
with the seconds of a step.
"""

from __future__ import annotations

import sys
import time
from collections.abc import Sequence
from functools import cache
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.distributed.algorithms.ddp_comm_hooks.default_hooks import fp16_compress_hook
from torch.nn.parallel import DistributedDataParallel

import psyche_p2p
from lab.bench.pace.trace import record
from lab.bench.pace.trainer import draw_noise, draw_scales, record_quantizing
from lab.bench.pace.workloads import BATCH, ROUNDS, WORKLOADS, Adapter, Workload
from psyche_p2p.model.spec.memory import FLOAT_BYTES

_FORWARD_SHARE = 1 / 3
"""The forward pass's share of the time. DDP can exchange gradients during the rest."""
_WARM_UP_STEPS = 2
"""DDP sorts its buckets in the second step, by the order of the first one's gradients."""


class _PacedLayer(torch.autograd.Function):
    """A layer whose gradients are noise, and are ready at a given time."""

    @staticmethod
    def forward(context: Any, x: Tensor, number: int, due_s: float, *weights: Tensor) -> Tensor:
        context.first_index = number * len(weights)
        context.due_s = due_s
        context.shapes = [weight.shape for weight in weights]
        return x.clone()

    @staticmethod
    def backward(context: Any, gradient: Tensor) -> Any:
        scales = draw_scales(int(torch.randint(1 << 31, ())), len(context.shapes)).tolist()
        noises = (draw_noise(*tensor) for tensor in enumerate(context.shapes, context.first_index))
        gradients = [noise * scale for noise, scale in zip(noises, scales, strict=True)]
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

    def forward(self, passes_s: float) -> Tensor:
        """Return a loss whose backward pass ends `passes_s` from now."""
        ends_s = time.monotonic() + passes_s
        layer_s = (1 - _FORWARD_SHARE) * passes_s / len(self.layers)
        x = torch.zeros(())
        for number, layer in enumerate(self.layers):
            x = _PacedLayer.apply(x, number, ends_s - number * layer_s, *layer.parameters())  # type: ignore[no-untyped-call]
        return x


def train_as_peer(
    workload: Workload, trace: Path, seed: int, code: str | None, options: Sequence[str]
) -> None:
    record_quantizing(trace)
    torch.manual_seed(seed)
    model = PacedModel(workload.adapter)
    sampler = psyche_p2p.Sampler(range(ROUNDS * BATCH), BATCH, seed=seed)
    optimizer = psyche_p2p.Optimizer(
        model,
        torch.optim.AdamW(model.parameters()),
        sampler,
        steps=ROUNDS,
        max_grad_norm=1.0,
        join=code,
        folder=trace.parent,
        options=options,
    )
    for rows in sampler:
        with record(trace, "passes", optimizer.steps_done):
            model(len(rows) * workload.sample_s).backward()
        optimizer.step()
        optimizer.zero_grad()


class _Rival:
    """The loop on one machine, or with DDP on several."""

    def __init__(self, adapter: Adapter, machines: int) -> None:
        self._machines = machines
        self._model = PacedModel(adapter) if machines == 1 else _distribute(adapter)
        self._optimizer = torch.optim.AdamW(self._model.parameters(), fused=True)

    def time_step(self, passes_s: float, steps: int) -> float:
        began_s = time.monotonic()
        for _ in range(steps):
            self._model(passes_s / self._machines).backward()
            self._optimizer.step()
            self._optimizer.zero_grad()
        return (time.monotonic() - began_s) / steps


def _distribute(adapter: Adapter) -> nn.Module:
    # A bucket for each layer. The default of 25 MiB would hold all of the smaller adapter, whose
    # exchange would then begin only after the backward pass.
    bucket_mb = FLOAT_BYTES * adapter.count_layer_parameters() // (1 << 20)
    model = DistributedDataParallel(
        PacedModel(adapter), bucket_cap_mb=bucket_mb, gradient_as_bucket_view=True, init_sync=False
    )
    model.register_comm_hook(None, fp16_compress_hook)
    return model


@cache
def _warm_up(adapter: Adapter, machines: int) -> _Rival:
    rival = _Rival(adapter, machines)
    rival.time_step(0.0, _WARM_UP_STEPS)
    return rival


def serve_as_rival(rank: int, store: Path) -> None:
    dist.init_process_group("gloo", store.as_uri(), rank=rank, world_size=2)
    for line in sys.stdin:
        name, machines, steps = line.split()
        workload = WORKLOADS[name]
        rival = _warm_up(workload.adapter, int(machines))
        if int(machines) > 1:
            dist.barrier()
        print(rival.time_step(workload.passes_s, int(steps)), flush=True)


def main(role: str, *words: str) -> None:
    if role == "rival":
        serve_as_rival(int(words[0]), Path(words[1]))
    else:
        name, trace, seed, code, *options = words
        train_as_peer(WORKLOADS[name], Path(trace), int(seed), code or None, options)


if __name__ == "__main__":
    main(*sys.argv[1:])
