"""What the benchmark trains, how long an RTX 4090 takes for it, and the machines that stand in."""

from __future__ import annotations

import math
import os
from collections.abc import Sequence
from dataclasses import dataclass, replace

from lab.wan.cable import Plug
from psyche_p2p.common.errors import LocalError

BATCH = 16
"""The samples of a round, on all machines together."""
MICRO_BATCH = 4
"""What a trainer chooses on 24 GB for both models (`tools/bench gpu memory`)."""
ROUNDS = 1000
"""The length of a run. The benchmark stops it long before."""
LINKS = {"loopback": None, "1000": 1000.0, "100": 100.0, "20": 20.0}
"""The Mbit/s of each machine, fastest first."""


@dataclass(frozen=True, slots=True)
class Adapter:
    """LoRA on every matrix of a Llama's layers."""

    name: str
    layers: int
    hidden_size: int
    intermediate_size: int
    key_value_size: int
    rank: int = 8
    idle_layers: int = 0
    """These are exchanged, but get no gradient: a CPU could not update them in a GPU's time."""

    def list_layer_shapes(self) -> list[tuple[int, int]]:
        """Return the shapes of one layer's factors."""
        hidden = self.hidden_size
        attention = [(hidden, hidden), (self.key_value_size, hidden)] * 2
        ffn = [(self.intermediate_size, hidden)] * 2 + [(hidden, self.intermediate_size)]
        shapes = []
        for rows, columns in attention + ffn:
            shapes += [(self.rank, columns), (rows, self.rank)]
        return shapes

    def count_layer_parameters(self) -> int:
        return sum(map(math.prod, self.list_layer_shapes()))


@dataclass(frozen=True, slots=True)
class Workload:
    """An adapter, and the pace of its passes."""

    adapter: Adapter
    passes_s: float
    """One machine's forward and backward passes over a whole batch (`tools/bench gpu passes`)."""
    steady_rounds: int
    """The rounds that are measured on each link: a multiple of four, which have one audit turn."""
    links: tuple[str, ...]
    """The links on which it is measured by default."""

    @property
    def name(self) -> str:
        return f"{self.adapter.name}-{self.passes_s:g}"

    @property
    def sample_s(self) -> float:
        return self.passes_s / BATCH


_LLAMA_1B = Adapter("1b", layers=16, hidden_size=2048, intermediate_size=8192, key_value_size=512)
_LLAMA_8B = Adapter("8b", layers=32, hidden_size=4096, intermediate_size=14336, key_value_size=1024)
_AS_LARGE_AS_BERT = replace(_LLAMA_1B, name="110m", rank=156, idle_layers=15)
ADAPTERS = {adapter.name: adapter for adapter in (_LLAMA_1B, _LLAMA_8B, _AS_LARGE_AS_BERT)}
WORKLOADS = {
    workload.name: workload
    for workload in (  # the paces are those that `tools/bench gpu passes` computes
        Workload(_LLAMA_1B, 0.4, steady_rounds=32, links=("loopback", "1000")),
        Workload(_LLAMA_1B, 1.3, steady_rounds=16, links=tuple(LINKS)),
        Workload(_LLAMA_8B, 8.2, steady_rounds=8, links=("loopback", "1000")),
    )
}


@dataclass(frozen=True, slots=True)
class Machine:
    """One of two machines: its network, and its half of the cores."""

    plug: Plug
    cores: tuple[int, ...]

    def command(self, words: Sequence[object]) -> list[str]:
        """Return the command that runs `words` on this machine."""
        pinned = ("taskset", "-c", ",".join(map(str, self.cores)))
        variables = (f"OMP_NUM_THREADS={len(self.cores)}", f"GLOO_SOCKET_IFNAME={self.plug.device}")
        return [*self.plug.prefix, *pinned, "env", *variables, *map(str, words)]


def list_cores() -> tuple[int, ...]:
    """Return the cores to which this process can be pinned: none except on Linux."""
    if hasattr(os, "sched_getaffinity"):
        return tuple(sorted(os.sched_getaffinity(0)))
    return ()


def pin_this_process(cores: Sequence[int]) -> None:
    """Give this process, and those that it starts from now on, only these cores."""
    if hasattr(os, "sched_setaffinity"):
        os.sched_setaffinity(0, cores)


def require_two_cores() -> None:
    if len(list_cores()) < 2:
        raise LocalError("pinning two machines takes Linux and two cores", "use another computer")


def split_cores(plugs: tuple[Plug, Plug]) -> tuple[Machine, Machine]:
    """Return two machines that share this one's cores equally."""
    cores = list_cores()
    half = len(cores) // 2
    return Machine(plugs[0], cores[:half]), Machine(plugs[1], cores[half : 2 * half])
