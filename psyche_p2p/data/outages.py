"""Reads of training data, or of a teacher's scores, that outlast an outage of their servers.

Only a peer's trainer waits like this, since nobody may be there to start it again. Other commands
fail, and say why.
"""

import math
import threading
import time
from collections.abc import Callable

from psyche_p2p.common.errors import Unavailable
from psyche_p2p.common.ids import BatchInterval
from psyche_p2p.data.http import MirrorsUnavailable
from psyche_p2p.data.samples import Samples, SampleSource

_RETRY_S = 2.0
_PATIENCE_S = 5.0
"""The age of a read from which a failed request counts as an outage, and not as routine failover.

A silent server fails a request within 20 s, so the cause is named within 25 s.
"""


class OutageWaiter:
    """Repeats reads until a server answers. A file with the wrong content still fails at once."""

    def __init__(
        self,
        report: Callable[[str | None], None],
        pause: Callable[[float], None] = time.sleep,
        clock: Callable[[], float] = time.monotonic,
    ) -> None:
        """`report` receives each cause of a wait, and None when the wait has ended."""
        self._report = report
        self._pause = pause
        self._clock = clock
        self._lock = threading.Lock()
        self._reads_began_s: list[float] = []
        self._has_reported = False

    def outlast[T](
        self,
        read: Callable[[], T],
        limit_s: float = math.inf,
        outages: type[Unavailable] = MirrorsUnavailable,
    ) -> T:
        """Return the result of `read`, or raise the last of its `outages` after `limit_s`."""
        began_s = self._clock()
        with self._lock:
            self._reads_began_s.append(began_s)
        try:
            while True:
                try:
                    return read()
                except outages as outage:
                    if self._clock() >= began_s + limit_s:
                        raise
                    with self._lock:
                        self._has_reported = True
                        self._report(outage.cause)
                    self._pause(
                        outage.wait_s if isinstance(outage, MirrorsUnavailable) else _RETRY_S
                    )
        finally:
            with self._lock:
                self._reads_began_s.remove(began_s)
                if self._has_reported and not self._reads_began_s:
                    self._has_reported = False
                    self._report(None)

    def on_failure(self, cause: str) -> None:
        """Report any thread's failed request, if a read is overdue.

        The read's own error can take minutes. It queues for the file's lock behind the prefetch
        of every earlier round, and each of those, and then the read, uses up all its retries.
        """
        with self._lock:
            now_s = self._clock()
            if any(now_s - began_s >= _PATIENCE_S for began_s in self._reads_began_s):
                self._has_reported = True
                self._report(cause)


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
