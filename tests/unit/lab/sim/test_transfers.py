"""Blob transfers in the simulator: queues on both links, relays, and sources that vanish."""

import random
from dataclasses import dataclass
from functools import partial

from lab.sim.network import EventLoop, LinkModel, Network
from lab.sim.transfers import Transfers

MB = 1_000_000


@dataclass
class Host:
    is_online: bool = True
    is_honest: bool = True


class Links:
    """Peers with these uplinks in kB/s, downlinks of 10 MB/s, and no latency."""

    def __init__(self, *uplinks: int) -> None:
        self.loop, self.hosts = EventLoop(), [Host() for _ in uplinks]
        rng, links = random.Random(0), LinkModel(latency_ms=0, bandwidth_bytes_per_ms=10_000)
        self.network = Network(self.loop, links, rng, lambda *_: None)
        self.transfers = Transfers(self.loop, self.network, self.hosts, uplinks.__getitem__, rng)
        self.arrived_ms: dict[tuple[int, str], int | None] = {}

    def fetch(self, target: int, blob: str, size_bytes: int, *origins: int) -> None:
        self.transfers.fetch(target, blob, size_bytes, origins, partial(self._note, target, blob))

    def run(self) -> list[int | None]:
        self.loop.run(10**6)
        return [self.arrived_ms[key] for key in sorted(self.arrived_ms)]

    def _note(self, target: int, blob: str, has_arrived: bool) -> None:
        self.arrived_ms[target, blob] = self.loop.now_ms if has_arrived else None


def test_blobs_queue_on_the_uplink_and_small_ones_overtake() -> None:
    links = Links(1000, 1000, 1000)
    links.fetch(1, "a", 8 * MB, 0)
    links.fetch(2, "b", 8 * MB, 0)
    links.fetch(2, "c", 1000, 0)
    assert links.run() == [8000, 16_000, 1]
    assert links.transfers.sent_bytes == {0: 16 * MB + 1000}
    assert links.transfers.received_bytes == {1: 8 * MB, 2: 8 * MB + 1000}


def test_blobs_queue_on_the_downlink() -> None:
    links = Links(100_000, 100_000, 1)
    links.fetch(2, "a", 10 * MB, 0)
    links.fetch(2, "b", 10 * MB, 1)
    assert links.run() == [1000, 2000]


def test_slow_origin_uploads_once_and_fetchers_relay() -> None:
    links = Links(100, 1000, 1000, 1000)
    for target in (1, 2, 3):
        links.fetch(target, "a", 8 * MB, 0)
    assert links.run() == [80_000] * 3
    assert links.transfers.sent_bytes[0] == 8 * MB


def test_blob_is_lost_if_its_origin_dies_before_any_copy_is_complete() -> None:
    links = Links(100, 1000, 1000)
    links.fetch(1, "a", 8 * MB, 0)
    links.fetch(2, "a", 8 * MB, 0)
    links.hosts[0].is_online = False
    assert links.run() == [None, None]


def test_only_honest_reachable_holders_relay() -> None:
    links = Links(*[1000] * 5)
    links.hosts[2].is_honest = False
    links.fetch(1, "a", MB, 0)
    links.fetch(2, "a", MB, 0)
    links.run()
    links.network.split([(2, 3)])
    links.fetch(3, "a", MB)
    links.fetch(4, "a", MB)
    links.loop.run(2 * 10**6)
    assert links.arrived_ms[3, "a"] is None
    assert links.arrived_ms[4, "a"] is not None
