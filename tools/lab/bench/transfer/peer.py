"""A peer's blob store, libp2p daemon and bulk plane alone, for transfer benchmarks."""

from __future__ import annotations

import time
from collections.abc import AsyncIterator, Iterable
from contextlib import asynccontextmanager
from pathlib import Path

import numpy as np

from psyche_p2p.blobs import BlobStore, Origin, SealedBlob, seal_dense
from psyche_p2p.common.clock import SystemClock
from psyche_p2p.common.ids import EpochIndex, RoundIndex, RunId, SchemaHash, Tier
from psyche_p2p.config import RunConfig
from psyche_p2p.crypto.certificate import TlsCertificate, make_certificate
from psyche_p2p.crypto.hashing import hash_bytes
from psyche_p2p.crypto.identity import Identity
from psyche_p2p.net.bulk.client import Contact
from psyche_p2p.net.bulk.rpc import StreamRpc
from psyche_p2p.net.gossip.statement_pool import StatementPool
from psyche_p2p.net.libp2p.daemon import Daemon, DaemonConfig
from psyche_p2p.net.libp2p.multiaddr import Multiaddr, parse_multiaddr
from psyche_p2p.net.streams.paths import Paths
from psyche_p2p.net.transport.auth import MemberTrust, PinnedCertificate, pin_certificate
from psyche_p2p.node.endpoints.bulk_endpoint import (
    NO_FRONTIER,
    BulkEndpoint,
    Credentials,
    ServedRun,
)
from psyche_p2p.node.options import Listen
from psyche_p2p.wire import BlobKind

STORE_BYTES = 1 << 34
_DAY_S = 86_400
_NO_RUN = RunId(bytes(32))


class TransferPeer:
    """A blob store and its bulk endpoint, wired as in the node."""

    def __init__(
        self,
        config: RunConfig,
        name: str,
        host: str,
        folder: Path,
        others: Iterable[str],
    ) -> None:
        clock = SystemClock()
        self.store = BlobStore.open(folder, STORE_BYTES)
        trust = MemberTrust(clock)
        trust.replace(make_certificates(other)[1] for other in others)
        nothing = StatementPool(_NO_RUN, lambda _: False, NO_FRONTIER, lambda _: None)
        self._served = ServedRun(config, self.store, nothing, clock)
        self.offers = self._served.offers
        self._credentials = Credentials(identity_of(name), make_certificates(name)[0], trust)
        self._daemon = Daemon(DaemonConfig(identity_of(name), Listen(host, 0).multiaddrs))

    @property
    def address(self) -> Multiaddr:
        """The multiaddr that this peer listens on, while it is `online`."""
        return self._daemon.listen[0]

    @asynccontextmanager
    async def online(self, *known: tuple[str, str]) -> AsyncIterator[BulkEndpoint]:
        """Serve, and reach the peers with these names and multiaddrs."""
        async with self._daemon, Paths(self._daemon) as paths:
            for name, address in known:
                paths.learn(identity_of(name).peer_id, [parse_multiaddr(address)])
            async with BulkEndpoint(
                StreamRpc(paths), self._credentials, self._served, SystemClock()
            ) as bulk:
                bulk.gatekeeper.is_synced = True
                yield bulk


def contact_of(name: str) -> Contact:
    return Contact(make_certificates(name)[1])


def identity_of(name: str) -> Identity:
    """Derive a deterministic identity from a name."""
    return Identity.from_seed(hash_bytes(name.encode()))


def make_certificates(name: str) -> tuple[TlsCertificate, PinnedCertificate]:
    """Return a peer's TLS certificate and the pin that other peers hold."""
    identity = identity_of(name)
    today = int(time.time()) // _DAY_S * _DAY_S
    tls = make_certificate(identity, today - _DAY_S, today + 2 * _DAY_S)
    return tls, pin_certificate(identity.peer_id, tls.certificate_der, tls.signature)


def seal_bytes(blob: bytes) -> SealedBlob:
    """Wrap raw bytes in a valid blob."""
    origin = Origin(
        run_id=_NO_RUN,
        epoch=EpochIndex(0),
        round=RoundIndex(0),
        tier=Tier(0),
        schema_hash=SchemaHash(bytes(32)),
    )
    return seal_dense(BlobKind.CHECKPOINT_SHARD, origin, {"blob": np.frombuffer(blob, np.uint8)})
