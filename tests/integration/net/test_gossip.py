"""Gossip between real daemons on the loopback."""

import asyncio
import time
from collections import deque
from collections.abc import AsyncIterator, Sequence
from contextlib import AsyncExitStack, asynccontextmanager, closing
from dataclasses import replace
from itertools import count
from unittest.mock import Mock, patch

import pytest

from psyche_p2p import wire
from psyche_p2p.common.errors import Unavailable, WireError
from psyche_p2p.common.ids import BatchInterval, BlobHash, PeerId, RunId
from psyche_p2p.crypto.identity import Identity
from psyche_p2p.net.gossip.pubsub import (
    ACCEPTED,
    GossipLimits,
    Validation,
    reject,
)
from psyche_p2p.net.libp2p.daemon import Daemon
from psyche_p2p.net.streams.host import StreamHost
from psyche_p2p.wire.requests import GOSSIP_PROTOCOL, GossipFrame, Subscription
from tests.support.net.gossip import SigningGossip, gossip_of
from tests.support.net.real import daemon_of, daemons, identity_of, kill, until

RUN = RunId(b"r" * 32)
BATCH, TRAINER, HASH = BatchInterval(0, 1), identity_of("alice").peer_id, BlobHash(bytes(32))

FIRST_PROBE = 10**6


def accept_all(_: wire.Envelope) -> Validation:
    return ACCEPTED


def reject_withdrawals(envelope: wire.Envelope) -> Validation:
    return reject("no") if envelope.kind is wire.Kind.WITHDRAW else ACCEPTED


def vote(height: int) -> wire.Vote:
    return wire.Vote(height=height, view=0, step=wire.VoteStep.PREVOTE, block_hash=None)  # type: ignore[arg-type]


@asynccontextmanager
async def gossips(*names: str) -> AsyncIterator[tuple[list[Daemon], list[SigningGossip]]]:
    """Start peers on one topic, with the mesh fully formed."""
    async with daemons(*names) as started, AsyncExitStack() as stack:
        limits = GossipLimits(max_strikes=3)
        peers = [
            await stack.enter_async_context(gossip_of(daemon, RUN, reject_withdrawals, limits))
            for daemon in started
        ]
        await form_mesh(peers)
        yield started, peers


async def _has_peers(gossip: SigningGossip, count: int) -> bool:
    return len(await gossip.peers()) >= count


async def form_mesh(peers: Sequence[SigningGossip]) -> None:
    """Publish probes until all peers reach each other."""
    probes = count(FIRST_PROBE)
    unlinked = {(sender, listener) for sender in peers for listener in peers} - {
        (peer, peer) for peer in peers
    }
    while unlinked:
        for sender in {sender for sender, _ in unlinked}:
            sent = await sender.publish(vote(next(probes)))
            for listener in {listener for other, listener in unlinked if other is sender}:
                if await receives(listener, sent.id):
                    unlinked.discard((sender, listener))


async def receives(listener: SigningGossip, message_id: bytes) -> bool:
    """Return whether a message arrives within a short timeout."""
    try:
        while (await asyncio.wait_for(listener.receive(), 0.2)).id != message_id:
            pass
    except TimeoutError:
        return False
    return True


async def heights(gossip: SigningGossip, number: int) -> set[int]:
    """Return the heights of the next messages that are not probes."""
    received: list[int] = []
    while len(received) < number:
        height = (await gossip.receive()).message.height
        received += [height] if height < FIRST_PROBE else []
    return set(received)


async def test_message_reaches_all_peers_except_its_author() -> None:
    async with gossips("alice", "bob", "carol", "dave") as (_, peers):
        for number, peer in enumerate(peers):
            await peer.publish(vote(number))
        for number, peer in enumerate(peers):
            assert await heights(peer, 3) == {0, 1, 2, 3} - {number}
        assert not any(peer._filter._strikes for peer in peers)


async def test_retransmitted_message_is_delivered_again() -> None:
    async with gossips("alice", "bob") as (_, (alice, bob)):
        sent = await alice.publish(vote(1))
        assert await heights(bob, 1) == {1}
        while not await receives(bob, sent.id):
            await alice.pass_on(sent.raw)


async def test_oversized_message_is_refused_before_sending() -> None:
    async with gossips("alice", "bob") as (_, (alice, bob)):
        with pytest.raises(ValueError, match="at most 65536 may be gossiped"):
            await alice.pass_on(bytes(wire.MAX_ENVELOPE_BYTES + 1))
        await alice.publish(vote(1))
        assert await heights(bob, 1) == {1}


async def test_maximum_size_envelope_arrives() -> None:
    async with gossips("alice", "bob") as (_, (alice, bob)):
        blob = wire.AttestedBlob(BATCH, TRAINER, HASH, HASH)
        attestation = wire.Attestation(
            epoch=1,  # type: ignore[arg-type]
            round=1,  # type: ignore[arg-type]
            blobs=(blob,) * 590,
            param_round=1,  # type: ignore[arg-type]
            param_roots=(),
        )
        sent = await alice.publish(attestation)
        assert len(sent.raw) > 63_000
        while (await bob.receive()).id != sent.id:
            pass


async def test_gossip_resumes_after_daemon_kill() -> None:
    async with gossips("alice", "bob") as ((alice, bob), (at_alice, at_bob)):
        kill(alice)
        await alice.stopped(0)
        await at_alice.publish(vote(1))  # lost
        await alice.running(after_generation=0)
        await alice.control.connect(bob.peer_id, bob.listen)
        await form_mesh([at_alice, at_bob])


async def test_sender_of_garbage_is_banned_and_disconnected() -> None:
    async with gossips("alice", "bob", "eve") as ((alice, _, eve), (at_alice, at_bob, at_eve)):
        for number in range(5):
            await at_eve.pass_on(b"junk %d" % number)
        await until(lambda: _is_disconnected(alice, eve))
        assert eve.peer_id in at_alice.banned
        await eve.control.connect(alice.peer_id, alice.listen)  # it reconnects,
        await until(lambda: _is_disconnected(alice, eve))  # and is disconnected again
        await at_bob.publish(vote(7))
        assert await heights(at_alice, 1) == {7}


async def _is_disconnected(daemon: Daemon, other: Daemon) -> bool:
    return other.peer_id not in await daemon.control.connected_peers()


async def test_validator_exception_reaches_the_receiver() -> None:
    def broken(_: wire.Envelope) -> Validation:
        raise RuntimeError("a bug")

    async with (
        daemons("alice", "bob") as (alice, bob),
        gossip_of(alice, RUN, broken) as at_alice,
        gossip_of(bob, RUN, accept_all) as at_bob,
    ):
        await until(lambda: _has_peers(at_bob, 1))
        await until(lambda: _publish_until_broken(at_bob, at_alice))
        with pytest.raises(RuntimeError, match="a bug"):
            await at_alice.receive()


async def _publish_until_broken(sender: SigningGossip, listener: SigningGossip) -> bool:
    await sender.publish(vote(time.monotonic_ns()))
    return not listener._inbox.empty()


async def test_only_valid_messages_are_forwarded_and_only_to_peers_that_lack_them() -> None:
    async with gossips("alice", "bob", "carol") as ((_, bob, _), peers), daemon_of("dave") as dave:
        at_alice, at_bob, at_carol = peers
        await dave.control.connect(bob.peer_id, bob.listen)
        with closing(await StreamHost(dave).open(bob.peer_id, GOSSIP_PROTOCOL)) as stream:
            await stream.send(Subscription(RUN, ()))
            assert await stream.read() == wire.encode_frame(b"")
            await until(lambda: _knows_that(at_bob, at_carol, hears=at_alice))
            to_carol = count_frames(at_bob, at_carol)
            await at_alice.publish(wire.Withdraw(epoch=1, reason="", nonce=1))  # type: ignore[arg-type]
            sent = await at_alice.publish(vote(1))
            frame = await stream.receive(GossipFrame)
            assert (frame.data, to_carol) == (sent.raw, [])


def count_frames(sender: SigningGossip, receiver: SigningGossip) -> list[bytes]:
    """Return a list that receives the frames which one peer sends to another from now on."""
    subscriber, frames = sender.mesh._subscribers[receiver._me], list[bytes]()

    class Counted(deque[bytes]):
        def append(self, frame: bytes) -> None:
            frames.append(frame)
            super().append(frame)

    subscriber.frames = Counted(subscriber.frames)
    return frames


async def _knows_that(peer: SigningGossip, other: SigningGossip, hears: SigningGossip) -> bool:
    return hears._me in peer.mesh._subscribers[other._me].heard


async def test_neighbour_can_neither_replay_nor_forge_an_authors_frames() -> None:
    async with gossips("alice", "bob") as (_, (alice, bob)):
        frames = count_frames(alice, bob)
        await alice.publish(vote(1))
        assert await heights(bob, 1) == {1}
        (raw,) = wire.FrameDecoder(1 << 10).feed(frames[0])
        frame = wire.decode(GossipFrame, raw)
        neighbour = PeerId("a neighbour")
        assert bob.mesh._open_frame(raw, neighbour) is None
        bob.mesh._seen.clear()
        assert bob.mesh._open_frame(wire.encode(replace(frame, time_ms=1)), neighbour) is None
        with pytest.raises(WireError, match="did not sign"):
            bob.mesh._open_frame(wire.encode(replace(frame, time_ms=frame.time_ms + 1)), neighbour)


async def test_frame_that_its_author_sends_with_a_false_signature_is_not_forwarded() -> None:
    """The next peer would close its stream to the honest peer that had forwarded it."""
    async with gossips("alice", "bob") as ((_, bob), peers), daemon_of("dave") as dave:
        at_alice, at_bob = peers
        await dave.control.connect(bob.peer_id, bob.listen)
        with closing(await StreamHost(dave).open(bob.peer_id, GOSSIP_PROTOCOL)) as stream:
            await stream.send(Subscription(RUN, ()))
            assert await stream.read() == wire.encode_frame(b"")
            sign = Identity.sign

            def sign_frames_falsely(key: Identity, context: str, message: bytes) -> bytes:
                return sign(key, context, b"" if context == "gossip" else message)

            with patch.object(Identity, "sign", sign_frames_falsely):
                await at_alice.publish(vote(1))
            sent = await at_alice.publish(vote(2))
            assert await heights(at_bob, 2) == {1, 2}
            while (frame := await stream.receive(GossipFrame)).data != sent.raw:
                assert wire.open_envelope(frame.data, RUN).message != vote(1)


async def test_author_whose_clock_is_off_is_heard_directly() -> None:
    async with gossips("alice", "bob") as (_, (alice, bob)):
        alice.meshes.clock = Mock(time_ms=lambda: 1)
        for sender, receiver in ((alice, bob), (bob, alice)):
            await sender.publish(vote(1))
            assert await heights(receiver, 1) == {1}


async def test_stranger_finds_no_gossipsub_and_its_flood_is_slowed() -> None:
    async with gossips("alice", "bob") as ((alice, _), (at_alice, at_bob)), daemon_of("eve") as eve:
        await eve.control.connect(alice.peer_id, alice.listen)
        with pytest.raises(Unavailable, match="protocols not supported"):
            await StreamHost(eve).open(alice.peer_id, "/meshsub/1.1.0")
        news = wire.encode_frame(wire.encode(Subscription(RUN, ())))
        with closing(await StreamHost(eve).open(alice.peer_id, GOSSIP_PROTOCOL)) as stream:
            with pytest.raises(asyncio.TimeoutError):  # 35 MB, which would take an hour
                await asyncio.wait_for(stream.write(news * 10**6), 1)
            await at_bob.publish(vote(7))
            assert await heights(at_alice, 1) == {7}
        assert alice.generation == 0


async def test_closing_ends_every_task() -> None:
    async with gossips("alice", "bob"):
        pass
    names = {task.get_name() for task in asyncio.all_tasks()}
    assert not [name for name in names if name.startswith(("gossip", "p2pd"))]
