"""Discovery between real daemons: lookup by run, republishing, recovery and error messages."""

import asyncio
import gc
import time
from collections.abc import AsyncIterator, Sequence
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

import pytest

from psyche_p2p.common.clock import SystemClock
from psyche_p2p.common.errors import ConfigError, ResourceError, Unavailable
from psyche_p2p.common.ids import EpochIndex, RunId, Signature, Tier
from psyche_p2p.net.dht import storage as dht_storage
from psyche_p2p.net.dht.discovery import Discovery
from psyche_p2p.net.dht.node import MAX_KEYS_PER_CALL, Dht, DHTNode, PeerID, dht_pb2
from psyche_p2p.net.dht.records import (
    RecordValidator,
    parse_peer_record,
    run_key,
    subkey_of,
)
from psyche_p2p.net.gossip.carrier import carry_runs
from psyche_p2p.net.libp2p.daemon import Daemon, DaemonConfig
from psyche_p2p.net.libp2p.multiaddr import Multiaddr, parse_multiaddr
from psyche_p2p.net.tasks import cancel_all
from psyche_p2p.wire import PeerRecord, Role, Withdraw, encode
from tests.support.net.gossip import SigningGossip, gossip_of
from tests.support.net.real import (
    LOOPBACK,
    daemon_of,
    identity_of,
    kill,
    kill_for_good,
    suspended,
    until,
)
from tests.support.net.streams import NOWHERE
from tests.support.timeouts import NEVER_S

RUN, OTHER_RUN = RunId(b"r" * 32), RunId(b"o" * 32)
LIFE_S = 30.0


class WrongClock(SystemClock):
    """A clock with a fixed offset."""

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
        is_hub=False,
        certificate=b"",
        certificate_signature=Signature(bytes(64)),
    )


def address_of(daemon: Daemon) -> Multiaddr:
    return parse_multiaddr(f"{daemon.listen[0]}/p2p/{daemon.peer_id}")


def discovery_of(daemon: Daemon, *bootstrap: Multiaddr, **options: Any) -> Discovery:
    return Discovery(daemon, bootstrap, redial_interval_s=0.2, **options)


@asynccontextmanager
async def swarm(*names: str) -> AsyncIterator[list[tuple[Daemon, Discovery]]]:
    """Start peers that all bootstrap from the first."""
    async with AsyncExitStack() as stack:
        daemons = await asyncio.gather(
            *(stack.enter_async_context(daemon_of(name)) for name in names)
        )
        seed = address_of(daemons[0])
        yield [
            (daemon, await stack.enter_async_context(discovery_of(daemon, seed)))
            for daemon in daemons
        ]


def addresses_of(discovery: Discovery) -> list[str]:
    return [str(address) for address in discovery.paths.own.addresses()]


async def set_reachable(discovery: Discovery, *, is_reached: bool) -> None:
    """Set the result of the dial-back, and wait for the DHT node to follow it."""
    discovery.paths.own.is_reached = is_reached

    async def has_switched() -> bool:
        return bool(discovery._require_dht()._node.protocol.client_mode != is_reached)

    await until(has_switched)


async def announce(daemon: Daemon, discovery: Discovery, run_id: RunId = RUN) -> None:
    await discovery.announce(run_id, record(addresses_of(discovery)), LIFE_S)


async def finds(discovery: Discovery, *daemons: Daemon) -> bool:
    return set(await discovery.lookup(RUN)) == {daemon.peer_id for daemon in daemons}


async def test_peers_find_each_other_by_run_and_connect() -> None:
    async with swarm("seed", "alice", "bob", "carol") as ((_, at_seed), alice, bob, carol):
        await announce(*alice)
        await announce(*bob)
        await announce(*carol, OTHER_RUN)
        await until(lambda: finds(at_seed, alice[0], bob[0]))
        listed = (await at_seed.lookup(RUN))[alice[0].peer_id]
        assert listed.addresses == alice[0].listen
        assert set(await alice[1].lookup(OTHER_RUN)) == {carol[0].peer_id}
        await until(lambda: is_connected(alice[0], bob[0]))


async def test_peer_in_client_mode_is_found_and_finds_others() -> None:
    async with swarm("seed", "alice", "bob") as (_, (alice, at_alice), (bob, at_bob)):
        await announce(alice, at_alice)
        await announce(bob, at_bob)
        assert await serves_the_dht(at_bob, alice)
        await set_reachable(at_alice, is_reached=False)

        async def has_stopped_serving() -> bool:
            return not await serves_the_dht(at_bob, alice)

        await until(has_stopped_serving)
        revised = replace(record(()), is_hub=True)
        await at_alice.revise(RUN, revised)

        async def is_found() -> bool:
            listed = (await at_bob.lookup(RUN)).get(alice.peer_id)
            return listed is not None and listed.record == revised

        await until(is_found)
        await until(lambda: finds(at_alice, alice, bob))
        await set_reachable(at_alice, is_reached=True)
        await until(lambda: serves_the_dht(at_bob, alice))
        assert alice.generation == 0


async def test_client_recovers_after_all_known_peers_were_suspended() -> None:
    """No peer queries a client, so nothing refills its routing table; its connections stay up."""
    async with swarm("seed", "alice", "bob") as ((seed, _), (_, at_alice), (bob, at_bob)):
        await announce(bob, at_bob)
        await set_reachable(at_alice, is_reached=False)
        await until(lambda: finds(at_alice, bob))

        async def is_alone() -> bool:
            await at_alice.lookup(RUN)
            return at_alice._require_dht().is_alone

        with suspended(seed), suspended(bob):
            await until(is_alone)
        await until(lambda: finds(at_alice, bob))


async def serves_the_dht(asker: Discovery, target: Daemon) -> bool:
    """Return whether a peer responds to another's DHT requests."""
    try:
        await asker._require_dht().meet(target.peer_id)
    except Unavailable:
        return False
    return True


async def is_connected(daemon: Daemon, other: Daemon) -> bool:
    return other.peer_id in await daemon.control.connected_peers()


async def test_peer_is_discoverable_again_after_daemon_kill() -> None:
    async with swarm("seed", "alice", "bob") as ((seed, _), (alice, at_alice), (_, at_bob)):
        await announce(alice, at_alice)
        kill(alice)
        await alice.running(after_generation=0)
        await until(lambda: is_connected(alice, seed))
        await until(lambda: finds(at_bob, alice))
        await until(lambda: finds(at_alice, alice))


async def test_broken_dht_connection_restarts_daemon() -> None:
    async with swarm("seed", "alice") as (_, (alice, at_alice)):
        await announce(alice, at_alice)
        at_alice._require_dht()._p2p._client.control._read_task.cancel()
        await alice.running(after_generation=0)
        await until(lambda: finds(at_alice, alice))


async def test_lookups_and_shutdown_wait_for_no_timeout_when_daemon_dies(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr("psyche_p2p.net.dht.node.CALL_TIMEOUT_S", NEVER_S)
    async with AsyncExitStack() as stack:
        seed, alice = [await stack.enter_async_context(daemon_of(n)) for n in ("seed", "alice")]
        await stack.enter_async_context(discovery_of(seed))
        at_alice = await stack.enter_async_context(discovery_of(alice, address_of(seed)))
        lookups = [asyncio.create_task(at_alice.lookup(RUN)) for _ in range(20)]
        kill(alice)
        results = await asyncio.gather(*lookups, return_exceptions=True)
        assert {type(result) for result in results} <= {dict, Unavailable}


async def test_records_survive_loss_of_a_third_of_the_swarm() -> None:
    async with swarm("seed", "a", "b", "c", "d", "e") as peers:
        for daemon, discovery in peers[:4]:
            await announce(daemon, discovery)
        for daemon, _ in peers[4:]:
            kill_for_good(daemon)
        alive = [daemon for daemon, _ in peers[:4]]
        await until(lambda: finds(peers[3][1], *alive))


async def test_record_is_republished_before_it_expires() -> None:
    async with swarm("seed", "alice") as ((_, at_seed), (alice, at_alice)):
        await at_alice.announce(RUN, record(addresses_of(at_alice)), life_s=3.0)
        expires_at_s = time.time() + 3.0
        assert at_alice._due_at[RUN] < time.monotonic() + 1.5, "due in the first half of its life"

        async def is_renewed() -> bool:
            found = (await at_seed.lookup(RUN)).get(alice.peer_id)
            return found is not None and found.expires_at_s > expires_at_s

        await until(is_renewed)


async def test_refused_record_is_retried_soon(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    real_store, refused = Dht.store, list[str]()

    async def store(self: Dht, key: str, *rest: Any) -> bool:
        if len(refused) < 2:
            refused.append(key)
            return False
        return await real_store(self, key, *rest)

    async with swarm("seed", "alice") as ((_, at_seed), (alice, at_alice)):
        monkeypatch.setattr(Dht, "store", store)
        await announce(alice, at_alice)
        await until(lambda: finds(at_seed, alice))
    assert len(refused) == 2


async def test_one_working_bootstrap_address_is_enough() -> None:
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


async def test_partitioned_swarms_merge() -> None:
    (reserved,) = LOOPBACK
    async with daemon_of("left") as left, daemon_of("right-seed") as once:
        reserved = once.listen[0]  # known, and soon unreachable
        far = address_of(once)
        async with discovery_of(left, address_of(left), far) as at_left:
            await announce(left, at_left)
            await once.__aexit__()
            config = DaemonConfig(once.config.identity, listen=(reserved,))
            async with Daemon(config) as right, discovery_of(right) as at_right:
                await announce(right, at_right)
                await until(lambda: finds(at_left, left, right))
                await until(lambda: finds(at_right, left, right))


@pytest.mark.parametrize(("offset_s", "direction"), [(3600, "ahead of"), (-3600, "behind")])
async def test_clock_skew_is_reported(offset_s: float, direction: str) -> None:
    async with daemon_of("seed") as seed, daemon_of("alice") as alice, discovery_of(seed):
        with pytest.raises(ResourceError) as caught:
            async with discovery_of(alice, address_of(seed), clock=WrongClock(offset_s)):
                pass
    assert f"clock is 3600 s {direction} the swarm's" in str(caught.value)
    assert "timedatectl" in caught.value.remedy


async def test_wrong_peer_at_bootstrap_address_gives_clear_error() -> None:
    async with daemon_of("seed") as seed, daemon_of("alice") as alice, discovery_of(seed):
        wrong = parse_multiaddr(f"{seed.listen[0]}/p2p/{identity_of('ghost').peer_id}")
        with pytest.raises(ConfigError, match="a peer other than 12D3KooW"):
            async with discovery_of(alice, wrong):
                pass


async def test_unreachable_bootstrap_list_gives_clear_error(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr("psyche_p2p.net.dht.discovery.JOIN_TIMEOUT_S", 0.3)
    dead = [NOWHERE.with_peer(identity_of(name).peer_id) for name in ("ghost", "phantom")]

    async with daemon_of("alice") as alice:
        with pytest.raises(Unavailable, match="none of 2 bootstrap peers") as caught:
            async with discovery_of(alice, *dead):
                pass
        assert "connection refused" in str(caught.value)


async def test_identity_in_use_is_an_error_but_stale_record_is_not() -> None:
    async with swarm("seed", "alice") as ((seed, _), (alice, at_alice)):
        await announce(alice, at_alice)
        async with daemon_of("alice") as twin, discovery_of(twin, address_of(seed)) as at_twin:
            addresses = addresses_of(at_twin)
            with pytest.raises(ResourceError, match="is in use by the peer at"):
                await at_twin.announce(RUN, record(addresses, instance=2), LIFE_S)
            alices_port = alice.listen[0]
        await at_alice.__aexit__()
        await alice.__aexit__()
        async with daemon_of("alice") as again, discovery_of(again, address_of(seed)) as later:
            assert again.listen[0] != alices_port
            addresses = addresses_of(later)
            await later.announce(RUN, record(addresses, instance=2), LIFE_S)
            assert (await later.lookup(RUN))[again.peer_id].record.instance == 2


async def test_another_peer_on_our_former_port_is_not_a_duplicate() -> None:
    async with swarm("seed", "alice") as ((seed, _), (alice, at_alice)):
        await announce(alice, at_alice)
        await at_alice.__aexit__()
        await alice.__aexit__()
        async with (
            Daemon(DaemonConfig(identity_of("bob"), listen=alice.listen)),
            daemon_of("alice") as again,
            discovery_of(again, address_of(seed)) as later,
        ):
            stale = (await later.lookup(RUN))[again.peer_id]
            assert alice.listen[0] in stale.addresses
            await later.announce(RUN, record(addresses_of(later), instance=2), LIFE_S)
            assert (await later.lookup(RUN))[again.peer_id].record.instance == 2


async def test_own_stale_record_is_not_reported_as_duplicate_identity(
    caplog: pytest.LogCaptureFixture,
) -> None:
    """The old record may outlast the new one, or be the only one that some nodes have."""
    complaint = "another process uses this identity"

    async with swarm("seed", "alice") as (_, (alice, at_alice)):
        addresses = addresses_of(at_alice)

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
async def test_restarted_peer_joins_through_known_peers_without_bootstrap(
    *, is_first: bool
) -> None:
    met: list[Sequence[Multiaddr]] = []

    async def is_met() -> bool:
        return bool(met)

    async with swarm("seed", "bob") as ((seed, at_seed), (bob, at_bob)):
        await announce(bob, at_bob)
        async with daemon_of("carol") as carol:
            discovery = discovery_of(carol, address_of(seed), on_met=met.append)
            async with discovery as at_carol:
                await announce(carol, at_carol)
                await until(is_met)
        await at_seed.__aexit__()
        kill_for_good(seed)
        bootstrap = () if is_first else (address_of(seed),)
        async with (
            daemon_of("carol") as again,
            discovery_of(again, *bootstrap, met_before=met[-1]) as at_carol,
        ):

            async def is_found() -> bool:
                return bob.peer_id in await at_carol.lookup(RUN)

            await until(is_found)


async def test_partitions_merge_through_previously_known_peers() -> None:
    """Carol is not alone, so she redials previously known peers only periodically."""

    async with (
        swarm("alice", "bob") as ((alice, at_alice), bob),
        swarm("carol", "dave") as ((_, at_carol), dave),
    ):
        await announce(*bob)
        await announce(*dave)
        assert await finds(at_alice, bob[0])
        at_carol._met_before, at_carol._redial_known_at = (address_of(alice),), 0.0
        await until(partial(finds, at_alice, bob[0], dave[0]))


async def test_runs_are_listed_by_descending_peer_count() -> None:
    async with swarm("a", "b", "c") as peers:
        for index, (daemon, discovery) in enumerate(peers):
            run_id, name = (RUN, "ours") if index < 2 else (RunId(bytes([7] * 32)), "theirs")
            addresses = [str(address) for address in daemon.listen]
            await discovery.announce(run_id, record(addresses), 60, name)

        async def are_found() -> bool:
            listed = await peers[2][1].find_runs()
            return [(run.name, run.peers) for run in listed] == [("ours", 2), ("theirs", 1)]

        await until(are_found)
        assert (await peers[2][1].find_runs())[0].run_id == RUN


async def test_writes_under_foreign_or_unowned_subkeys_are_refused() -> None:
    async with swarm("seed", "alice", "eve") as (_, (alice, at_alice), (_, at_eve)):
        await announce(alice, at_alice)
        dht, until_s = at_eve._require_dht(), time.time() + 600
        assert not await dht.store(run_key(RUN), subkey_of(alice.peer_id), b"evil", until_s)
        assert not await dht.store(run_key(RUN), b"plain", b"evil", until_s)
        assert (await at_eve.lookup(RUN))[alice.peer_id].addresses == alice.listen


async def test_failed_node_start_leaks_no_connection(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async def fail(**_: object) -> None:
        raise TimeoutError

    def count_files() -> int:
        return len(list(Path("/proc/self/fd").iterdir()))

    async with daemon_of("alice") as daemon:
        gc.collect()  # or an earlier test's files might close meanwhile
        before = count_files()
        validator = RecordValidator(identity_of("alice"), SystemClock())
        monkeypatch.setattr(DHTNode, "create", fail)
        with pytest.raises(Unavailable, match="daemon is not running"):
            await Dht.start(daemon.control.path, validator)

        async def is_closed() -> bool:
            return count_files() == before

        await until(is_closed)


class SybilValidator(RecordValidator):
    """A validator that signs entries for many Sybil identities."""

    def __init__(self, count: int) -> None:
        people = [identity_of(f"stranger {number}") for number in range(count)]
        self.signers = {sybil.peer_id: RecordValidator(sybil, SystemClock()) for sybil in people}
        super().__init__(people[0], SystemClock())

    def sign_value(self, entry: Any) -> bytes:
        owner = self._owner(entry)
        assert owner is not None
        return self.signers[owner].sign_value(entry)


async def write_under(
    names: SybilValidator, daemon: Daemon, known: Daemon, *, is_cached: bool
) -> None:
    """Fill a run's key from a client node, in the other nodes' storage or in their caches."""
    dht = await Dht.start(daemon.control.path, names)
    await dht.set_client_mode(is_client=True)
    protocol = dht._node.protocol
    protocol.call_store = partial(protocol.call_store, in_cache=is_cached)
    await dht.meet(known.peer_id)
    until_s, value = time.time() + 600, encode(record(()))
    for peer in names.signers:
        await dht.store(run_key(RUN), subkey_of(peer), value, until_s)
    dht.abandon()  # otherwise its socket leaks


@pytest.mark.parametrize("is_cached", [False, True])
async def test_run_is_found_although_sybils_filled_its_key_first(
    monkeypatch: pytest.MonkeyPatch, *, is_cached: bool
) -> None:
    """hivemind's own cache takes precedence over storage and is unbounded."""
    monkeypatch.setattr(dht_storage, "MAX_ENTRIES", 8)

    async with (
        swarm("seed", "alice", "bob") as ((seed, _), alice, bob),
        daemon_of("eve") as eve,
    ):
        await eve.control.connect(seed.peer_id, seed.listen)
        await write_under(SybilValidator(40), eve, seed, is_cached=is_cached)
        for daemon, discovery in (alice, bob):
            await announce(daemon, discovery)
            await discovery.lookup(RUN)
        async with daemon_of("carol") as carol, discovery_of(carol, address_of(seed)) as hers:
            listed = await hers.lookup(RUN)
        assert {alice[0].peer_id, bob[0].peer_id} <= listed.keys()
        assert len(listed) <= 3 * 8, "at most MAX_ENTRIES from each node"


async def test_keys_per_find_request_are_limited() -> None:
    """Each key can take 2 MiB to answer, and one key may be named repeatedly."""

    async with swarm("seed", "eve") as ((seed, _), (_, at_eve)):
        protocol = at_eve._require_dht()._node.protocol
        target = PeerID.from_base58(seed.peer_id), protocol.node_id
        for count, is_answered in ((MAX_KEYS_PER_CALL, True), (MAX_KEYS_PER_CALL + 1, False)):
            answer = await protocol.call_find(target[0], [target[1]] * count)
            assert (answer is not None) == is_answered


async def test_cancelled_request_leaks_no_handler() -> None:
    async with swarm("seed", "eve") as ((seed, at_seed), (_, at_eve)):
        eve, handlers = at_eve._require_dht(), at_seed._require_dht()._p2p._client.control
        request = dht_pb2.PingRequest(peer=eve._node.protocol.node_info, validate=True)
        arguments = (
            PeerID.from_base58(seed.peer_id),
            "DHTProtocol.rpc_ping",
            request.SerializeToString(),
        )
        for _ in range(20):
            asking = asyncio.create_task(eve._p2p._client.call_unary_handler(*arguments))
            while not handlers._handler_tasks:  # noqa: ASYNC110 - hivemind has no event for it
                await asyncio.sleep(0)
            asking.cancel()
            while handlers._handler_tasks:  # noqa: ASYNC110
                await asyncio.sleep(0)


async def test_unreachable_sybils_do_not_partition_a_run() -> None:
    async with swarm("alice") as ((alice, at_alice),), daemon_of("bob") as bob:
        nowhere = record(["/ip4/127.0.0.1/tcp/1"])
        sybils = [identity_of(f"stranger {number}").peer_id for number in range(40)]
        listed = {peer: parse_peer_record(peer, encode(nowhere), 0.0) for peer in sybils}
        here = record([str(address) for address in bob.listen])
        listed[bob.peer_id] = parse_peer_record(bob.peer_id, encode(here), 0.0)
        for peer, found in listed.items():
            at_alice.paths.learn(peer, found.addresses)

        async def is_one_mesh() -> bool:
            await at_alice._connect_neighbours(listed)
            return await is_connected(alice, bob)

        await until(is_one_mesh)


async def test_restarted_bootstrap_peer_gets_the_records_back() -> None:
    """The paths reconnect first; the DHT must still notice that the peer is a new one."""
    async with swarm("seed", "alice", "bob") as ((seed, at_seed), (alice, at_alice), _):
        await at_alice.announce(RUN, record(addresses_of(at_alice)), life_s=3000.0)
        kill(seed)
        await seed.running(0)
        await until(lambda: finds(at_seed, alice))


async def test_bootstrap_peer_carries_gossip_between_peers_that_reach_only_it() -> None:
    async with AsyncExitStack() as stack:
        seed = await stack.enter_async_context(daemon_of("seed"))
        at_seed = await stack.enter_async_context(discovery_of(seed))
        carrying = asyncio.create_task(carry_runs(at_seed))
        stack.push_async_callback(cancel_all, [carrying])
        hidden = partial(DaemonConfig, listen=LOOPBACK, announce=(NOWHERE,), is_private=True)
        alice, bob = [
            await stack.enter_async_context(Daemon(hidden(identity_of(name))))
            for name in ("alice", "bob")
        ]
        at_alice = await stack.enter_async_context(discovery_of(alice, address_of(seed)))
        await at_alice.announce(RUN, record(()), LIFE_S, "a run")
        await bob.control.connect(seed.peer_id, seed.listen)
        speaker = await stack.enter_async_context(SigningGossip(at_alice.paths, RUN))
        listener = await stack.enter_async_context(gossip_of(bob, RUN))
        hearing = asyncio.ensure_future(listener.receive())
        stack.push_async_callback(cancel_all, [hearing])

        async def is_heard() -> bool:
            await speaker.publish(Withdraw(EpochIndex(0), "hello", time.time_ns() // 1000))
            return hearing.done()

        await until(is_heard)
        assert hearing.result().sender == alice.peer_id
        assert not await is_connected(alice, bob)
