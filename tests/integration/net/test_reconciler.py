"""Anti-entropy over real sockets: lost statements and missing blocks reach all peers."""

import asyncio
from collections import Counter
from collections.abc import AsyncIterator, Callable, Mapping, Sequence
from contextlib import AsyncExitStack, aclosing, asynccontextmanager
from dataclasses import dataclass, field, replace
from pathlib import Path
from random import Random
from typing import Any

import grpc
import pytest

from psyche_p2p.common.clock import SystemClock
from psyche_p2p.common.errors import RemoteError
from psyche_p2p.common.ids import (
    BlobHash,
    BlockHash,
    EpochIndex,
    Height,
    PeerId,
    SeedSignature,
    StateRoot,
    View,
)
from psyche_p2p.net.bulk.chunks import ChunkReader
from psyche_p2p.net.bulk.client import BulkClient, Contact
from psyche_p2p.net.bulk.protocol import MEMBER_SERVICE, Misbehaviour
from psyche_p2p.net.bulk.server import Call, CallWrapper
from psyche_p2p.net.gossip.anti_entropy import AntiEntropy, Reconciler
from psyche_p2p.net.gossip.statement_pool import StatementPool
from psyche_p2p.net.tasks import cancel_all
from psyche_p2p.wire import Block, Certificate, DecidedBlock, Envelope, encode
from psyche_p2p.wire.requests import PullRequest, StatementSet, Topic
from tests.support.net.builders import (
    LONG_TIMEOUTS,
    NO_DIGEST,
    RUN,
    Host,
    NoLog,
    Person,
    make_person,
    member_client,
    serve_members,
)
from tests.support.net.gossip_world import FRONTIER, count_held, make_statement
from tests.support.net.tcp import TcpClient

PEOPLE = [make_person(f"member {number}") for number in range(16)]
MEMBERS = {person.peer for person in PEOPLE}
FEW = PEOPLE[:4]


def make_pool(changed: asyncio.Event, on_new: Callable[[Envelope], None]) -> StatementPool:
    def on_statement(opened: Envelope) -> None:
        changed.set()
        on_new(opened)

    return StatementPool(RUN, MEMBERS.__contains__, FRONTIER, on_statement)


def make_block(height: int) -> DecidedBlock:
    block = Block(
        Height(height),
        BlockHash(b"p" * 32),
        View(0),
        PEOPLE[0].peer,
        0,
        BlobHash(b"s" * 32),
        SeedSignature(b"s" * 80),
        (),
        StateRoot(b"r" * 32),
    )
    return DecidedBlock(block, Certificate(Height(height), View(0), BlockHash(b"h" * 32), ()))


class Log(NoLog):
    """Ten blocks past the frontier."""

    def blocks(self, first: Height, count: int) -> Sequence[DecidedBlock]:
        last = FRONTIER.height + 10
        return [make_block(height) for height in range(first, min(first + count, last + 1))]


@dataclass
class Node:
    """A member with a pool, a server and a client."""

    host: Host
    pool: StatementPool
    client: BulkClient
    changed: asyncio.Event
    blocks: list[DecidedBlock] = field(default_factory=list)
    heights: list[Height] = field(default_factory=list)

    def reconciler(self, members: Mapping[PeerId, Contact], period_s: float = 0.05) -> Reconciler:
        def on_blocks(_: PeerId, blocks: Sequence[DecidedBlock]) -> None:
            self.blocks += blocks
            self.changed.set()

        core = AntiEntropy(
            self.pool, period_s, Random(self.host.person.peer).choice, lambda _: True
        )
        return Reconciler(
            self.pool,
            core,
            self.client,
            SystemClock(),
            lambda: members,
            on_blocks,
            lambda _, height: self.heights.append(height),
        )


@asynccontextmanager
async def network(
    folder: Path, people: Sequence[Person], on_new: Callable[[Envelope], None] = lambda _: None
) -> AsyncIterator[list[Node]]:
    """Run a server and a client for each of these members."""
    async with AsyncExitStack() as stack:
        nodes = []
        for person in people:
            changed = asyncio.Event()
            pool = make_pool(changed, on_new)
            host = await stack.enter_async_context(
                serve_members(person, folder / person.peer[-8:], people, statements=pool, log=Log())
            )
            client = await stack.enter_async_context(member_client(person))
            nodes.append(Node(host, pool, client, changed))
        yield nodes


async def test_lost_statements_reach_all_peers(tmp_path: Path) -> None:
    random, count = Random(5), 40
    async with network(tmp_path, FEW) as nodes:
        contacts = {node.host.person.peer: node.host.contact() for node in nodes}
        for index in range(count):
            raw = make_statement(PEOPLE[index % 4].identity, index)
            for number, node in enumerate(nodes):
                if number == index % 4 or random.random() >= 0.2:
                    node.pool.accept(raw)
        assert any(count_held(node.pool) < count for node in nodes)
        running = [
            asyncio.create_task(node.reconciler(without(contacts, node)).run()) for node in nodes
        ]
        await asyncio.wait_for(all_hold(nodes, count), 20)
        await cancel_all(running)


@pytest.mark.parametrize("is_recovering", [False, True])
async def test_height_of_a_recovering_member_does_not_count(
    tmp_path: Path, is_recovering: bool
) -> None:
    async with network(tmp_path, FEW[:2]) as (asking, asked):
        asked.pool.move_to(replace(FRONTIER, is_recovering=is_recovering))
        asked.pool.accept(make_statement(PEOPLE[1].identity, 0))
        contacts = {asked.host.person.peer: asked.host.contact()}
        running = asyncio.create_task(asking.reconciler(contacts).run())
        await asyncio.wait_for(all_hold([asking], 1), 20)
        await cancel_all([running])
    assert set(asking.heights) == (set() if is_recovering else {FRONTIER.height + 1})


async def test_converges_within_three_seconds_at_20_percent_loss(tmp_path: Path) -> None:
    assert await slowest_s(tmp_path, Random(0), 60) < 3.0


async def slowest_s(folder: Path, random: Random, count: int) -> float:
    """Return the worst propagation time of `count` statements published over two seconds.

    Sixteen members, each with its own socket, reconcile once a second as real peers do. The time
    is virtual, and an exchange takes none of it.
    """
    now_s = 0.0
    published: dict[bytes, float] = {}
    took: dict[bytes, float] = {}
    holders: Counter[bytes] = Counter()

    def on_new(opened: Envelope) -> None:
        holders[opened.raw] += 1
        if holders[opened.raw] == len(PEOPLE):
            took[opened.raw] = now_s - published[opened.raw]

    def publish(nodes: Sequence[Node], index: int) -> None:
        author = random.choice(nodes)
        raw = make_statement(author.host.person.identity, index)
        published[raw] = now_s
        for node in nodes:
            if node is author or random.random() >= 0.2:
                node.pool.accept(raw)

    async with network(folder, PEOPLE, on_new) as nodes:
        contacts = {node.host.person.peer: node.host.contact() for node in nodes}
        offsets_s = [random.random() for _ in nodes]
        turns = [(at + second, n) for n, at in enumerate(offsets_s) for second in range(6)]
        due_s = sorted(random.random() * 2 for _ in range(count))
        for turn_s, number in sorted(turns):
            while due_s and due_s[0] <= turn_s:
                now_s = due_s.pop(0)
                publish(nodes, len(published))
            now_s, others = turn_s, without(contacts, nodes[number])
            await nodes[number].reconciler(others)._exchange(others[random.choice(sorted(others))])
    assert len(took) == count
    return max(took.values())


def without(contacts: Mapping[PeerId, Contact], node: Node) -> dict[PeerId, Contact]:
    return {peer: contact for peer, contact in contacts.items() if peer != node.host.person.peer}


async def all_hold(nodes: Sequence[Node], count: int) -> None:
    """Wait until every pool holds `count` statements, whether pulled or pushed."""
    for node in nodes:
        while count_held(node.pool) < count:
            node.changed.clear()
            await node.changed.wait()


async def test_lagging_peer_pulls_missing_blocks(tmp_path: Path) -> None:
    async with network(tmp_path, PEOPLE[:2]) as (ahead, behind):
        ahead.pool.move_to(replace(FRONTIER, height=Height(FRONTIER.height + 10)))
        contacts = {ahead.host.person.peer: ahead.host.contact()}
        running = asyncio.create_task(behind.reconciler(contacts).run())
        await asyncio.wait_for(behind.changed.wait(), 20)
        running.cancel()
        heights = [decided.block.height for decided in behind.blocks[:10]]
        assert heights == list(range(FRONTIER.height + 1, FRONTIER.height + 11))


async def test_oversized_pull_is_aborted(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async def flood(call: Call, _: bytes) -> None:
        await call.send(encode(PullRequest(())))
        for _number in range(64):
            await call.send(bytes(1 << 20))

    def make_service(wrapper: CallWrapper, _: ChunkReader) -> grpc.GenericRpcHandler:
        return grpc.method_handlers_generic_handler(MEMBER_SERVICE, {"Pull": wrapper.stream(flood)})

    stream, sizes = BulkClient._stream, []

    async def counting(*arguments: Any) -> AsyncIterator[bytes]:
        async with aclosing(stream(*arguments)) as messages:
            async for message in messages:
                sizes.append(len(message))
                yield message

    monkeypatch.setattr(BulkClient, "_stream", counting)
    async with (
        serve_members(PEOPLE[0], tmp_path, PEOPLE[1:2], make_service=make_service) as host,
        TcpClient(PEOPLE[1].tls, LONG_TIMEOUTS) as client,
    ):
        with pytest.raises(Misbehaviour, match="bytes of a pull"):
            await client.pull(host.contact(), PullRequest(()))
    assert 0 < sum(sizes) < 10 << 20


async def test_trickling_member_does_not_block_anti_entropy(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("psyche_p2p.net.gossip.anti_entropy.EXCHANGE_S", 1.0)
    has_dripped = asyncio.Event()

    async def drip(call: Call, _: bytes) -> None:
        while True:
            await call.send(encode(make_block(FRONTIER.height + 1)))
            await asyncio.sleep(0.5)
            has_dripped.set()

    async def compare(_: Call, __: bytes) -> bytes:
        return encode(replace(NO_DIGEST, height=Height(FRONTIER.height + 1000)))

    def make_service(wrapper: CallWrapper, _: ChunkReader) -> grpc.GenericRpcHandler:
        methods = {"Compare": wrapper.unary(compare), "Log": wrapper.stream(drip)}
        return grpc.method_handlers_generic_handler(MEMBER_SERVICE, methods)

    async with (
        network(tmp_path, PEOPLE[:2]) as (ours, theirs),
        serve_members(PEOPLE[2], tmp_path / "eve", PEOPLE, make_service=make_service) as eve,
    ):
        contacts = {PEOPLE[2].peer: eve.contact()}
        running = asyncio.create_task(ours.reconciler(contacts).run())
        await has_dripped.wait()
        contacts[PEOPLE[1].peer] = theirs.host.contact()
        theirs.pool.accept(make_statement(PEOPLE[1].identity, 0))
        await asyncio.wait_for(all_hold([ours], 1), 20)
        running.cancel()
        await asyncio.gather(running, return_exceptions=True)


async def test_push_delivers_new_statements_and_refuses_invalid_ones(tmp_path: Path) -> None:
    async with network(tmp_path, PEOPLE[:2]) as (sender, receiver):
        statements = [make_statement(PEOPLE[0].identity, index) for index in range(5)]
        contact = receiver.host.contact()
        reply = await sender.client.push(contact, statements)
        assert (reply.accepted, reply.ignored) == (5, 0)
        reply = await sender.client.push(contact, statements)
        assert (reply.accepted, reply.ignored) == (0, 5)
        with pytest.raises(RemoteError):
            await sender.client.push(contact, [b"junk"])
        with pytest.raises(RemoteError):
            await sender.client.push(contact, [b"x" * 70_000])
        assert count_held(receiver.pool) == 5


async def test_digest_is_sent_only_if_it_differs(tmp_path: Path) -> None:
    async with network(tmp_path, PEOPLE[:2]) as (ours, theirs):
        contact, digest = theirs.host.contact(), ours.pool.digest()
        assert await ours.client.compare(contact, digest) is digest  # a decoded one is a copy
        theirs.pool.accept(make_statement(PEOPLE[1].identity, 0))
        assert await ours.client.compare(contact, digest) == theirs.pool.digest() != digest


async def test_pull_returns_missing_statements_and_wanted_ids(tmp_path: Path) -> None:
    async with network(tmp_path, PEOPLE[:2]) as (ours, theirs):
        raw = make_statement(PEOPLE[1].identity, 0)
        theirs.pool.accept(raw)
        unknown = BlobHash(b"u" * 32)
        named = StatementSet(Topic.COMMITMENTS, EpochIndex(1), 7, (unknown,))
        wanted, given = await ours.client.pull(theirs.host.contact(), PullRequest((named,)))
        assert given == [raw]
        assert wanted.sets == (named,)


async def test_pull_and_push_carry_no_more_statements_than_the_receiver_allows(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    for module in ("bulk.protocol", "bulk.client", "bulk.services"):
        monkeypatch.setattr(f"psyche_p2p.net.{module}.MAX_PULLED_STATEMENTS", 4)
    async with network(tmp_path, PEOPLE[:2]) as (ours, theirs):
        for index in range(6):
            ours.pool.accept(make_statement(PEOPLE[0].identity, index))
            theirs.pool.accept(make_statement(PEOPLE[1].identity, index))
        reconciler = ours.reconciler({})
        for expected in (10, 12):
            await reconciler._exchange(theirs.host.contact())
            assert (count_held(ours.pool), count_held(theirs.pool)) == (expected, expected)
