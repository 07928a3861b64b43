"""Reads of training data that outlast an outage of its servers.

Only a peer's trainer waits like this, since nobody may be there to start it again. Other commands
fail, and say why.
"""

from __future__ import annotations

import math
import time
from collections.abc import Callable
from typing import TypeVar

from psyche_p2p.common.ids import BatchInterval
from psyche_p2p.data.http import MirrorsUnavailable
from psyche_p2p.data.samples import Samples, SampleSource

_T = TypeVar("_T")


class OutageWaiter:
    """Repeats reads until a server answers. A file with the wrong content still fails at once."""

    def __init__(
        self, report: Callable[[str | None], None], pause: Callable[[float], None] = time.sleep
    ) -> None:
        """`report` receives the cause before each pause, and None when the wait has ended."""
        self._report = report
        self._pause = pause

    def outlast(self, read: Callable[[], _T], limit_s: float = math.inf) -> _T:
        """Return the result of `read`, or raise its last error once `limit_s` have passed."""
        give_up_s = time.monotonic() + limit_s
        has_waited = False
        try:
            while True:
                try:
                    return read()
                except MirrorsUnavailable as outage:  # noqa: PERF203 - beside a download
                    if time.monotonic() >= give_up_s:
                        raise
                    has_waited = True
                    self._report(outage.cause)
                    self._pause(outage.wait_s)
        finally:
            if has_waited:
                self._report(None)


class PatientSamples:
    """A `SampleSource` whose reads wait for up to `limit_s` while its servers are unavailable."""

    def __init__(self, samples: SampleSource, waiter: OutageWaiter, limit_s: float) -> None:
        self.manifest = samples.manifest
        self.heldout_count = samples.heldout_count
        self._samples = samples
        self._waiter = waiter
        self._limit_s = limit_s

    def train_samples(self, batch: BatchInterval) -> Samples:
        return self._waiter.outlast(lambda: self._samples.train_samples(batch), self._limit_s)

    def heldout_samples(self, start: int, count: int) -> Samples:
        return self._waiter.outlast(
            lambda: self._samples.heldout_samples(start, count), self._limit_s
        )

    def prefetch(self, batch: BatchInterval) -> None:
        self._samples.prefetch(batch)
