"""The outbox of a member: the ordered effects of one input, and its timers."""

import heapq
from collections.abc import Callable
from typing import Any

from psyche_p2p.consensus import Signer
from psyche_p2p.coordinator.mempool import Mempool
from psyche_p2p.member.effects import Effect, Send, SetTimer
from psyche_p2p.wire import Envelope


class Actions:
    """Collects effects and timers for all parts of a member; the driver performs them."""

    def __init__(self, signer: Signer, mempool: Mempool) -> None:
        self._signer = signer
        self._mempool = mempool
        self._effects: list[Effect] = []
        self._timers: list[tuple[int, int, Callable[..., None], tuple[Any, ...]]] = []
        """A heap of (time, sequence number, call, arguments)."""
        self._timer_count = 0
        self._armed_ms: int | None = None
        """The time of the driver's one timer, if it is set."""
        self.now_ms = 0
        """The driver's monotonic clock at the input being handled."""
        self.wall_ms = 0
        """The wall-clock time at that input. Unlike `now_ms` it can jump, so no timer uses it."""
        self.has_published = False
        """True if a new statement was published since the last `take_effects`."""

    def do(self, effect: Effect) -> None:
        """Append an effect."""
        self._effects.append(effect)

    def take_effects(self) -> list[Effect]:
        """Return and clear the pending effects, to be performed in order."""
        effects = self._effects
        self._effects = []
        self.has_published = False
        return effects

    def publish(self, message: Any) -> Envelope:
        """Sign a statement, add it to the local mempool, and broadcast it."""
        envelope = self._signer.seal(message)
        self._mempool.take(envelope)
        self.has_published = True
        self.do(Send(envelope))
        return envelope

    # Time

    def after(self, delay_ms: int, call: Callable[..., None], *arguments: Any) -> None:
        """Schedule a call after a delay; it runs while a `TimerFired` input is handled."""
        self.at(self.now_ms + delay_ms, call, *arguments)

    def at(self, time_ms: int, call: Callable[..., None], *arguments: Any) -> None:
        """Schedule a call at this time, or as soon after it as possible."""
        self._timer_count += 1  # equal times keep their order
        heapq.heappush(self._timers, (time_ms, self._timer_count, call, arguments))

    @property
    def overdue_ms(self) -> int:
        """The time by which the driver's timer is late."""
        return 0 if self._armed_ms is None else max(0, self.now_ms - self._armed_ms)

    def fire(self) -> None:
        """Run every call that is due."""
        self._armed_ms = None
        while self._timers and self._timers[0][0] <= self.now_ms:
            _, _, call, arguments = heapq.heappop(self._timers)
            call(*arguments)

    def arm(self, deadline_ms: int | None) -> None:
        """Emit a `SetTimer` for the next call or this deadline, unless an earlier one is set."""
        earliest = deadline_ms
        if self._timers and (earliest is None or self._timers[0][0] < earliest):
            earliest = self._timers[0][0]
        if earliest is not None and (self._armed_ms is None or earliest < self._armed_ms):
            self._armed_ms = earliest
            self.do(SetTimer(earliest))
