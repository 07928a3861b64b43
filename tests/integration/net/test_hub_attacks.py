"""Hostile callers and hostile hubs, with real daemons."""

import asyncio
import gc
import logging
import stat
import tracemalloc
from collections.abc import Callable
from contextlib import ExitStack, closing, suppress
from dataclasses import replace
from functools import partial
from ipaddress import IPv4Address
from itertools import pairwise
from pathlib import Path
from random import Random

import pytest

from psyche_p2p.common.clock import SystemClock
from psyche_p2p.common.ids import PeerId, PublicKey, peer_id_from_public_key
from psyche_p2p.common.log import ROOT_LOGGER
from psyche_p2p.net import limits
from psyche_p2p.net.bulk.auth import MemberTrust
from psyche_p2p.net.bulk.client import BulkClient, CallTimeouts, Contact
from psyche_p2p.net.bulk.protocol import Busy, Unreachable
from psyche_p2p.net.bulk.rpc import StreamRpc
from psyche_p2p.net.gossip.statement_pool import StatementPool
from psyche_p2p.net.libp2p.multiaddr import parse_multiaddr
from psyche_p2p.net.limits import CallLimiter, CallLimits
from psyche_p2p.net.streams import hub as hubs
from psyche_p2p.net.streams.stream import STREAM_ERRORS, Stream, splice
from psyche_p2p.node.endpoints import bulk_endpoint
from psyche_p2p.node.endpoints.bulk_endpoint import (
    NO_FRONTIER,
    BulkEndpoint,
    Credentials,
    ServedRun,
)
from psyche_p2p.wire import decode, encode
from psyche_p2p.wire.requests import HubReply, HubRequest, Introduction, Service
from tests.support.coordinator.world import make_config
from tests.support.net.builders import LONG_TIMEOUTS, RUN, make_blob, open_store
from tests.support.net.real import until
from tests.support.net.streams import NOWHERE, Node, Scene, open_scene

BLOB = make_blob(2)
FEW = CallLimits(concurrent_calls=3, total_calls=8)


async def serve_bulk(scene: Scene, node: Node, folder: Path, *members: Node) -> ServedRun:
    """Replace a node's echo by the real bulk endpoint, which holds `BLOB`."""
    clock, person = SystemClock(), node.person
    trust = MemberTrust(clock)
    trust.replace(member.person.pinned for member in members)
    statements = StatementPool(RUN, lambda _: True, NO_FRONTIER, lambda _: None)
    served = ServedRun(make_config(), open_store(folder), statements)
    served.store.add(BLOB)
    credentials = Credentials(person.identity, person.tls, trust)
    await scene.stack.enter_async_context(
        BulkEndpoint(StreamRpc(node.paths), credentials, served, clock)
    )
    return served


async def fetch(client: BulkClient, server: Node) -> bytes:
    chunks = client.fetch(Contact(server.person.pinned), BLOB.blob_hash, range(2))
    return b"".join([chunk async for chunk in chunks])


async def hold_streams(held: ExitStack, caller: Node, callee: Node, count: int) -> int:
    """Open streams and keep them open; return how many are served."""
    served = 0
    for _ in range(count):
        with suppress(*STREAM_ERRORS):
            stream = await caller.paths.open(callee.peer, Service.JOINERS)
            held.callback(stream.close)
            await stream.write(b"x")
            served += await stream.read() == b"x"
    return served


async def test_stream_flood_is_bounded_by_address_and_leaves_room_for_members(
    caplog: pytest.LogCaptureFixture,
) -> None:
    async with open_scene() as scene:
        server = await scene.public("server")
        eve, sybil = await scene.public("eve", server), await scene.public("sybil", server)
        far = await scene.public("far", server, host="127.0.0.2")
        member = await scene.public("member", server)
        server.paths.host.members = frozenset({member.peer})
        server.paths.serve(Service.JOINERS, server.on_stream, FEW)
        with ExitStack() as held:
            assert await hold_streams(held, eve, server, 20) == 3
            assert await hold_streams(held, sybil, server, 2) == 0, "it has Eve's address"
            assert await hold_streams(held, far, server, 2) == 1, "strangers get half of the slots"
            assert await hold_streams(held, member, server, 3) == 3
    assert "refusing streams over a limit" in caplog.text


async def test_call_limits_of_joiners_follow_the_remote_address(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(bulk_endpoint, "JOINER_LIMITS", CallLimits(calls_per_s=0.001, burst_s=2500))
    async with open_scene() as scene:
        server = await scene.public("server")
        eve, sybil = await scene.public("eve", server), await scene.public("sybil", server)
        far = await scene.public("far", server, host="127.0.0.2")
        served = await serve_bulk(scene, server, tmp_path)

        async def describe(node: Node) -> None:
            async with StreamRpc(node.paths, LONG_TIMEOUTS).make_client(None) as client:
                await client.describe(Contact(server.person.pinned), served.run_id)

        await describe(eve)
        await describe(eve)
        with pytest.raises(Busy):
            await describe(sybil)
        await describe(far)


async def test_servers_listen_only_in_a_private_directory_and_require_membership(
    tmp_path: Path,
) -> None:
    async with open_scene() as scene:
        server = await scene.public("server")
        eve = await scene.public("eve", server)
        await serve_bulk(scene, server, tmp_path)
        assert stat.S_IMODE(server.paths.folder.stat().st_mode) == 0o700
        assert len(list(server.paths.folder.glob("s-*"))) == 2
        async with StreamRpc(eve.paths, LONG_TIMEOUTS).make_client(eve.person.tls) as client:
            with pytest.raises(Unreachable):
                await fetch(client, server)


async def test_hub_serves_only_its_runs_and_dials_no_named_peer() -> None:
    async with open_scene() as scene:
        hub, absent = await scene.public("hub"), await scene.public("absent")
        eve, friend = await scene.public("eve", hub), await scene.public("friend", hub)
        hub.paths.learn(absent.peer, absent.daemon.listen)

        async def is_granted(protocol: str, target: Node) -> bool:
            request = HubRequest(target.peer, Service.JOINERS)
            stream, reply = await hubs.ask_hub(eve.paths.host, hub.peer, protocol, request)
            stream.close()
            assert reply.is_granted == bool(reply.address)
            return reply.is_granted

        for protocol in (hubs.PUNCH, hubs.SPLICE):
            assert not await is_granted(protocol, friend)
            assert not await is_granted(protocol, absent)
        assert not await absent.daemon.control.connected_peers()
        hub.paths.learn(friend.peer, ())
        assert await is_granted(hubs.SPLICE, friend)
        hub.paths.host.members = frozenset({hub.peer})
        assert not await is_granted(hubs.SPLICE, friend), "in a run a listing is not enough"


async def test_punch_flood_is_bounded_and_a_member_still_gets_through(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(hubs, "PUNCH_LIMITS", CallLimits(calls_per_s=0.001, burst_s=5500))
    async with open_scene() as scene:
        hub = await scene.public("hub")
        eve, member, bob = [await scene.hidden(name, hub) for name in ("eve", "member", "bob")]
        hub.paths.host.members = frozenset({member.peer, bob.peer})

        async def count_granted(caller: Node, requests: int) -> int:
            granted = 0
            for _ in range(requests):
                with suppress(*STREAM_ERRORS):
                    request = HubRequest(bob.peer)
                    stream, reply = await hubs.ask_hub(
                        caller.paths.host, hub.peer, hubs.PUNCH, request
                    )
                    stream.close()
                    granted += reply.is_granted
            return granted

        assert await count_granted(eve, 100) == 5
        assert await count_granted(member, 1) == 1


async def test_hub_bounds_the_number_and_the_bandwidth_of_spliced_streams(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(hubs, "SPLICE_LIMITS", replace(FEW, bytes_per_s=2 << 20))
    async with open_scene() as scene:
        hub = await scene.public("hub")
        eve, bob = await scene.hidden("eve", hub), await scene.hidden("bob", hub)
        clock, size_bytes = asyncio.get_running_loop().time, 3 << 20
        stream = await eve.paths.open(bob.peer, Service.JOINERS)
        with ExitStack() as held, closing(stream):
            began_s = clock()
            await asyncio.gather(stream.write(bytes(size_bytes)), stream.read_exactly(size_bytes))
            assert clock() - began_s > 2.0  # 6 MiB at 2 MiB/s, after a burst of 1 MiB
            assert await hold_streams(held, eve, bob, 6) == 2


async def test_stream_that_is_not_read_fills_only_bounded_buffers() -> None:
    async with open_scene() as scene:
        hub = await scene.public("hub")
        eve, bob = await scene.hidden("eve", hub), await scene.hidden("bob", hub)
        with closing(await eve.paths.open(bob.peer, Service.JOINERS)) as stream:

            async def flood() -> None:
                for _ in range(256):
                    await asyncio.wait_for(stream.write(bytes(1 << 20)), 2.0)

            with pytest.raises(asyncio.TimeoutError):
                await flood()


async def test_stranger_that_poses_as_a_hub_forges_no_source_and_causes_no_dial() -> None:
    async with open_scene() as scene:
        hub, victim = await scene.public("hub"), await scene.public("victim")
        bob = await scene.hidden("bob", hub, is_symmetric=False)
        eve = await scene.public("eve")
        await bob.paths.host.dial(eve.peer, eve.daemon.listen)
        bob.paths.learn(eve.peer, ())
        forged = Introduction(victim.peer, victim.daemon.listen[0].to_bytes(), Service.JOINERS)

        async def introduce(poser: Node, protocol: str) -> None:
            with closing(await poser.paths.host.open(bob.peer, protocol)) as stream:
                await stream.send(forged)
                with suppress(OSError):
                    await stream.write(b"x")
                await stream.read()

        await introduce(eve, hubs.INTRODUCE_PUNCH)
        await introduce(eve, hubs.INTRODUCE_SPLICE)
        await introduce(hub, hubs.INTRODUCE_SPLICE)
        assert bob.sources == ["127.0.0.1", "127.0.0.1 via 127.0.0.1"]
        assert not await victim.daemon.control.connected_peers()


def measure_retained_bytes() -> int:
    """Return the live bytes that the package's own code has allocated since tracing began."""
    gc.collect()
    own = tracemalloc.Filter(inclusive=True, filename_pattern="*/psyche_p2p/*")
    return sum(trace.size for trace in tracemalloc.take_snapshot().filter_traces([own]).traces)


async def test_member_that_poses_as_a_hub_and_invents_peers_costs_bounded_memory(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    # The rate limit of a hub would stretch 4,096 invented callers over 20 s.
    monkeypatch.setattr(limits, "MAX_REMEMBERED_CALLERS", 16)
    random = Random(0)

    def invent_peer() -> PeerId:
        # Each id is decoded, as a real one is, so that the bounded caches of ids are soon full.
        request = HubRequest(peer_id_from_public_key(PublicKey(random.randbytes(32))))
        peer = decode(HubRequest, encode(request)).peer
        assert peer is not None
        return peer

    async with open_scene() as scene:
        hub = await scene.public("hub")
        alice, bob = await scene.hidden("alice", hub), await scene.hidden("bob", hub)
        eve = await scene.public("eve")
        await bob.paths.host.dial(eve.peer, eve.daemon.listen)
        bob.paths.host.members = frozenset({eve.peer})  # so Bob believes her about her callers

        async def introduce(protocol: str) -> None:
            host = IPv4Address(b"\x7f" + random.randbytes(3))  # Bob may dial it, so on loopback
            address = parse_multiaddr(f"/ip4/{host}/tcp/1")
            forged = Introduction(invent_peer(), address.to_bytes(), Service.JOINERS)
            stream = await eve.paths.host.open(bob.peer, protocol)
            with closing(stream), suppress(*STREAM_ERRORS):  # Bob refuses some of them
                await stream.send(forged)
                await stream.write(b"x")
                await stream.read()

        async def flood() -> int:
            for _ in range(5000):  # her records in the DHT, each of which claims to be a hub
                bob.paths.learn(invent_peer(), (NOWHERE,), is_hub=True)
            while len(bob.sources) < 300:
                await introduce(hubs.INTRODUCE_PUNCH)
                await introduce(hubs.INTRODUCE_SPLICE)
            bob.sources.clear()
            return measure_retained_bytes()

        tracemalloc.start()
        try:
            await flood()  # fills the tables, which then grow once as their entries turn over
            retained_bytes = [await flood() for _ in range(3)]
        finally:
            tracemalloc.stop()
        # A leak grows with every flood. Streams that are still open raise only one measurement.
        assert min(after - before for before, after in pairwise(retained_bytes)) < 32 << 10
        await alice.echo(bob)
        await bob.echo(alice)


Tamper = Callable[[bytes], bytes]
TAMPERING: dict[str, Tamper] = {
    "drops": lambda _: b"",
    "alters": lambda data: data[:-1] + bytes([data[-1] ^ 1]),
    "stalls on large reads": lambda data: data if len(data) < 8192 else b"",
}


def tamper_at(monkeypatch: pytest.MonkeyPatch, hub: Node, tamper: Tamper) -> None:
    """Pass all that `hub` forwards to a caller through `tamper`."""

    async def tampering(caller: Stream, callee: Stream, meter: Callable[[int], float]) -> None:
        write = caller.write
        if getattr(caller, "_host", None) is hub.paths.host:
            monkeypatch.setattr(caller, "write", lambda data: write(tamper(data)))
        await splice(caller, callee, meter)

    monkeypatch.setattr(hubs, "splice", tampering)


@pytest.mark.ci_cases("alters")
@pytest.mark.parametrize("how", TAMPERING)
async def test_hub_that_tampers_is_named_and_replaced(
    how: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.INFO, ROOT_LOGGER)
    async with open_scene() as scene:
        both = [await scene.public("hub"), await scene.public("other hub")]
        hostile, honest = sorted(both, key=lambda hub: hub.peer)  # the first is asked first
        alice, bob = await scene.hidden("alice", *both), await scene.hidden("bob", *both)
        await serve_bulk(scene, bob, tmp_path, alice)
        tamper_at(monkeypatch, hostile, TAMPERING[how])
        async with StreamRpc(alice.paths, CallTimeouts(3.0, 3.0)).make_client(
            alice.person.tls
        ) as client:

            async def has_fetched() -> bool:
                assert await fetch(client, bob) == BLOB.to_bytes()
                return True

            await until(has_fetched)
        assert hostile.paths.hub.forwarded_bytes > 0
        assert honest.paths.hub.forwarded_bytes > BLOB.manifest.size_bytes
    assert "calls through a hub fail" in caplog.text


async def add_neighbours(scene: Scene, node: Node, *, is_hub: bool) -> list[Node]:
    """Connect a node to five listed peers that can reach nobody else."""
    neighbours = [await scene.public(f"neighbour {number}") for number in range(5)]
    for neighbour in neighbours:
        node.paths.learn(neighbour.peer, neighbour.daemon.listen, is_hub=is_hub)
        await until(partial(node.paths.connect, neighbour.peer))
    return neighbours


async def time_out_once(caller: Node, callee: Node, caplog: pytest.LogCaptureFixture) -> None:
    """Report failed calls until the hub that is in use has been blamed."""

    async def is_blamed() -> bool:
        caller.paths.suspect(callee.peer)
        return "calls through a hub fail" in caplog.text

    caplog.set_level(logging.INFO, ROOT_LOGGER)
    caplog.clear()
    await until(is_blamed)


async def test_only_hub_keeps_its_streams_after_a_timeout_among_neighbours(
    caplog: pytest.LogCaptureFixture,
) -> None:
    async with open_scene() as scene:
        hub = await scene.public("hub")
        alice, bob = await scene.hidden("alice", hub), await scene.hidden("bob", hub)
        neighbours = await add_neighbours(scene, alice, is_hub=False)
        alice.paths.host.members = frozenset(neighbour.peer for neighbour in neighbours)
        with closing(await alice.paths.open(bob.peer, Service.JOINERS)) as stream:
            await time_out_once(alice, bob, caplog)
            await stream.write(b"x")
            assert await stream.read() == b"x"
        await alice.echo(bob)


@pytest.mark.ci_cases("strangers")
@pytest.mark.parametrize("posers", ["strangers", "members"])
async def test_peers_that_pose_as_hubs_and_refuse_do_not_crowd_out_the_real_one(
    posers: str, caplog: pytest.LogCaptureFixture
) -> None:
    async with open_scene() as scene:
        hub = await scene.public("hub")
        alice, bob = await scene.hidden("alice", hub), await scene.hidden("bob", hub)
        await alice.echo(bob)
        neighbours = await add_neighbours(scene, alice, is_hub=True)
        if posers == "members":
            alice.paths.host.members = frozenset(neighbour.peer for neighbour in neighbours)
        await time_out_once(alice, bob, caplog)
        if posers == "members":  # they get their turn first
            await alice.can_echo(bob)
        await alice.echo(bob)


async def test_strangers_that_grant_streams_and_swallow_them_share_one_turn(
    caplog: pytest.LogCaptureFixture,
) -> None:
    async def swallow(caller: Stream) -> None:
        await caller.receive(HubRequest)
        await caller.send(HubReply(b"", is_granted=True))
        await caller.linger()

    async with open_scene() as scene:
        hub = await scene.public("hub")
        alice, bob = await scene.hidden("alice", hub), await scene.hidden("bob", hub)
        await alice.echo(bob)
        for poser in await add_neighbours(scene, alice, is_hub=True):
            poser.paths.host.handle(hubs.SPLICE, swallow, CallLimiter(CallLimits()))
        await time_out_once(alice, bob, caplog)
        with closing(await alice.paths.open(bob.peer, Service.JOINERS)):
            assert alice.paths.describe()[bob.peer].hub != hub.peer
            await time_out_once(alice, bob, caplog)
        await alice.echo(bob)


async def test_hub_sees_only_ciphertext(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    seen = bytearray()

    def record(data: bytes) -> bytes:
        seen.extend(data)
        return data

    async with open_scene() as scene:
        hub = await scene.public("hub")
        alice, bob = await scene.hidden("alice", hub), await scene.hidden("bob", hub)
        await serve_bulk(scene, bob, tmp_path, alice)
        tamper_at(monkeypatch, hub, record)
        async with StreamRpc(alice.paths, LONG_TIMEOUTS).make_client(alice.person.tls) as client:
            blob = await fetch(client, bob)
    assert len(seen) > len(blob)
    assert blob[5000:5032] not in seen


async def test_malformed_requests_leave_a_hub_serving() -> None:
    async with open_scene() as scene:
        hub = await scene.public("hub")
        eve, bob = await scene.hidden("eve", hub), await scene.hidden("bob", hub)
        for protocol in hubs.HUB_PROTOCOLS:
            for junk in (b"\xff" * 64, b"\x03abc", b"\xff\xff\x7f"):
                with closing(await eve.paths.host.open(hub.peer, protocol)) as stream:
                    await stream.write(junk)
                    assert await stream.read() == b""
        await until(partial(eve.can_echo, bob))


async def test_dial_back_refuses_an_impossible_port() -> None:
    async with open_scene() as scene:
        hub = await scene.public("hub")
        eve = await scene.public("eve", hub)
        for port in (0, 1 << 16, NOWHERE.port):
            request = HubRequest(port=port)
            stream, reply = await hubs.ask_hub(eve.paths.host, hub.peer, hubs.DIAL_BACK, request)
            stream.close()
            assert not reply.is_granted
