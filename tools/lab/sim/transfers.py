"""Blob transfers that take time on the receiver's downlink and on their sources' uplinks.

Each link is a FIFO queue, and a transfer ends when both queues have passed it. As in a swarm, parts
of a blob come from the least busy of its holders, and a peer serves a blob while still fetching it.
That assumes that sources are well chosen and uplinks never idle, so the times are lower bounds.
"""

import random
from collections import Counter
from collections.abc import Callable, Hashable, Iterable, Sequence
from typing import NamedTuple, Protocol

from lab.sim.network import EventLoop, Network

GIVE_UP_MS = 2000
"""Timeout of the fetch of an unavailable blob."""
_SMALL_BYTES = 1 << 15
"""Smaller blobs overtake a queue: real links are shared between streams."""
_PARTS, _PART_BYTES = 4, 1 << 20
_RELAYS = 6
"""The sample of other fetchers that a fetch may use as sources."""


class Host(Protocol):
    """A peer, as a source of blobs."""

    is_online: bool
    is_honest: bool


class _Copy(NamedTuple):
    """A peer that holds a blob from some time on."""

    peer: int
    complete_ms: int = 0


class Transfers:
    """The queues and byte counters of all peers' links."""

    def __init__(
        self,
        loop: EventLoop,
        network: Network,
        hosts: Sequence[Host],
        uplink_of: Callable[[int], int],
        rng: random.Random,
    ) -> None:
        """`uplink_of` gives a peer's uplink in bytes a millisecond."""
        self._loop = loop
        self._network = network
        self._hosts = hosts
        self._uplink_of = uplink_of
        self._rng = rng
        self._uplink_free_ms: dict[int, float] = {}
        self._downlink_free_ms: dict[int, float] = {}
        self._relays: dict[Hashable, list[_Copy]] = {}
        self.sent_bytes = Counter[int]()
        self.received_bytes = Counter[int]()

    def fetch(
        self,
        target: int,
        blob: Hashable,
        size_bytes: int,
        origins: Iterable[int],
        on_done: Callable[[bool], None],
    ) -> None:
        """Fetch a blob, then call `on_done` with whether it arrived.

        It fails if no source is reachable at its start, or if none is left at its end.

        Args:
            origins: The peers that made the blob and are willing to serve it. Honest peers that
                fetch it serve it too.
        """
        now_ms, origins = self._loop.now_ms, tuple(origins)
        sources = [_Copy(origin) for origin in origins if self._can_serve(origin, target)]
        if not sources or self._uplink_of(sources[0].peer) < size_bytes:  # or it takes no time
            sources += self._find_relays(target, blob, 1 << 60)
        if not sources:
            self._loop.call_at(now_ms + GIVE_UP_MS, on_done, False)
            return
        copy = _Copy(target, self._reserve(target, size_bytes, sources))
        if self._hosts[target].is_honest:
            self._relays.setdefault(blob, []).append(copy)
        self._loop.call_at(copy.complete_ms, self._finish, copy, blob, origins, on_done)

    def _finish(
        self, copy: _Copy, blob: Hashable, origins: Sequence[int], on_done: Callable[[bool], None]
    ) -> None:
        target = copy.peer
        has_arrived = self._hosts[target].is_online and (
            any(self._can_serve(origin, target) for origin in origins)
            or bool(self._find_relays(target, blob, copy.complete_ms - 1))
        )
        if not has_arrived and self._hosts[target].is_honest:
            self._relays[blob].remove(copy)
        on_done(has_arrived)

    def _find_relays(self, target: int, blob: Hashable, complete_by_ms: int) -> list[_Copy]:
        """Return some reachable peers that fetch a blob, from a random place on."""
        relays, sources = self._relays.get(blob, ()), []
        first = int(self._rng.random() * len(relays))
        for place in range(first - len(relays), first):
            relay = relays[place]
            if relay.complete_ms <= complete_by_ms and self._can_serve(relay.peer, target):
                sources.append(relay)
                if len(sources) == _RELAYS:
                    break
        return sources

    def _can_serve(self, source: int, target: int) -> bool:
        return self._hosts[source].is_online and self._network.is_connected(source, target)

    def _reserve(self, target: int, size_bytes: int, sources: Sequence[_Copy]) -> int:
        """Queue a blob on the links, each part at the source that finishes it first."""
        now_ms, links, uplinks = self._loop.now_ms, self._network.links, self._uplink_free_ms
        parts = min(_PARTS, -(-size_bytes // _PART_BYTES))
        part_bytes, is_small = size_bytes // parts, size_bytes < _SMALL_BYTES

        def find_end_ms(source: _Copy) -> float:
            free_ms = now_ms if is_small else max(now_ms, uplinks.get(source.peer, 0))
            sent_ms = free_ms + part_bytes / self._uplink_of(source.peer)
            return max(sent_ms, source.complete_ms - links.latency_ms)

        takes_ms = size_bytes / links.bandwidth_bytes_per_ms
        free_ms = max(now_ms, self._downlink_free_ms.get(target, 0))
        self._downlink_free_ms[target] = free_ms + takes_ms
        ends_ms = (now_ms if is_small else free_ms) + takes_ms
        for _ in range(parts):
            source = min(sources, key=find_end_ms)
            ends_ms, peer = max(ends_ms, find_end_ms(source)), source.peer
            uplinks[peer] = max(now_ms, uplinks.get(peer, 0)) + part_bytes / self._uplink_of(peer)
            self.sent_bytes[peer] += part_bytes
        self.received_bytes[target] += size_bytes
        return int(ends_ms) + 2 * links.latency_ms
