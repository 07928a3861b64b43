"""The process group of a trainer's ranks, and the messages that they exchange.

Tensors of the model travel through the default group, which is NCCL on GPUs. Calls and results go
through a gloo group, so that an idle rank does not spin on its GPU.
"""

import io
import os
import pickle
import re
import socket
from collections.abc import Callable
from dataclasses import is_dataclass
from datetime import timedelta
from functools import partial
from importlib import import_module
from typing import Any

import numpy as np
import psutil
import torch
import torch.distributed as dist
from torch import Tensor

from psyche_p2p.model.nn.feed_forward import GatedView, PrefixView, SuffixGate

LOOPBACK = "127.0.0.1"
HEARTBEAT_S = 0.25
SILENCE = timedelta(minutes=2)
"""The time without an answer after which a rank, or the rendezvous, counts as lost."""
_IDLE = timedelta(days=3650)
"""The timeout of a rank's wait for its next call. It is practically endless, since heartbeats
detect a lost rank.
"""
_ALLOWED = (PrefixView, GatedView, SuffixGate)
"""The only classes that a message may name, beside the dataclasses of `objectives`."""
Transfer = Callable[[Tensor], object]
"""Sends a CPU tensor, or fills it."""


class RankGroup:
    """One rank's end of the group. Rank 0 leads: it broadcasts calls and gathers results."""

    def __init__(self, rank: int, ranks: int, device: torch.device) -> None:
        """All ranks must call this at once, after `init_group`."""
        self.rank = rank
        self.ranks = ranks
        self.device = device
        self._calls = dist.new_group(backend="gloo", timeout=_IDLE)

    def broadcast(self, value: Any = None) -> Any:
        """Return rank 0's value."""
        transfer = partial(dist.broadcast, src=0, group=self._calls)
        if self.rank:
            return read_value(transfer, self.device)
        write_value(value, transfer)
        return value

    def gather(self, value: Any) -> list[Any]:
        """Return all ranks' values on rank 0, and nothing elsewhere."""
        if self.rank:
            write_value(value, partial(dist.send, dst=0, group=self._calls))
            return []
        sources = (partial(dist.recv, src=rank, group=self._calls) for rank in range(1, self.ranks))
        return [value, *(read_value(source, self.device) for source in sources)]


def init_group(store: Any, host: str, rank: int, ranks: int, device: torch.device) -> RankGroup:
    """Connect to the other ranks, listening only on the interface that leads to `host`."""
    with socket.socket(type=socket.SOCK_DGRAM) as probe:
        probe.connect((host, 1))  # chooses a route, and sends nothing
        own = probe.getsockname()[0]
    for name, addresses in psutil.net_if_addrs().items():
        if any(address.address == own for address in addresses):
            for variable in ("GLOO_SOCKET_IFNAME", "NCCL_SOCKET_IFNAME"):
                # The operator's choice holds, but ranks of one machine never leave the loopback.
                if own == LOOPBACK or variable not in os.environ:
                    os.environ[variable] = name
    is_gpu = device.type == "cuda"
    if is_gpu:
        torch.cuda.set_device(device)
    dist.init_process_group(
        "nccl" if is_gpu else "gloo",
        store=dist.PrefixStore("group", store),
        rank=rank,
        world_size=ranks,
        device_id=device if is_gpu else None,
    )
    return RankGroup(rank, ranks, device)


def write_value(value: Any, send: Transfer) -> None:
    """Send a value as a pickle without its tensors and arrays, which follow as they are."""
    outline = io.BytesIO()
    tensors: list[Tensor] = []

    class Pickler(pickle.Pickler):
        def persistent_id(self, item: Any) -> Any:
            if not isinstance(item, Tensor | np.ndarray):
                return None
            tensors.append(torch.as_tensor(item).detach().cpu().contiguous())
            return isinstance(item, Tensor), tensors[-1].numpy().dtype.str, tuple(item.shape)

    Pickler(outline).dump(value)
    data = torch.frombuffer(bytearray(outline.getvalue()), dtype=torch.uint8)
    for tensor in (torch.tensor([len(data)]), data, *tensors):
        send(tensor)


def read_value(receive: Transfer, device: torch.device) -> Any:
    """Receive a value from `write_value`, with its tensors on `device`.

    The pickle may name only `_ALLOWED` and the dataclasses of `objectives`.
    """

    def fill(dtype: str, *shape: int) -> Tensor:
        tensor = torch.from_numpy(np.empty(shape, dtype))
        receive(tensor)
        return tensor

    # The ranks' ports have no authentication, and a pickle can call whatever it may name.
    class Unpickler(pickle.Unpickler):
        def find_class(self, module: str, name: str) -> Any:
            for allowed in _ALLOWED:
                if (allowed.__module__, allowed.__qualname__) == (module, name):
                    return allowed
            if re.fullmatch(r"psyche_p2p\.objectives\.[a-z]\w*", module):
                found = getattr(import_module(module), name, None)
                if isinstance(found, type) and is_dataclass(found) and found.__module__ == module:
                    return found
            raise pickle.UnpicklingError(f"a rank may not send {module}.{name}")

        def persistent_load(self, described: Any) -> Any:
            is_tensor, dtype, shape = described
            return fill(dtype, *shape).to(device) if is_tensor else fill(dtype, *shape).numpy()

    size = int(fill("i8", 1))
    outline = fill("u1", size).numpy().tobytes()
    return Unpickler(io.BytesIO(outline)).load()
