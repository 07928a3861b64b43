"""The simulated GPU's accounts: memory, kernels, transfers, waits, and a computed clock."""

import math
import weakref
from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any

FLOPS = {True: 155e12, False: 55e12}
"""The assumed speed of an RTX 4090's matmuls, with and without bf16."""
MEMORY_BYTES_PER_S, BUS_BYTES_PER_S = 850e9, 10e9
"""Its assumed bandwidths; that of the bus is for memory that is not pinned."""
_LEAST_KERNEL_S, _LAUNCH_S = 3e-6, 10e-6


@dataclass
class Meter:
    """The state of a simulated GPU. A test may change its capacity and its faults at any time.

    A kernel takes the longer of its arithmetic and its memory traffic. It starts once the host has
    launched it and the one before has ended; the host goes on until it waits for a result.
    """

    capacity_bytes: int
    has_bfloat16: bool = True
    """Without it, CUDA denies bf16, and its matmuls are no faster than those of fp32."""
    shrinks_at: float = math.inf
    """The count of kernels at which another program takes all free memory."""
    spoiled: range = range(0)
    """The kernels, by their count, that return NaN."""
    spoils_matmul: Callable[[str, int], bool] = lambda _name, _terms: False
    """Whether a matmul, by its name and its reduction dimension, gives finite but wrong sums."""
    spills: bool = False
    """True if, as under WSL2, a full card goes on in host memory, up to `cap_bytes`."""
    cap_bytes: float = math.inf
    """The limit that the process has given torch's allocator."""
    held_bytes: int = 0
    peak_bytes: int = 0
    counts: Counter[str] = field(default_factory=Counter)
    """`kernels`, `waits`, and bytes `to device` and `to host`."""
    busy_s: float = 0.0
    """The time in kernels."""
    host_s: float = 0.0
    _idle_from_s: float = 0.0
    _storages: set[int] = field(default_factory=set)

    def allocate(self, storage: Any) -> bool:
        """Count a tensor's storage until it is freed; return False if there is no room."""
        if id(storage) in self._storages:
            return True
        if self.counts["kernels"] >= self.shrinks_at:
            self.capacity_bytes, self.shrinks_at = self.held_bytes, math.inf
        limit_bytes = self.cap_bytes if self.spills else self.capacity_bytes
        if self.held_bytes + (size := storage.nbytes()) > limit_bytes:
            return False
        self._storages.add(id(storage))
        self.held_bytes += size
        self.peak_bytes = max(self.peak_bytes, self.held_bytes)
        weakref.finalize(storage, self._free, id(storage), size)
        return True

    def launch(self, size_bytes: int, flops: int = 0, *, is_bfloat16: bool = False) -> None:
        """Count a kernel that reads and writes so many bytes."""
        computing_s = flops / FLOPS[is_bfloat16 and self.has_bfloat16]
        seconds = max(_LEAST_KERNEL_S, size_bytes / MEMORY_BYTES_PER_S, computing_s)
        self.counts["kernels"] += 1
        self.busy_s += seconds
        self.host_s += _LAUNCH_S
        self._idle_from_s = max(self._idle_from_s, self.host_s) + seconds

    def transfer(self, direction: str, size_bytes: int) -> None:
        """Count a copy over the bus, which the host waits for."""
        self.counts[direction] += size_bytes
        self.wait()
        self.host_s += size_bytes / BUS_BYTES_PER_S

    def wait(self) -> None:
        """Count a synchronization."""
        self.counts["waits"] += 1
        self.host_s = max(self.host_s, self._idle_from_s) + _LAUNCH_S

    def reset_peak(self) -> None:
        self.peak_bytes = self.held_bytes

    def _free(self, key: int, size: int) -> None:
        self._storages.remove(key)
        self.held_bytes -= size
