"""What the benchmark trains, how long an RTX 4090 takes for it, and the machines that stand in."""

import math
import os
from collections.abc import Sequence
from dataclasses import dataclass

from lab.bench.figures import RegressionBaseline
from lab.wan.cable import Plug
from psyche_p2p.common.errors import LocalError

STEP_SAMPLES = 8
"""The samples of a step on all machines together, as `run create` plans it for plain text."""
MUON_STEP_S = 0.003
"""A GPU's assumed time for a local step on the adapter: 206 operations of about 15 us."""
MICRO_BATCH = 4
"""What a trainer chooses on 24 GB for this model (`tools/bench gpu memory`)."""
LINKS = {"loopback": None, "1000": 1000.0, "100": 100.0, "20": 20.0}
"""The Mbit/s of each machine, fastest first."""


@dataclass(frozen=True, slots=True)
class Adapter:
    """LoRA on every matrix of a Llama's layers."""

    layers: int
    hidden_size: int
    intermediate_size: int
    key_value_size: int
    rank: int = 8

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
    """A run on the adapter of a 1B model, its machines, and the pace of its passes."""

    machines: int
    passes_s: float
    """One machine's forward and backward passes of a whole step."""
    link: str
    steps: int
    least_speedup: float = 0.0

    @property
    def sample_s(self) -> float:
        return self.passes_s / STEP_SAMPLES


ADAPTER = Adapter(layers=16, hidden_size=2048, intermediate_size=8192, key_value_size=512)
"""The adapter of Llama 3.2 1B."""
WORKLOADS = {
    # Measured on one core of a 2 GHz Xeon. Faster cores reach more.
    "single": Workload(
        1, 0.05, "loopback", steps=960, least_speedup=RegressionBaseline(0.73).least
    ),
    "lan": Workload(2, 0.4, "1000", steps=320, least_speedup=1.6),
    "home": Workload(2, 1.3, "20", steps=256, least_speedup=1.6),
    "short": Workload(2, 1.3, "1000", steps=40),  # too short for local steps
}
"""The paces of two machines are those that `tools/bench gpu passes` computes."""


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
