"""Gossip of a real daemon that also signs, as a peer's member does."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any

from psyche_p2p.common.ids import RunId
from psyche_p2p.net.gossip.mesh import Meshes, StreamMesh
from psyche_p2p.net.gossip.pubsub import ACCEPTED, Gossip, GossipLimits, Validator
from psyche_p2p.net.libp2p.daemon import Daemon
from psyche_p2p.net.streams.paths import Paths
from psyche_p2p.wire import Envelope, open_envelope, seal


class SigningGossip(Gossip):
    def __init__(
        self,
        paths: Paths,
        run_id: RunId,
        validate: Validator = lambda _: ACCEPTED,
        limits: GossipLimits | None = None,
    ) -> None:
        self.paths = paths
        self.meshes = Meshes(paths)
        self.mesh = StreamMesh(self.meshes, run_id)
        super().__init__(self.mesh, paths.host.daemon.peer_id, run_id, validate, limits=limits)
        self._identity = paths.host.daemon.config.identity
        self._run_id = run_id

    async def publish(self, message: object) -> Envelope:
        """Sign a message with the daemon's key, and broadcast it."""
        envelope = open_envelope(seal(message, self._run_id, self._identity), self._run_id)
        await self.pass_on(envelope.raw)
        return envelope


@asynccontextmanager
async def gossip_of(daemon: Daemon, run_id: RunId, *more: Any) -> AsyncIterator[SigningGossip]:
    """Gossip through a daemon that has no `Paths` yet."""
    async with Paths(daemon) as paths, SigningGossip(paths, run_id, *more) as gossip:
        await paths.host.refresh()
        yield gossip
