"""Discovery between real daemons: found by run, kept up, healed, and clear about what is wrong."""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncIterator, Sequence
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

import pytest

from psyche_p2p.clock import SystemClock
from psyche_p2p.errors import ConfigError, ResourceError, Unavailable
from psyche_p2p.ids import RunId, Signature, Tier
from psyche_p2p.net.dht import storage as dht_storage
from psyche_p2p.net.dht.discovery import Discovery
from psyche_p2p.net.dht.node import MAX_KEYS_PER_CALL, Dht, DHTNode, PeerID, dht_pb2
from psyche_p2p.net.dht.records import (
    RELAYS_KEY,
    RecordValidator,
    found_peer,
    found_relays,
    run_key,
    subkey_of,
)
from psyche_p2p.net.libp2p.daemon import Daemon, DaemonConfig
from psyche_p2p.net.libp2p.multiaddr import Multiaddr, parse_multiaddr
from psyche_p2p.wire import PeerRecord, Role, encode
from tests.net.real import (
    LOOPBACK,
    daemon_of,
    identity_of,
    kill,
    kill_for_good,
    standing_still,
    until,
)

pytestmark = pytest.mark.slow  # a daemon a peer
RUN, OTHER_RUN = RunId(b"r" * 32), RunId(b"o" * 32)
LIFE_S = 30.0


class WrongClock(SystemClock):
    """A clock that is off by so much."""

    def __init__(self, offset_s: float) -> None:
        self._offset_ms = int(offset_s * 1000)

    def time_ms(self) -> int:
        return super().time_ms() + self._offset_ms


def record(addresses: Sequence[str], instance: int = 1) -> PeerRecord:
    return PeerRecord(
        instance=instance,
        roles=(Role.TRAINER,),
        tier=Tier(0),
        addresses=tuple(addresses),
        bulk_addresses=(),
        certificate=b"",
        certificate_signature=Signature(bytes(64)),
    )


def address_of(daemon: Daemon) -> Multiaddr:
    return parse_multiaddr(f"{daemon.listen[0]}/p2p/{daemon.peer_id}")


def discovery_of(daemon: Daemon, *bootstrap: Multiaddr, **options: Any) -> Discovery:
    return Discovery(daemon, bootstrap, look_around_s=0.2, **options)


@asynccontextmanager
async def swarm(*names: str) -> AsyncIterator[list[tuple[Daemon, Discovery]]]:
    """Peers that all know the first."""
    async with AsyncExitStack() as stack:
        daemons = await asyncio.gather(
            *(stack.enter_async_context(daemon_of(name)) for name in names)
        )
        seed = address_of(daemons[0])
        yield [
            (daemon, await stack.enter_async_context(discovery_of(daemon, seed)))
            for daemon in daemons
        ]


async def announce(daemon: Daemon, discovery: Discovery, run_id: RunId = RUN) -> None:
    await discovery.announce(run_id, record(await discovery.own_addresses()), LIFE_S)


async def finds(discovery: Discovery, *daemons: Daemon) -> bool:
    return set(await discovery.lookup(RUN)) == {daemon.peer_id for daemon in daemons}


async def test_peers_find_each_other_by_run_and_connect() -> None:
    async with swarm("seed", "alice", "bob", "carol") as ((_, at_seed), alice, bob, carol):
        await announce(*alice)
        await announce(*bob)
        await announce(*carol, OTHER_RUN)
        await until(lambda: finds(at_seed, alice[0], bob[0]))
        found = (await at_seed.lookup(RUN))[alice[0].peer_id]
        assert found.addresses == alice[0].listen
        assert set(await alice[1].lookup(OTHER_RUN)) == {carol[0].peer_id}
        await until(lambda: is_connected(alice[0], bob[0]))


async def test_a_relay_is_found_by_everyone_for_as_long_as_it_relays(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Also while nobody takes what it says of its run: a stranger may have filled that list."""
    really = Dht.store

    async def store(self: Dht, key: str, *rest: Any) -> bool:
        return key == RELAYS_KEY and await really(self, key, *rest)

    monkeypatch.setattr(Dht, "store", store)
    monkeypatch.setattr("psyche_p2p.net.dht.discovery.RELAY_LIFE_S", 3.0)
    async with swarm("seed", "alice") as ((seed, at_seed), (_, at_alice)):
        await announce(seed, at_seed)
        address = f"relay/127.0.0.1:4002/{seed.peer_id}"
        await at_seed.announce_relay(address)
        first_s = time.time()

        async def is_found_and_renewed() -> bool:
            found = await at_alice._require_dht().get(RELAYS_KEY)
            ends_s = max((expires_at_s for _, expires_at_s in found.values()), default=0.0)
            return found_relays(found) == (address,) and ends_s > first_s + 3.5

        await until(is_found_and_renewed)
        assert await at_alice.find_relays() == (address,)


async def test_a_relay_that_nobody_lists_tries_once_a_second(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """A stranger may have filled the list, or the clock have been set back."""

    async def refuse(*_: object) -> bool:
        return False

    monkeypatch.setattr(Dht, "store", refuse)
    async with daemon_of("alice") as alice, Discovery(alice) as discovery:
        await discovery.announce_relay(f"relay/127.0.0.1:4002/{alice.peer_id}")
        assert discovery._pause_s() > 0.5


async def test_a_peer_that_becomes_a_client_is_found_and_finds_others() -> None:
    async with swarm("seed", "alice", "bob") as (_, (alice, at_alice), (bob, at_bob)):
        await announce(alice, at_alice)
        await announce(bob, at_bob)
        assert await serves_the_dht(at_bob, alice)
        await at_alice.become_client()
        assert not await serves_the_dht(at_bob, alice)
        client = at_alice._require_dht()
        await at_alice.become_client()
        assert at_alice._require_dht() is client, "a socket more each time that it moves"
        revised = replace(record(()), bulk_addresses=("192.0.2.1:4002",))
        await at_alice.revise(RUN, revised)

        async def is_found() -> bool:
            found = (await at_bob.lookup(RUN)).get(alice.peer_id)
            return found is not None and found.record == revised

        await until(is_found)
        await until(lambda: finds(at_alice, alice, bob))
        assert alice.generation == 0


async def test_a_client_finds_others_again_after_all_whom_it_knows_stood_still(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Nobody asks a client anything, and so reminds it of them; its connections live on."""
    monkeypatch.setattr("psyche_p2p.net.dht.node.RPC_TIMEOUT_S", 0.3)
    async with swarm("seed", "alice", "bob") as ((seed, _), (_, at_alice), (bob, at_bob)):
        await announce(bob, at_bob)
        await at_alice.become_client()
        await until(lambda: finds(at_alice, bob))

        async def knows_nobody() -> bool:
            await at_alice.lookup(RUN)
            return at_alice._require_dht().is_alone

        with standing_still(seed), standing_still(bob):
            await until(knows_nobody)
        await until(lambda: finds(at_alice, bob))


async def serves_the_dht(asker: Discovery, asked: Daemon) -> bool:
    """Whether one peer answers another's questions about the DHT."""
    try:
        await asker._require_dht().meet(asked.peer_id)
    except Unavailable:
        return False
    return True


async def is_connected(daemon: Daemon, other: Daemon) -> bool:
    return other.peer_id in await daemon.control.connected_peers()


async def test_after_a_daemon_was_killed_the_peer_is_discoverable_within_five_seconds() -> None:
    async with swarm("seed", "alice", "bob") as ((seed, _), (alice, at_alice), (_, at_bob)):
        await announce(alice, at_alice)
        began = time.monotonic()
        kill(alice)
        await alice.running(after_generation=0)
        await until(lambda: is_connected(alice, seed))
        await until(lambda: finds(at_bob, alice))
        await until(lambda: finds(at_alice, alice))
        assert time.monotonic() - began < 5.0


async def test_a_dht_that_hears_nothing_any_more_begins_anew() -> None:
    async with swarm("seed", "alice") as (_, (alice, at_alice)):
        await announce(alice, at_alice)
        at_alice._require_dht()._p2p._client.control._read_task.cancel()
        await alice.running(after_generation=0)
        await until(lambda: finds(at_alice, alice))


async def test_a_lookup_during_the_daemons_death_fails_at_once_and_shutdown_is_quick() -> None:
    async with AsyncExitStack() as stack:
        seed, alice = [await stack.enter_async_context(daemon_of(n)) for n in ("seed", "alice")]
        await stack.enter_async_context(discovery_of(seed))
        at_alice = await stack.enter_async_context(discovery_of(alice, address_of(seed)))
        lookups = [asyncio.create_task(at_alice.lookup(RUN)) for _ in range(20)]
        kill(alice)
        began = time.monotonic()
        results = await asyncio.gather(*lookups, return_exceptions=True)
        assert time.monotonic() - began < 3.0
        assert {type(result) for result in results} <= {dict, Unavailable}
        closing = time.monotonic()
    assert time.monotonic() - closing < 3.0


async def test_records_outlive_the_death_of_a_third_of_the_swarm() -> None:
    async with swarm("seed", "a", "b", "c", "d", "e") as peers:
        for daemon, discovery in peers[:4]:
            await announce(daemon, discovery)
        for daemon, _ in peers[4:]:
            kill_for_good(daemon)
        alive = [daemon for daemon, _ in peers[:4]]
        await until(lambda: finds(peers[3][1], *alive))


async def test_a_record_is_written_again_before_it_expires() -> None:
    async with swarm("seed", "alice") as ((_, at_seed), (alice, at_alice)):
        await at_alice.announce(RUN, record(await at_alice.own_addresses()), life_s=3.0)
        first = (await at_seed.lookup(RUN))[alice.peer_id].expires_at_s

        async def is_renewed() -> bool:
            return (await at_seed.lookup(RUN))[alice.peer_id].expires_at_s > first

        await until(is_renewed)
        assert time.time() < first, "it was written again only after it had expired"


async def test_a_record_that_nobody_took_at_first_is_published_soon(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    really, refused = Dht.store, list[str]()

    async def store(self: Dht, key: str, *rest: Any) -> bool:
        if len(refused) < 2:
            refused.append(key)
            return False
        return await really(self, key, *rest)

    async with swarm("seed", "alice") as ((_, at_seed), (alice, at_alice)):
        monkeypatch.setattr(Dht, "store", store)
        await announce(alice, at_alice)
        await until(lambda: finds(at_seed, alice))
    assert len(refused) == 2


async def test_one_bootstrap_address_that_works_is_enough() -> None:
    async with daemon_of("seed") as seed, daemon_of("alice") as alice:
        dead = [
            parse_multiaddr(f"/ip4/127.0.0.1/tcp/{port}/p2p/{identity_of('dead').peer_id}")
            for port in (1, 2, 3)
        ]
        async with (
            discovery_of(seed),
            discovery_of(alice, *dead, address_of(seed)) as at_alice,
        ):
            await announce(alice, at_alice)
            assert await finds(at_alice, alice)


async def test_two_swarms_that_formed_apart_become_one() -> None:
    (reserved,) = LOOPBACK
    async with daemon_of("left") as left, daemon_of("right-seed") as once:
        reserved = once.listen[0]  # known, and soon out of reach
        far = address_of(once)
        async with discovery_of(left, address_of(left), far) as at_left:
            await announce(left, at_left)
            await once.__aexit__()
            config = DaemonConfig(once.config.identity, listen=(reserved,))
            async with Daemon(config) as right, discovery_of(right) as at_right:
                await announce(right, at_right)
                await until(lambda: finds(at_left, left, right))
                await until(lambda: finds(at_right, left, right))


@pytest.mark.parametrize(("offset_s", "words"), [(3600, "ahead of"), (-3600, "behind")])
async def test_a_clock_an_hour_off_is_reported_as_such(offset_s: float, words: str) -> None:
    async with daemon_of("seed") as seed, daemon_of("alice") as alice, discovery_of(seed):
        with pytest.raises(ResourceError) as caught:
            async with discovery_of(alice, address_of(seed), clock=WrongClock(offset_s)):
                pass
    assert f"clock is 3600 s {words} the swarm's" in str(caught.value)
    assert "timedatectl" in caught.value.cure


async def test_another_peer_behind_the_bootstrap_address_is_one_line() -> None:
    async with daemon_of("seed") as seed, daemon_of("alice") as alice, discovery_of(seed):
        wrong = parse_multiaddr(f"{seed.listen[0]}/p2p/{identity_of('ghost').peer_id}")
        with pytest.raises(ConfigError, match="another peer than 12D3KooW"):
            async with discovery_of(alice, wrong):
                pass


async def test_a_list_of_which_nothing_works_says_so(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("psyche_p2p.net.dht.discovery.JOIN_PATIENCE_S", 0.3)
    ghost = identity_of("ghost").peer_id
    dead = [parse_multiaddr(f"/ip4/127.0.0.1/tcp/{port}/p2p/{ghost}") for port in (1, 2)]

    async with daemon_of("alice") as alice:
        with pytest.raises(Unavailable, match="none of 2 bootstrap addresses") as caught:
            async with discovery_of(alice, *dead):
                pass
        assert "nobody listens there" in str(caught.value)


async def test_an_identity_in_use_is_one_line_and_an_old_record_is_no_obstacle() -> None:
    async with swarm("seed", "alice") as ((seed, _), (alice, at_alice)):
        await announce(alice, at_alice)
        async with daemon_of("alice") as twin, discovery_of(twin, address_of(seed)) as at_twin:
            addresses = await at_twin.own_addresses()
            with pytest.raises(ResourceError, match="is in use by the peer at"):
                await at_twin.announce(RUN, record(addresses, instance=2), LIFE_S)
            alices_port = alice.listen[0]
        await at_alice.__aexit__()
        await alice.__aexit__()
        async with daemon_of("alice") as again, discovery_of(again, address_of(seed)) as later:
            assert again.listen[0] != alices_port
            addresses = await later.own_addresses()
            await later.announce(RUN, record(addresses, instance=2), LIFE_S)
            assert (await later.lookup(RUN))[again.peer_id].record.instance == 2


async def test_our_record_from_an_earlier_life_is_nobody_elses(
    caplog: pytest.LogCaptureFixture,
) -> None:
    """It may outlast the new one, or be all that some nodes have."""
    complaint = "another process uses this identity"

    async with swarm("seed", "alice") as (_, (alice, at_alice)):
        addresses = await at_alice.own_addresses()

        async def write(instance: int, until_s: float) -> None:
            dht, value = at_alice._require_dht(), encode(record(addresses, instance))
            assert await dht.store(run_key(RUN), subkey_of(alice.peer_id), value, until_s)

        async def has_complained() -> bool:
            with suppress(Unavailable):  # the record there lasts longer than ours
                await at_alice._refresh(RUN)
            return complaint in caplog.text

        now_s = time.time()
        await write(1, now_s + 2 * LIFE_S)
        await at_alice.announce(RUN, record(addresses, instance=2), LIFE_S)
        assert not await has_complained()
        await at_alice.announce(RUN, record(addresses, instance=2), 3 * LIFE_S)
        assert not await has_complained()
        await write(3, now_s + 4 * LIFE_S)
        assert await has_complained()


@pytest.mark.parametrize("is_first", [True, False])
async def test_who_comes_back_finds_those_it_met_though_nobody_it_was_told_of_is_there(
    *, is_first: bool
) -> None:
    met: list[Sequence[Multiaddr]] = []

    async def is_met() -> bool:
        return bool(met)

    async with swarm("seed", "bob") as ((seed, at_seed), (bob, at_bob)):
        await announce(bob, at_bob)
        async with daemon_of("carol") as carol:
            place = discovery_of(carol, address_of(seed), on_met=met.append)
            async with place as at_carol:
                await announce(carol, at_carol)
                await until(is_met)
        await at_seed.__aexit__()
        kill_for_good(seed)
        told = () if is_first else (address_of(seed),)
        async with (
            daemon_of("carol") as again,
            discovery_of(again, *told, met_before=met[-1]) as at_carol,
        ):

            async def is_found() -> bool:
                return bob.peer_id in await at_carol.lookup(RUN)

            await until(is_found)


async def test_two_that_began_alone_meet_when_one_hears_of_the_other() -> None:
    async with (
        daemon_of("alice") as alice,
        daemon_of("bob") as bob,
        discovery_of(alice) as at_alice,
        discovery_of(bob) as at_bob,
    ):
        await announce(bob, at_bob)
        at_alice.hear_of([address_of(alice), address_of(bob)])
        assert at_alice._met_before == (address_of(bob),), "not of itself"
        await until(partial(finds, at_alice, bob))


async def test_halves_that_came_back_apart_meet_again() -> None:
    """Carol has company, and so looks for those from earlier only now and then."""

    async with (
        swarm("alice", "bob") as ((alice, at_alice), bob),
        swarm("carol", "dave") as ((_, at_carol), dave),
    ):
        await announce(*bob)
        await announce(*dave)
        assert await finds(at_alice, bob[0])
        at_carol._met_before, at_carol._reunion_at = (address_of(alice),), 0.0
        await until(partial(finds, at_alice, bob[0], dave[0]))


async def test_a_run_is_found_by_its_name_and_the_most_populous_comes_first() -> None:
    async with swarm("a", "b", "c") as peers:
        for index, (daemon, discovery) in enumerate(peers):
            run_id, name = (RUN, "ours") if index < 2 else (RunId(bytes([7] * 32)), "theirs")
            addresses = [str(address) for address in daemon.listen]
            await discovery.announce(run_id, record(addresses), 60, name)

        async def are_found() -> bool:
            found = await peers[2][1].find_runs()
            return [(run.name, run.peers) for run in found] == [("ours", 2), ("theirs", 1)]

        await until(are_found)
        assert (await peers[2][1].find_runs())[0].run_id == RUN


async def test_a_stranger_cannot_write_under_anothers_name_nor_without_one() -> None:
    async with swarm("seed", "alice", "eve") as (_, (alice, at_alice), (_, at_eve)):
        await announce(alice, at_alice)
        dht, until_s = at_eve._require_dht(), time.time() + 600
        assert not await dht.store(run_key(RUN), subkey_of(alice.peer_id), b"evil", until_s)
        assert not await dht.store(run_key(RUN), b"plain", b"evil", until_s)
        assert (await at_eve.lookup(RUN))[alice.peer_id].addresses == alice.listen


async def test_a_node_that_does_not_start_leaves_no_connection(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async def fail(**_: object) -> None:
        raise asyncio.TimeoutError

    def count_files() -> int:
        return len(list(Path("/proc/self/fd").iterdir()))

    async with daemon_of("alice") as daemon:
        before = count_files()
        validator = RecordValidator(identity_of("alice"), SystemClock())
        monkeypatch.setattr(DHTNode, "create", fail)
        with pytest.raises(Unavailable, match="daemon is not running"):
            await Dht.start(daemon.control.path, validator)

        async def is_closed() -> bool:
            return count_files() == before

        await until(is_closed)


class ManyNames(RecordValidator):
    """Signs whatever its one owner writes, each entry under a name that it has invented."""

    def __init__(self, count: int) -> None:
        people = [identity_of(f"stranger {number}") for number in range(count)]
        self.signers = {one.peer_id: RecordValidator(one, SystemClock()) for one in people}
        super().__init__(people[0], SystemClock())

    def sign_value(self, entry: Any) -> bytes:
        owner = self._owner(entry)
        assert owner is not None
        return self.signers[owner].sign_value(entry)


async def write_under(names: ManyNames, daemon: Daemon, known: Daemon, *, is_cached: bool) -> None:
    """Fill a run's key, as somebody who keeps nothing, or that of the others' caches."""
    dht = await Dht.start(daemon.control.path, names, is_client=True)
    protocol = dht._node.protocol
    protocol.call_store = partial(protocol.call_store, in_cache=is_cached)
    await dht.meet(known.peer_id)
    until_s, value = time.time() + 600, encode(record(()))
    for peer in names.signers:
        await dht.store(run_key(RUN), subkey_of(peer), value, until_s)
    dht.abandon()  # or its socket is found open whenever garbage is collected


@pytest.mark.parametrize("is_cached", [False, True])
async def test_a_run_is_found_whose_key_a_stranger_had_filled_before_it_began(
    monkeypatch: pytest.MonkeyPatch, *, is_cached: bool
) -> None:
    """The cache was believed before anything else, and had no bounds."""
    monkeypatch.setattr(dht_storage, "MAX_ENTRIES", 8)

    async with (
        swarm("seed", "alice", "bob") as ((seed, _), alice, bob),
        daemon_of("eve") as eve,
    ):
        await eve.control.connect(seed.peer_id, seed.listen)
        await write_under(ManyNames(40), eve, seed, is_cached=is_cached)
        for daemon, discovery in (alice, bob):
            await announce(daemon, discovery)
            await discovery.lookup(RUN)
        async with daemon_of("carol") as carol, discovery_of(carol, address_of(seed)) as hers:
            found = await hers.lookup(RUN)
        assert {alice[0].peer_id, bob[0].peer_id} <= found.keys()
        assert len(found) <= 3 * 8, "of each node as much as it keeps"


async def test_nobody_asks_for_a_thousand_full_keys_at_once() -> None:
    """Each takes 2 MiB to answer, and the same one may be named again and again."""

    async with swarm("seed", "eve") as ((seed, _), (_, at_eve)):
        protocol = at_eve._require_dht()._node.protocol
        asked = PeerID.from_base58(seed.peer_id), protocol.node_id
        for count, is_answered in ((MAX_KEYS_PER_CALL, True), (MAX_KEYS_PER_CALL + 1, False)):
            answer = await protocol.call_find(asked[0], [asked[1]] * count)
            assert (answer is not None) == is_answered


async def test_whoever_asks_and_gives_up_leaves_nothing_behind() -> None:
    async with swarm("seed", "eve") as ((seed, at_seed), (_, at_eve)):
        eve, handlers = at_eve._require_dht(), at_seed._require_dht()._p2p._client.control
        request = dht_pb2.PingRequest(peer=eve._node.protocol.node_info, validate=True)
        asked = (
            PeerID.from_base58(seed.peer_id),
            "DHTProtocol.rpc_ping",
            request.SerializeToString(),
        )
        for _ in range(20):
            asking = asyncio.create_task(eve._p2p._client.call_unary_handler(*asked))
            while not handlers._handler_tasks:  # noqa: ASYNC110 - hivemind has no event for it
                await asyncio.sleep(0)
            asking.cancel()
            while handlers._handler_tasks:  # noqa: ASYNC110
                await asyncio.sleep(0)


async def test_a_crowd_that_nobody_can_reach_does_not_part_a_run() -> None:
    async with swarm("alice") as ((alice, at_alice),), daemon_of("bob") as bob:
        nowhere = record(["/ip4/127.0.0.1/tcp/1"])
        crowd = [identity_of(f"stranger {number}").peer_id for number in range(40)]
        found = {peer: found_peer(peer, encode(nowhere), 0.0) for peer in crowd}
        here = record([str(address) for address in bob.listen])
        found[bob.peer_id] = found_peer(bob.peer_id, encode(here), 0.0)

        async def is_one_mesh() -> bool:
            await at_alice._connect_neighbours(found)
            return await is_connected(alice, bob)

        await until(is_one_mesh)
