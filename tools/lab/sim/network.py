"""Virtual time, and a network with delay, loss, duplication, reordering and partitions."""

import heapq
import random
from collections.abc import Callable, Collection, Iterable
from dataclasses import dataclass
from typing import Any

from psyche_p2p.common.ids import Height
from psyche_p2p.wire import DecidedBlock, Envelope

_REORDERED_DELAYS = 4
"""A message that is overtaken arrives up to this many link delays late."""
_RETRANSMISSION_MS = 200
"""The least retransmission timeout of TCP on Linux."""
_PULL_BYTES = 60
_SIGNATURE_BYTES = 100
_BLOCK_BYTES = 300


class EventLoop:
    """A queue of timed calls; calls due at the same millisecond run in FIFO order."""

    def __init__(self) -> None:
        self.now_ms = 0
        self.event_count = 0
        self._queue: list[tuple[int, int, Callable[..., None], tuple[Any, ...]]] = []
        self._entered = 0
        self.is_stopped = False

    def call_at(self, time_ms: int, call: Callable[..., None], *arguments: Any) -> None:
        """Schedule a call at `time_ms`, or now if that has passed."""
        self._entered += 1
        due = max(time_ms, self.now_ms)
        heapq.heappush(self._queue, (due, self._entered, call, arguments))

    def stop(self) -> None:
        """Stop after the current call."""
        self.is_stopped = True

    def run(self, until_ms: int) -> None:
        """Run the calls due up to `until_ms`, or until stopped."""
        queue = self._queue
        while queue and queue[0][0] <= until_ms and not self.is_stopped:
            self.now_ms, _, call, arguments = heapq.heappop(queue)
            self.event_count += 1
            call(*arguments)
        if not self.is_stopped:
            self.now_ms = max(self.now_ms, until_ms)


@dataclass(frozen=True, slots=True)
class Pull:
    """A request for the decided blocks from `height` on."""

    height: Height


@dataclass(frozen=True, slots=True)
class Blocks:
    """The response to a `Pull`."""

    blocks: tuple[DecidedBlock, ...]


def size_bytes(message: Any) -> int:
    """Return a message's wire size: exact for envelopes, estimated otherwise."""
    if isinstance(message, Envelope):
        return len(message.raw)
    if isinstance(message, Blocks):
        return _PULL_BYTES + sum(_size_of_decided(decided) for decided in message.blocks)
    return _PULL_BYTES


def _size_of_decided(decided: DecidedBlock) -> int:
    commands = sum(map(len, decided.block.commands))
    return _BLOCK_BYTES + commands + _SIGNATURE_BYTES * len(decided.certificate.signatures)


@dataclass(frozen=True, slots=True)
class LinkModel:
    """The latency, loss and bandwidth of every link."""

    latency_ms: int = 50
    jitter_ms: int = 10
    loss: float = 0.0
    duplication: float = 0.0
    reordering: float = 0.0
    bandwidth_bytes_per_ms: int = 12_500
    """Of the downlink; `Schedule.uplinks` has the other direction."""


class Network:
    """A simulated network between numbered peers, with message and byte counters."""

    def __init__(
        self,
        loop: EventLoop,
        links: LinkModel,
        rng: random.Random,
        deliver: Callable[[int, int, Any], None],
    ) -> None:
        self._loop = loop
        self.links = links
        self._rng = rng
        self._deliver = deliver
        self._side: dict[int, int] = {}
        self.loss = links.loss
        self.message_count = 0
        self.byte_count = 0

    def split(self, sides: Iterable[Iterable[int]]) -> None:
        """Partition the network into `sides`; unlisted peers form one more side."""
        self._side = {peer: number for number, side in enumerate(sides, 1) for peer in side}

    def heal(self) -> None:
        """End all partitions and restore the links' base loss rate."""
        self._side = {}
        self.loss = self.links.loss

    def is_connected(self, source: int, target: int) -> bool:
        """Return True if no partition separates the two peers."""
        return self._side.get(source) == self._side.get(target)

    def send(self, source: int, targets: Collection[int], message: Any, size_bytes: int) -> None:
        """Send a message to each target. A later partition does not stop it in flight."""
        self.message_count += len(targets)
        self.byte_count += size_bytes * len(targets)
        draw, loss, duplication = self._rng.random, self.loss, self.links.duplication
        arriving: dict[int, list[int]] = {}
        for target in targets:
            if self._side and not self.is_connected(source, target):
                continue
            if loss and draw() < loss:
                continue
            arriving.setdefault(self._draw_delay_ms(draw), []).append(target)
            if duplication and draw() < duplication:
                arriving.setdefault(self._draw_delay_ms(draw), []).append(target)
        for delay_ms, reached in arriving.items():
            self._loop.call_at(
                self._loop.now_ms + delay_ms, self._deliver_to, source, reached, message
            )

    def send_reliably(self, size_bytes: int, rng: random.Random) -> int:
        """Count one message of a call, and return its delay, to which a loss adds."""
        self.message_count += 1
        self.byte_count += size_bytes
        delay_ms = self._draw_delay_ms(rng.random)
        return delay_ms + _RETRANSMISSION_MS if rng.random() < self.loss else delay_ms

    def _draw_delay_ms(self, draw: Callable[[], float]) -> int:
        links = self.links
        delay_ms = links.latency_ms + int(draw() * (links.jitter_ms + 1))
        if links.reordering and draw() < links.reordering:
            delay_ms += int(draw() * _REORDERED_DELAYS * links.latency_ms)
        return delay_ms

    def _deliver_to(self, source: int, targets: list[int], message: Any) -> None:
        for target in targets:
            self._deliver(source, target, message)
