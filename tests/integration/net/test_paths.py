"""Paths between real daemons: direct, punched and spliced, and their repair."""

import asyncio
import time
from contextlib import closing
from functools import partial

import pytest

from psyche_p2p.common.errors import Unavailable
from psyche_p2p.common.events import Event, PathsChanged, Traffic
from psyche_p2p.common.ids import PeerId
from psyche_p2p.net.libp2p.multiaddr import parse_multiaddr
from psyche_p2p.net.libp2p.ports import can_listen
from psyche_p2p.net.network import report_traffic
from psyche_p2p.net.streams import paths
from psyche_p2p.net.tasks import cancel_all
from psyche_p2p.wire.requests import Service
from tests.support.net.builders import make_person
from tests.support.net.real import kill, kill_for_good, suspended, until
from tests.support.net.streams import NOWHERE, Node, Scene, open_scene

DATA = bytes(range(256)) * 200


async def start_quic_pair(scene: Scene) -> tuple[Node, Node]:
    alice, bob = await scene.hidden("alice"), await scene.hidden("bob")
    alice.paths.learn(bob.peer, [bob.daemon.listen[0].as_quic])
    await until(partial(alice.can_echo, bob))
    return alice, bob


@pytest.mark.parametrize("host", ["127.0.0.1", "::1"])
async def test_lan_peers_connect_over_tcp_in_both_directions(host: str) -> None:
    if not can_listen([parse_multiaddr("/ip6/::1/tcp/0")]):
        host = "127.0.0.1"
    async with open_scene() as scene:
        hub = await scene.public("hub", host=host)
        alice = await scene.public("alice", hub, host=host)
        await hub.echo(alice)  # without an address of hers

        async def has_path() -> bool:
            return hub.peer in alice.paths.describe()

        await until(has_path)
        path = alice.paths.describe()[hub.peer]
        assert (path.hub, path.address) == (None, hub.daemon.listen[0])


async def test_the_same_port_takes_quic_and_its_bytes_are_counted() -> None:
    async with open_scene() as scene:
        alice, bob = await start_quic_pair(scene)
        await alice.echo(bob, DATA)
        assert alice.paths.host.connections[bob.peer].is_quic
        for host in (alice.paths.host, bob.paths.host):
            assert len(DATA) <= host.received_bytes < 2 * len(DATA)
        assert len(DATA) <= alice.paths.host.sent_bytes < 2 * len(DATA)


async def test_hole_punch_connects_peers_that_know_no_address_of_each_other() -> None:
    async with open_scene() as scene:
        hub = await scene.public("hub")
        alice = await scene.hidden("alice", hub)  # her own dial fails, so Bob's must succeed
        bob = await scene.hidden("bob", hub, is_symmetric=False)
        await until(partial(alice.paths.connect, bob.peer))
        await alice.echo(bob)
        assert hub.paths.hub.forwarded_bytes == 0


async def test_spliced_stream_is_metered_and_later_replaced_by_a_direct_one() -> None:
    async with open_scene() as scene:
        hub = await scene.public("hub")
        alice, bob = await scene.hidden("alice", hub), await scene.hidden("bob", hub)
        await alice.echo(bob, DATA)
        await alice.until_path(bob, hub)
        assert hub.paths.hub.forwarded_bytes == 2 * len(DATA)
        bob.paths.learn(alice.peer, ())
        alice.paths.learn(bob.peer, ())
        with closing(await alice.paths.open(bob.peer, Service.JOINERS)) as spliced:
            alice.paths.is_symmetric = False
            assert await spliced.read() == b""
        await alice.until_path(bob, None)
        await alice.echo(bob, DATA)
        assert hub.paths.hub.forwarded_bytes == 2 * len(DATA)


async def test_events_show_direct_and_relayed_paths() -> None:
    async with open_scene() as scene:
        hub = await scene.public("hub")
        alice, bob = await scene.hidden("alice", hub), await scene.hidden("bob", hub)
        emitted = asyncio.Queue[Event]()
        reporting = asyncio.create_task(report_traffic(alice.paths, emitted.put_nowait))
        scene.stack.push_async_callback(cancel_all, [reporting])
        await alice.echo(bob)
        while await emitted.get() != PathsChanged(direct=(hub.peer,), relayed=(bob.peer,)):
            pass


async def test_traffic_events_count_the_payload_over_tcp() -> None:
    async with open_scene() as scene:
        alice, bob = await scene.public("alice"), await scene.public("bob")
        alice.paths.learn(bob.peer, bob.daemon.listen)
        await until(partial(alice.can_echo, bob))
        emitted = asyncio.Queue[Event]()
        reporting = asyncio.create_task(report_traffic(alice.paths, emitted.put_nowait))
        scene.stack.push_async_callback(cancel_all, [reporting])
        await alice.echo(bob, DATA)
        assert not alice.paths.host.connections[bob.peer].is_quic
        await cancel_all([reporting])  # its last event has the final counts
        *_, last = (emitted.get_nowait() for _ in range(emitted.qsize()))
        assert isinstance(last, Traffic)
        assert len(DATA) <= last.sent_bytes < 2 * len(DATA)
        assert len(DATA) <= last.received_bytes < 2 * len(DATA)


async def test_much_relayed_data_is_a_sign_of_life_of_the_hub() -> None:
    async with open_scene() as scene:
        hub = await scene.public("hub")
        alice, bob = await scene.hidden("alice", hub), await scene.hidden("bob", hub)
        delivering: set[PeerId] = set()
        alice.paths.host.on_delivery = delivering.add
        await alice.echo(bob)
        assert not delivering, "a daemon answers pings although its peer hangs"
        await alice.echo(bob, 2 * DATA)
        assert delivering == {hub.peer}, "the hub could fake the bytes of the peer behind it"


async def test_another_hub_takes_over_when_the_one_in_use_dies() -> None:
    async with open_scene() as scene:
        hubs = [await scene.public("hub"), await scene.public("other hub")]
        alice, bob = await scene.hidden("alice", *hubs), await scene.hidden("bob", *hubs)
        await alice.echo(bob)
        used, spare = sorted(hubs, key=lambda hub: -hub.paths.hub.forwarded_bytes)
        renewed: list[PeerId] = []
        alice.paths.on_new_path.append(renewed.append)
        kill_for_good(used.daemon)
        await until(partial(alice.can_echo, bob))
        await alice.until_path(bob, spare)
        assert bob.peer in renewed


async def test_peers_stay_connected_to_a_hub_that_they_learn_from_the_run() -> None:
    async with open_scene() as scene:
        hub = await scene.public("hub")
        alice, bob = await scene.hidden("alice"), await scene.hidden("bob")
        for node in (alice, bob):
            hub.paths.learn(node.peer, ())
            node.paths.learn(hub.peer, hub.daemon.listen, is_hub=True)
        await until(partial(alice.can_echo, bob))


async def test_streams_work_again_after_either_daemon_restarts() -> None:
    async with open_scene() as scene:
        hub = await scene.public("hub")
        alice = await scene.hidden("alice", hub)
        for node in (hub, alice):
            kill(node.daemon)
            await node.daemon.running(0)
            await until(partial(hub.can_echo, alice))  # only Alice can restore the connection
            await alice.echo(hub)


async def test_silent_connection_is_dropped(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(paths, "SILENT_TICKS", {"quic": 3, "tcp": 3})
    async with open_scene() as scene:
        hub = await scene.public("hub")
        alice = await scene.hidden("alice", hub)
        await alice.until_path(hub, None)
        alice.paths.lost.clear()
        with suspended(hub.daemon):

            async def is_dropped() -> bool:
                return hub.peer in alice.paths.lost

            await asyncio.wait_for(until(is_dropped), 25)  # libp2p itself would take 30 s or more
        await until(partial(alice.can_echo, hub))


async def test_stalled_event_loop_drops_no_connection(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(paths, "TICK_S", 0.3)
    monkeypatch.setattr(paths, "_PING_S", 0.3)
    async with open_scene() as scene:
        alice, bob = await start_quic_pair(scene)
        await alice.until_path(bob, None)
        with closing(await alice.paths.open(bob.peer, Service.JOINERS)) as stream:
            time.sleep(2 * paths.TICK_S * paths.SILENT_TICKS["quic"])  # noqa: ASYNC251 - the stall
            await asyncio.sleep(2 * paths.TICK_S)
            await stream.write(b"x")
            assert await stream.read() == b"x"


async def test_peer_without_address_or_hub_is_unavailable() -> None:
    async with open_scene() as scene:
        alice, bob = await scene.hidden("alice"), await scene.hidden("bob")
        with pytest.raises(Unavailable, match="cannot be dialed, and no hub reaches it"):
            await alice.echo(bob)


async def test_hubs_are_not_asked_for_a_refused_peer_until_it_calls(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(paths, "_REFUSED_PAUSE", 1e12)
    monkeypatch.setattr(paths, "_MAX_UPGRADE_S", 3600.0)
    async with open_scene() as scene:
        hub = await scene.public("hub")
        alice = await scene.hidden("alice", hub)
        with pytest.raises(Unavailable):
            await alice.paths.open(make_person("bob").peer, Service.JOINERS)
        bob = await scene.hidden("bob", hub)
        assert not await alice.can_echo(bob)
        await bob.echo(alice)
        await alice.echo(bob)


async def test_dial_back_tells_a_hub_from_a_peer_whose_router_lies(
    caplog: pytest.LogCaptureFixture,
) -> None:
    async with open_scene() as scene:
        hub = await scene.public("hub")
        own = (await scene.public("alice", hub)).paths.own
        assert await own.dial_back([hub.peer])
        assert (own.is_hub, own.is_hidden) == (True, False)
        own.mapped = parse_multiaddr(f"/ip4/93.184.216.34/tcp/{NOWHERE.port}")
        assert own.addresses()[0] == own.mapped
        assert await own.dial_back([hub.peer]) is False
        assert (own.is_hub, own.is_hidden) == (False, True)
        assert own.mapped not in own.addresses()
        assert "port mapping does not work" in caplog.text


async def test_one_lying_helper_does_not_hide_a_hub(monkeypatch: pytest.MonkeyPatch) -> None:
    answers = iter([False, True])

    async def probe(*_: object) -> bool:
        return next(answers)

    monkeypatch.setattr("psyche_p2p.net.streams.hub.is_libp2p_at", probe)
    async with open_scene() as scene:
        attacker, honest = await scene.public("attacker"), await scene.public("honest")
        own = (await scene.public("alice", attacker, honest)).paths.own
        assert await own.dial_back([attacker.peer, honest.peer])
