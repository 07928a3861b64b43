"""The host's closing line: who did how much of the work, and what that has saved."""

from __future__ import annotations

import time
from collections import defaultdict
from collections.abc import Iterator
from contextlib import contextmanager

from psyche_p2p.common.text import show_duration

HOST = "this machine"


def _show_shares(amounts: dict[str, float]) -> str:
    total = sum(amounts.values())
    return ", ".join(f"{name} {amount / total:.0%}" for name, amount in amounts.items())


class Report:
    """The account of one training, against an estimate for the host without `launch`."""

    def __init__(self, *, counts_steps: bool = False) -> None:
        self._counts_steps = counts_steps
        self.work = defaultdict[str, float](float)
        """By the name of the machine whose result was used."""
        self.rollouts = defaultdict[str, float](float)
        self.overhead_s = 0.0
        """The time for joining, mirroring and checking, which is not part of a step's own."""
        self._saved_s = 0.0
        self._last_saved_s = 0.0
        self._began_s = time.monotonic()

    @contextmanager
    def overhead(self) -> Iterator[None]:
        """Count a block's time as overhead, once, even if it contains another such block."""
        before_s = self.overhead_s
        began_s = time.monotonic()
        try:
            yield
        finally:
            self.overhead_s = before_s + time.monotonic() - began_s

    def on_saved(self, seconds: float) -> None:
        self._saved_s += seconds
        self._last_saved_s = max(0.0, seconds)

    def on_loader_wait(self, seconds: float) -> None:
        """Count a wait for a DataLoader's processes, which a longer step would have hidden."""
        self._saved_s -= min(seconds, self._last_saved_s)
        self._last_saved_s = 0.0

    def describe(self, steps: int) -> str:
        elapsed_s = time.monotonic() - self._began_s
        took = f"That took {show_duration(elapsed_s)}"
        if {*self.work, *self.rollouts} <= {HOST}:
            return f"done after {steps:,} steps, all on this machine. {took}"
        shares = _show_shares(self.work)
        if self.rollouts:
            shares += f". Rollouts: {_show_shares(self.rollouts)}"
        speedup = (elapsed_s + self._saved_s - self.overhead_s) / elapsed_s
        caveat = (
            ". That speedup measures steps per second, and not the time to reach the same loss"
            if self._counts_steps
            else ""
        )
        return (
            f"done after {steps:,} steps. Work: {shares}. {took}, "
            f"about {speedup:.2f} times as fast as this machine by itself{caveat}"
        )
