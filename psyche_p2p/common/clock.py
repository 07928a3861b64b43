"""Time and entropy. Sans-IO cores are passed `now`; only their drivers read a clock."""

import time
from random import SystemRandom
from typing import Protocol

SYSTEM_ENTROPY = SystemRandom()
"""The operating system's generator, which is fit for secrets. Simulations pass a seeded one."""
_SUSPEND_AWARE = getattr(time, "CLOCK_BOOTTIME", time.CLOCK_MONOTONIC)
"""A monotonic clock that keeps running while the machine is suspended, where there is one."""


class Clock(Protocol):
    """A source of wall-clock and monotonic time."""

    def time_ms(self) -> int:
        """Return Unix time in milliseconds, for timestamps that other machines see."""

    def monotonic_s(self) -> float:
        """Return monotonic seconds, for local deadlines."""


class SystemClock:
    """The operating system's clock."""

    def time_ms(self) -> int:
        return time.time_ns() // 1_000_000

    def monotonic_s(self) -> float:
        return time.clock_gettime(_SUSPEND_AWARE)
