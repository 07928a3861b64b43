"""Peers with real daemons on loopback, some of which behave as if behind NAT."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager, closing
from dataclasses import dataclass, field
from functools import partial

from psyche_p2p.common.errors import Unavailable
from psyche_p2p.common.ids import PeerId
from psyche_p2p.net.libp2p.daemon import Daemon, DaemonConfig
from psyche_p2p.net.libp2p.multiaddr import Multiaddr, parse_multiaddr
from psyche_p2p.net.limits import CallLimits
from psyche_p2p.net.streams.paths import Paths
from psyche_p2p.net.streams.stream import STREAM_ERRORS, Stream
from psyche_p2p.wire.requests import Service
from tests.support.net.builders import Person, make_person
from tests.support.net.real import until

NOWHERE = parse_multiaddr("/ip4/127.0.0.1/tcp/1")
ECHO_LIMITS = CallLimits(concurrent_calls=64)


class NatPaths(Paths):
    """Paths whose hole punches fail while `is_symmetric` is set."""

    is_symmetric = False

    async def _punch(self, peer: PeerId, observed: Multiaddr) -> None:
        if self.is_symmetric:
            raise Unavailable("the NAT drops it")
        await super()._punch(peer, observed)


@dataclass
class Node:
    """A peer whose joiner service echoes."""

    person: Person
    daemon: Daemon
    paths: NatPaths
    sources: list[str] = field(default_factory=list)
    """The source of each stream that the echo service has admitted."""

    @property
    def peer(self) -> PeerId:
        return self.person.peer

    @property
    def address(self) -> Multiaddr:
        return self.daemon.listen[0].with_peer(self.peer)

    async def on_stream(self, stream: Stream) -> None:
        self.sources.append(stream.source)
        while data := await stream.read():
            await stream.write(data)

    async def echo(self, other: Node, data: bytes = b"hello") -> None:
        """Have `other` echo data on a new stream; raise one of `STREAM_ERRORS` if it does not."""
        with closing(await self.paths.open(other.peer, Service.JOINERS)) as stream:
            await stream.write(data)
            assert await stream.read_exactly(len(data)) == data

    async def can_echo(self, other: Node) -> bool:
        try:
            await self.echo(other)
        except STREAM_ERRORS:
            return False
        return True

    async def until_path(self, other: Node, hub: Node | None) -> None:
        """Wait until the path to `other` leads through `hub`, or is direct."""

        async def is_there() -> bool:
            path = self.paths.describe().get(other.peer)
            return path is not None and path.hub == (hub and hub.peer)

        await until(is_there)


class Scene:
    """Starts nodes, which end with the scene."""

    def __init__(self, stack: AsyncExitStack) -> None:
        self.stack = stack

    async def public(self, name: str, *hubs: Node, host: str = "127.0.0.1") -> Node:
        """Start a node that others can dial, connected to its bootstrap peers."""
        listen = (parse_multiaddr(f"/ip{6 if ':' in host else 4}/{host}/tcp/0"),)
        person = make_person(name)
        return await self._start(person, DaemonConfig(person.identity, listen), hubs)

    async def hidden(self, name: str, *hubs: Node, is_symmetric: bool = True) -> Node:
        """Start a node whose address only the peers that it dials can know, listed at its hubs."""
        person = make_person(name)
        config = DaemonConfig(person.identity, (NOWHERE.with_port(0),), (NOWHERE,), is_private=True)
        node = await self._start(person, config, hubs)
        node.paths.is_symmetric = is_symmetric
        for hub in hubs:
            hub.paths.learn(node.peer, ())
        return node

    async def _start(self, person: Person, config: DaemonConfig, hubs: tuple[Node, ...]) -> Node:
        daemon = await self.stack.enter_async_context(Daemon(config))
        paths = NatPaths(daemon, [hub.address for hub in hubs])
        node = Node(person, daemon, await self.stack.enter_async_context(paths))
        paths.serve(Service.JOINERS, node.on_stream, ECHO_LIMITS)
        await asyncio.gather(*(until(partial(node.can_echo, hub)) for hub in hubs))
        return node


@asynccontextmanager
async def open_scene() -> AsyncIterator[Scene]:
    async with AsyncExitStack() as stack:
        yield Scene(stack)
