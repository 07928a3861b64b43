"""A relay that belongs to no run: whom it serves, until their records expire, and where it is."""

from __future__ import annotations

import asyncio
from collections.abc import Mapping
from typing import Any

import pytest

from psyche_p2p.errors import Unavailable
from psyche_p2p.ids import PeerId, RunId, Signature, Tier
from psyche_p2p.net.dht.records import FoundPeer
from psyche_p2p.net.libp2p.multiaddr import parse_multiaddr
from psyche_p2p.net.relay import host
from psyche_p2p.net.relay.host import MAX_RUNS, RelayPlace, RunMembers, best_host, relaying
from psyche_p2p.wire import PeerRecord
from tests.manual_clock import ManualClock
from tests.net.relay.relays import CALLER, HIDDEN, RELAY, RUN

NOW_MS = 1_700_000_000_000
LIFE_S = 300.0


class Records:
    """A DHT's answers, counted."""

    def __init__(self) -> None:
        self.clock = ManualClock(NOW_MS)
        self.present: dict[RunId, set[PeerId]] = {RUN: {HIDDEN.peer_id}}
        self.looks = 0
        self.is_silent = False
        self.members = RunMembers(self.lookup, self.clock)

    async def lookup(self, run_id: RunId) -> Mapping[PeerId, FoundPeer]:
        self.looks += 1
        if self.is_silent:
            raise Unavailable("the DHT is silent")
        record = PeerRecord(1, (), Tier(0), (), (), b"", Signature(bytes(64)))
        expires_at_s = self.clock.time_ms() / 1000 + LIFE_S
        present = self.present.get(run_id, set())
        return {peer: FoundPeer(peer, record, (), expires_at_s) for peer in present}

    def look(self, run_id: RunId = RUN) -> None:
        asyncio.run(self.members.look_again(run_id))


def test_who_has_a_record_is_served_until_it_expires() -> None:
    records = Records()
    assert not records.members.is_member(RUN, HIDDEN.peer_id)
    records.look()
    assert records.members.is_member(RUN, HIDDEN.peer_id)
    assert not records.members.is_member(RUN, CALLER.peer_id)
    assert not records.members.is_member(RunId(b"o" * 32), HIDDEN.peer_id)
    records.clock.advance_ms(int(1000 * LIFE_S) + 1)
    assert not records.members.is_member(RUN, HIDDEN.peer_id)


def test_a_search_that_fails_or_misses_someone_takes_nobody_away() -> None:
    records = Records()
    records.look()
    records.clock.advance_ms(10_000)
    records.present[RUN] = {CALLER.peer_id}
    records.look()
    records.is_silent = True
    records.clock.advance_ms(10_000)
    records.look()
    assert all(records.members.is_member(RUN, one.peer_id) for one in (HIDDEN, CALLER))


def test_a_crowd_of_invented_runs_costs_few_searches_and_hinders_no_other() -> None:
    records = Records()
    records.look()
    for index in range(1000):
        records.look(RunId(index.to_bytes(32, "big")))
    assert records.looks < 30
    records.clock.advance_ms(int(1000 * LIFE_S) + 1)
    records.look()
    assert records.members.is_member(RUN, HIDDEN.peer_id)
    for _ in range(1000):
        records.look()
    assert records.looks < 40


def test_only_so_many_runs_are_remembered() -> None:
    records = Records()
    runs = [RunId(index.to_bytes(32, "big")) for index in range(MAX_RUNS + 5)]
    for run_id in runs:
        records.present[run_id] = {HIDDEN.peer_id}
        records.look(run_id)
        records.clock.advance_ms(10_000)
    served = [run_id for run_id in runs if records.members.is_member(run_id, HIDDEN.peer_id)]
    assert len(served) <= MAX_RUNS
    assert runs[-1] in served


def test_a_run_whose_circuits_are_open_is_not_forgotten_for_invented_ones() -> None:
    records = Records()
    records.look()
    for index in range(3 * MAX_RUNS):
        invented = RunId(index.to_bytes(32, "big"))
        records.present[invented] = {CALLER.peer_id}
        records.clock.advance_ms(500)
        records.look(invented)
        assert records.members.is_member(RUN, HIDDEN.peer_id), "asked each second"


class Announced:
    """Discovery as a relay needs it; what it is told can be waited for."""

    def __init__(self) -> None:
        self.told = asyncio.Queue[str | None]()

    async def announce_relay(self, address: str | None) -> None:
        self.told.put_nowait(address)

    async def lookup(self, _: RunId) -> Mapping[PeerId, FoundPeer]:
        return {}


async def test_a_relay_that_gets_another_address_says_so(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(host, "REFRESH_S", 0.01)
    discovery: Any = Announced()
    places = ["198.51.100.1", "127.0.0.1", "198.51.100.2"]  # offline in between

    async def find_host() -> str:
        return places.pop(0) if len(places) > 1 else places[0]

    place = RelayPlace("127.0.0.1", 0, find_host)
    async with relaying(RELAY.peer_id, discovery, place) as (server, _):
        for present in ("198.51.100.1", "198.51.100.2"):
            expected = f"relay/{present}:{server.port}/{RELAY.peer_id}"
            assert await discovery.told.get() == expected
    assert await discovery.told.get() is None


@pytest.mark.parametrize(
    ("known", "best"),
    [
        (["/ip4/127.0.0.1/tcp/1", "/ip4/192.0.2.1/tcp/1"], "192.0.2.1"),
        (["/ip6/::1/tcp/1", "/ip6/2001:db8::1/tcp/1"], "2001:db8::1"),
        (["/ip4/127.0.0.1/tcp/1"], "127.0.0.1"),
    ],
)
def test_others_are_not_told_an_address_that_only_this_machine_can_use(
    known: list[str], best: str
) -> None:
    assert best_host([parse_multiaddr(one) for one in known]) == best
