"""One peer of a baseline: `python -m lab.race.baselines START`.

START is a `Start` as JSON. Data parallelism and DiLoCo use `torch.distributed` collectives.
"""

from __future__ import annotations

import json
import os
import sys
import time
import traceback
from datetime import timedelta

import torch
import torch.distributed as dist
from torch import Tensor

from lab.race.racer import Racer, Start
from psyche_p2p.localnet.wan.switch import DEVICE_NAME

_PORT = 29500
_TIMEOUT = timedelta(seconds=120)
_BACKWARD_SHARE = 2 / 3
"""Fraction of a gradient's time that overlaps with the all-reduce."""
_LOCAL_STEPS = 10
_OUTER_RATE, _OUTER_DECAY = 0.9, 0.5
"""The paper's 0.7 and 0.9, and more local steps, suit far longer runs."""
_SAFETY_S = 0.3


def run_alone(racer: Racer) -> None:
    """Train on a single machine: the reference that every network has to beat."""
    optimizer = racer.make_optimizer()
    while (share := racer.share) < 1:
        racer.compute_gradients()
        racer.step(optimizer, share)


def run_data_parallel(racer: Racer) -> None:
    """Train with an fp16 gradient all-reduce per step, overlapped with the backward pass."""
    optimizer, gradient_s = racer.make_optimizer(), racer.start.gradient_s
    share = 0.0
    while share < 1:
        began = time.monotonic()
        racer.compute_gradients(gradient_s * (1 - _BACKWARD_SHARE))
        gradients = [
            parameter.grad for parameter in racer.parameters.values() if parameter.grad is not None
        ]
        clock = torch.tensor([racer.share])
        buffer = _join([*gradients, clock], racer.start.peers)
        work = dist.all_reduce(buffer, async_op=True)
        time.sleep(max(0.0, began + gradient_s - time.monotonic()))
        work.wait()
        for gradient, mean in zip(gradients, _split(buffer, gradients), strict=True):
            gradient.copy_(mean)
        share = float(buffer[-1])
        racer.step(optimizer, share)


def run_diloco(racer: Racer) -> None:
    """Train with DiLoCo: local steps, then an outer Nesterov step on the mean weight delta."""
    optimizer, parameters = racer.make_optimizer(), list(racer.parameters.values())
    agreed = [parameter.detach().clone() for parameter in parameters]
    momentum = [torch.zeros_like(parameter) for parameter in parameters]
    steps, exchange_s = _LOCAL_STEPS, 0.0
    while steps > 0:
        for _ in range(steps):
            racer.compute_gradients()
            racer.step(optimizer, racer.share)
        began = time.monotonic()
        moved = [old - new.detach() for old, new in zip(agreed, parameters, strict=True)]
        clocks = torch.tensor([racer.share, exchange_s])
        buffer = _join([*moved, clocks], racer.start.peers)
        dist.all_reduce(buffer)
        with torch.no_grad():
            for old, speed, mean in zip(agreed, momentum, _split(buffer, agreed), strict=True):
                speed.mul_(_OUTER_DECAY).add_(mean)
                old.sub_(mean + _OUTER_DECAY * speed, alpha=_OUTER_RATE)
            for parameter, value in zip(parameters, agreed, strict=True):
                parameter.copy_(value)
        exchange_s = time.monotonic() - began
        share, usual_s = float(buffer[-2]), float(buffer[-1])
        left_s = (1 - share) * racer.start.seconds - 2 * max(usual_s, _SAFETY_S)
        steps = min(_LOCAL_STEPS, int(left_s / racer.start.gradient_s))


def _join(tensors: list[Tensor], peers: int) -> Tensor:
    return (torch.cat([tensor.flatten() for tensor in tensors]) / peers).half()


def _split(buffer: Tensor, like: list[Tensor]) -> list[Tensor]:
    """Unflatten the buffer into tensors shaped like `like`, ignoring trailing values."""
    sizes = [tensor.numel() for tensor in like]
    parts = torch.split(buffer[: sum(sizes)], sizes)
    return [part.view_as(tensor).float() for part, tensor in zip(parts, like, strict=True)]


def main() -> None:
    start = Start(**json.loads(sys.argv[1]))
    racer = Racer(start)
    if start.peers > 1:
        os.environ["GLOO_SOCKET_IFNAME"] = DEVICE_NAME  # it would look up this machine's name
        place = f"tcp://{start.first}:{_PORT}"
        dist.init_process_group("gloo", place, _TIMEOUT, start.peers, start.number)
        dist.barrier()
    if start.kind == "hivemind":
        from lab.race.hivemind_baseline import run_hivemind

        run_hivemind(racer)
    else:
        racer.begin()
        kinds = {"alone": run_alone, "data parallel": run_data_parallel, "DiLoCo": run_diloco}
        kinds[start.kind](racer)
    racer.note(is_last=True)
    if start.peers > 1:
        dist.barrier()
    os._exit(0)  # threads of the libraries may block on peers that have exited


if __name__ == "__main__":
    try:
        main()
    finally:  # it failed, and threads of the libraries would keep this process
        traceback.print_exc()
        os._exit(1)
