"""The queue in front of a teacher's server, which lets the trainers take turns.

If all trainers shared the server evenly, they would finish together, and it would idle while they
sample. Served one after another, they fall out of step, and some sample while others are scored.
"""

from __future__ import annotations

import asyncio
import heapq
import itertools
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial

from psyche_p2p.net.limits import MAX_REMEMBERED_CALLERS

_AT_ONCE = 16
"""The requests at the server: those of two trainers, so that network latency leaves no gaps."""
_IDLE_S = 2.0
"""A trainer that has been silent for so long has finished its batch."""
_LONGEST_TURN = 256
"""The requests after which a trainer goes to the back of the queue, so that none can starve others.
"""


@dataclass(slots=True)
class _Turn:
    """One trainer's batch of requests."""

    began_s: float
    active_s: float
    requests: int = 0


class ScoreQueue:
    """Passes requests to `start`, those of the oldest batch first."""

    def __init__(self, start: Callable[[bytes], asyncio.Future[bytes]]) -> None:
        self._start = start
        self._turns: dict[str, _Turn] = {}
        self._waiting: list[tuple[float, int, _Turn, bytes, asyncio.Future[bytes]]] = []
        self._numbers = itertools.count()
        self._running = 0

    async def answer(self, caller: str, request: bytes) -> bytes:
        """Return a request's result. Once started, it holds its place even if this is cancelled."""
        loop = asyncio.get_running_loop()
        now_s = loop.time()
        turn = self._turns.get(caller)
        if turn is None or now_s - turn.active_s > _IDLE_S or turn.requests >= _LONGEST_TURN:
            if len(self._turns) >= MAX_REMEMBERED_CALLERS:
                self._turns.clear()
            turn = _Turn(now_s, now_s)
            self._turns[caller] = turn
        turn.requests += 1
        result: asyncio.Future[bytes] = loop.create_future()
        entry = (turn.began_s, next(self._numbers), turn, request, result)
        heapq.heappush(self._waiting, entry)
        self._start_next()
        try:
            return await result
        finally:
            if result.cancelled():
                self._waiting = sorted(other for other in self._waiting if other is not entry)

    def _start_next(self) -> None:
        while self._waiting and self._running < _AT_ONCE:
            _, _, turn, request, result = heapq.heappop(self._waiting)
            self._running += 1
            self._start(request).add_done_callback(partial(self._finish, turn, result))

    def _finish(
        self, turn: _Turn, result: asyncio.Future[bytes], job: asyncio.Future[bytes]
    ) -> None:
        self._running -= 1
        turn.active_s = job.get_loop().time()
        self._start_next()
        error = job.exception()
        if result.cancelled():
            return
        if error is None:
            result.set_result(job.result())
        else:
            result.set_exception(error)
