"""The peer directory: participants, limits on non-members, and notifications of moved peers."""

import asyncio
from random import Random
from typing import Any, cast

import pytest

from psyche_p2p.common.clock import SystemClock
from psyche_p2p.common.errors import ResourceError
from psyche_p2p.common.ids import PeerId, RunId, Signature, Tier
from psyche_p2p.coordinator.membership import eject
from psyche_p2p.net.bulk.auth import MemberTrust
from psyche_p2p.net.dht.discovery import Discovery
from psyche_p2p.net.dht.records import FoundPeer
from psyche_p2p.node import peer_directory
from psyche_p2p.node.peer_directory import PeerDirectory
from psyche_p2p.wire import PeerRecord, Phase, Role
from tests.support.coordinator.world import (
    World,
    admit,
    identity,
    make_config,
    make_join,
    make_listed_config,
)
from tests.support.net.builders import make_person

NEWCOMER = identity(30)


def directory_of(world: World, me: PeerId) -> tuple[PeerDirectory, list[PeerId]]:
    nothing: Any = None
    trust = MemberTrust(SystemClock())
    directory, moved = PeerDirectory(world.run_id, me, nothing, trust, Random(0)), list[PeerId]()
    directory.on_moved.append(moved.append)
    return directory, moved


def test_ejected_member_is_no_longer_served() -> None:
    world, ejected = World.start(make_config(), 4), identity(2).peer_id
    world.run_until(Phase.TRAIN)
    directory, _ = directory_of(world, identity(1).peer_id)
    directory.follow(world.state)
    assert ejected in directory.participants()
    directory.follow(eject(world.state, ejected))
    assert ejected not in directory.participants()


class Crowd:
    """A DHT that lists a different peer at each lookup."""

    def __init__(self) -> None:
        self.looks = 0

    async def lookup(self, _: RunId) -> dict[PeerId, FoundPeer]:
        self.looks += 1
        person = make_person(f"stranger {self.looks}")
        record = PeerRecord(
            instance=1,
            roles=(Role.TRAINER,),
            tier=Tier(0),
            addresses=(),
            is_hub=False,
            certificate=person.tls.certificate_der,
            certificate_signature=Signature(person.tls.signature),
        )
        return {person.peer: FoundPeer(person.peer, record, (), 0.0)}


def test_only_a_bounded_number_of_non_members_is_queried(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(peer_directory, "MAX_NON_MEMBERS", 2)
    directory, _ = directory_of(World.start(make_config(), 4), identity(1).peer_id)
    directory._discovery = cast("Discovery", Crowd())

    async def look() -> list[PeerId]:
        await directory.look()
        return list(directory.join_endpoints())

    queried = [asyncio.run(look()) for _ in range(5)]
    assert [len(peers) for peers in queried] == [1, 2, 2, 2, 2]
    here = [make_person(f"stranger {look}").peer for look in range(1, 6)]
    assert [peers[0] for peers in queried] == here, "listed peers must come before departed ones"


def test_failed_trust_callback_is_retried() -> None:
    world, crowd = World.start(make_config(), 4), Crowd()
    directory, _ = directory_of(world, identity(1).peer_id)
    directory._discovery = cast("Discovery", crowd)
    member = make_person("stranger 1")
    directory._wanted = {member.peer: member.tls.fingerprint}
    tries = 0

    async def renew() -> None:
        nonlocal tries
        tries += 1
        if tries == 1:
            raise ResourceError("too many open files")

    directory._on_trust = renew
    with pytest.raises(ResourceError):
        asyncio.run(directory.look())
    for _ in range(3):
        asyncio.run(directory.look())
    assert tries == 2


def test_non_members_that_left_the_dht_are_evicted(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(peer_directory, "MAX_KNOWN", 3)
    world, crowd = World.start(make_config(), 4), Crowd()
    directory, _ = directory_of(world, identity(1).peer_id)
    directory._discovery = cast("Discovery", crowd)

    async def look() -> int:
        await directory.look()
        return len(directory.join_endpoints())

    assert [asyncio.run(look()) for _ in range(6)] == [1, 2, 3, 1, 2, 3]


def test_own_admission_clears_all_peers_backoff() -> None:
    """Members refuse the connections of everyone else."""
    world = World.start(make_listed_config(), 4)
    directory, moved = directory_of(world, NEWCOMER.peer_id)
    stranger = world.state
    directory.follow(stranger)
    assert moved == []
    world.decide(admit(NEWCOMER, make_join(), world.run_id))
    directory.follow(world.state)
    assert set(moved) == {member.peer for member in world.state.members} | {NEWCOMER.peer_id}
    moved.clear()
    directory.follow(world.state)
    assert moved == []
    directory.follow(stranger)
    assert moved == []
    directory.follow(world.state)
    assert moved


def test_rejoin_triggers_an_immediate_refresh() -> None:
    """It may have a new address, and its updates would be requested at the old one."""
    world = World.start(make_config(), 2)
    directory, _ = directory_of(world, identity(1).peer_id)
    directory.follow(world.state)
    directory._is_stale.clear()
    directory.follow(world.state)
    assert not directory._is_stale.is_set()
    world.decide(admit(identity(2), make_join(nonce=world.clock_ms + 1), world.run_id))
    directory.follow(world.state)
    assert directory._is_stale.is_set()
