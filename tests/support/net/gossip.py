"""Gossip of a real daemon that also signs, as a peer's member does."""

from __future__ import annotations

from psyche_p2p.ids import RunId
from psyche_p2p.net.gossip.pubsub import DaemonMesh, Gossip, GossipLimits, Validator
from psyche_p2p.net.libp2p.daemon import Daemon
from psyche_p2p.wire import Envelope, open_envelope, seal


class SigningGossip(Gossip):
    def __init__(
        self, daemon: Daemon, run_id: RunId, validate: Validator, limits: GossipLimits | None = None
    ) -> None:
        super().__init__(
            DaemonMesh(daemon, run_id), daemon.peer_id, run_id, validate, limits=limits
        )
        self._identity = daemon.config.identity
        self._run_id = run_id

    async def publish(self, message: object) -> Envelope:
        """Sign a message with the daemon's key, and broadcast it."""
        envelope = open_envelope(seal(message, self._run_id, self._identity), self._run_id)
        await self.pass_on(envelope.raw)
        return envelope
