"""A peer's bulk transfer endpoint: gRPC servers and clients for members and for joining peers."""

from __future__ import annotations

import math
from contextlib import AsyncExitStack, suppress
from dataclasses import dataclass
from functools import partial

from typing_extensions import Self

from psyche_p2p.blobs import BlobStore
from psyche_p2p.certificate import TlsCertificate
from psyche_p2p.clock import Clock
from psyche_p2p.config import RunConfig, canonical_bytes, run_id
from psyche_p2p.coordinator import State, rules_of
from psyche_p2p.coordinator.log_format import LogHead
from psyche_p2p.data.serving import BaseModelServer, DataServer
from psyche_p2p.errors import DataError, StorageError
from psyche_p2p.ids import BlockHash, Height, RunId, Tier, View
from psyche_p2p.model.spec.schema import encode_schema, model_schema
from psyche_p2p.net.bulk.chunks import CACHED_BYTES, ChunkCache, ChunkReader
from psyche_p2p.net.bulk.client import BulkClient, CallTimeouts
from psyche_p2p.net.bulk.server import BulkServer, CallWrapper, ServerLimits
from psyche_p2p.net.bulk.services import (
    BlobMethods,
    Log,
    admission_service,
    download_service,
    joiner_service,
    member_service,
)
from psyche_p2p.net.dial_back import DialBack, JoinedServices, dial_back_service
from psyche_p2p.net.gossip.statement_pool import Frontier, StatementPool
from psyche_p2p.net.limits import BlobRateLimiter, CallLimiter, CallLimits
from psyche_p2p.net.relay.client import LocalPorts, RelayedCallers, RelayPaths, RelayUser
from psyche_p2p.net.sync.parameters import ParameterOffers
from psyche_p2p.net.sync.swarm import Swarm, SwarmLimits
from psyche_p2p.net.transport.auth import (
    AddressGate,
    MemberGate,
    MemberTrust,
    PassGate,
    joiner_server_credentials,
    member_server_credentials,
)
from psyche_p2p.net.transport.protocol import NotHeld
from psyche_p2p.node.network.admission import Gatekeeper, Inviter, make_pass
from psyche_p2p.node.options import Listen
from psyche_p2p.node.reporting import report_losses
from psyche_p2p.observe.run_history import RunHistory
from psyche_p2p.wire import DecidedBlock, Phase, encode
from psyche_p2p.wire.messages import Ticket
from psyche_p2p.wire.requests import RunDescription

FETCH_DEADLINE_S = 60.0
_LOOPBACK = {"0.0.0.0": "127.0.0.1", "::": "::1"}
NO_FRONTIER = Frontier(Height(0), BlockHash(bytes(32)), View(0), ())
"""The frontier before the genesis is known."""
JOINER_LIMITS = CallLimits(calls_per_s=50.0, concurrent_calls=8, total_calls=64)


class ServedRun:
    """The data that this peer serves about its run; most fields are filled in as it syncs."""

    def __init__(
        self, config: RunConfig, store: BlobStore, statements: StatementPool, clock: Clock
    ) -> None:
        self.config = config
        self.store = store
        self.statements = statements
        self.offers = ParameterOffers(clock)
        self.head: LogHead | None = None
        self.log: Log | None = None
        self.height = Height(0)
        self.history = RunHistory()
        """The run's history as this peer has observed it."""
        self.manifest = b""
        """The encoded manifest of the local training data; empty if there is none."""
        self.data: DataServer | None = None
        """The token files that this peer serves, if any."""
        self.base: BaseModelServer | None = None
        """The LoRA base model that this peer serves, if any."""
        self.model_schema = model_schema(config.model)

    @property
    def run_id(self) -> RunId:
        return run_id(self.config)

    def follow(self, state: State, view: View) -> None:
        """Move the statement pool's frontier to the state's height and open rounds."""
        self.height = state.height
        rounds = [(state.epoch, opened.round) for opened in state.open_rounds]
        if state.phase is Phase.COOLDOWN:  # the final attestations name the round after the last
            rounds.append((state.epoch, state.next_round))
        frontier = Frontier(state.height, state.block_hash, view, tuple(rounds), state.genesis)
        self.statements.move_to(frontier)

    def data_files(self) -> bytes:
        return self.manifest

    def read_data(self, name: str, start: int) -> bytes:
        server = self.base if self.base is not None and name in self.base else self.data
        if server is not None:
            with suppress(DataError, StorageError):  # their messages name local paths
                return server.read(name, start)
        raise NotHeld("this peer does not serve that part of that file")

    def schema(self) -> bytes:
        return encode_schema(self.model_schema)

    def describe(self, wanted: Tier | None) -> RunDescription:
        if wanted is not None:
            self.offers.note_wanted(wanted)
        head = self.head
        founding = head.founding if head is not None else None
        return RunDescription(
            config=canonical_bytes(self.config),
            genesis=None if head is None else encode(head.genesis),
            founding=None if founding is None else encode(founding),
            height=self.height,
            offers=self.offers.current(),
            losses=report_losses(self.history),
        )

    def blocks(self, first: Height, count: int) -> list[DecidedBlock]:
        """Read decided blocks; none before the log is opened."""
        return [] if self.log is None else list(self.log.blocks(first, count))


@dataclass(frozen=True, slots=True)
class Credentials:
    """This peer's credentials for bulk transfer, and the certificates that it trusts."""

    user: RelayUser
    certificate: TlsCertificate
    trust: MemberTrust
    ticket: Ticket | None = None


class BulkEndpoint:
    """The bulk servers, clients and blob downloader; an async context manager."""

    def __init__(
        self,
        listen: Listen,
        credentials: Credentials,
        served: ServedRun,
        clock: Clock,
        parameters_bytes_per_s: float = math.inf,
        inviter: Inviter | None = None,
    ) -> None:
        own, trust, offers = credentials.certificate, credentials.trust, served.offers
        reader = ChunkReader(served.store)
        pace = BlobRateLimiter(parameters_bytes_per_s, offers.was_made)
        self._host = listen.host
        self._relayed = RelayedCallers()
        dial_back = DialBack(clock, is_relayed=self._relayed.is_relayed)
        cache = ChunkCache(CACHED_BYTES)  # shared: members may fetch all that joining peers may
        member_calls = CallWrapper(MemberGate(trust), CallLimiter(CallLimits()), clock)
        identity, limiter = credentials.user.identity, CallLimiter(JOINER_LIMITS)
        self.gatekeeper = Gatekeeper(rules_of(served.config), identity.peer_id, clock, inviter)
        joiner_calls = CallWrapper(AddressGate(), limiter, clock)
        invited_calls = CallWrapper(PassGate(self.gatekeeper.require_invited), limiter, clock)
        self.members = BulkServer(
            (listen.members,),
            partial(member_server_credentials, own, trust),
            member_service(member_calls, reader, served, served.statements, served, cache, pace),
            ServerLimits(),
        )
        joiners = JoinedServices(
            joiner_service(joiner_calls, served, served),
            admission_service(joiner_calls, self.gatekeeper.answer),
            download_service(
                invited_calls, BlobMethods(reader, offers.is_public, cache, pace), served
            ),
            dial_back_service(joiner_calls, dial_back),
        )
        self.joiners = BulkServer(
            (listen.joiners,),
            partial(joiner_server_credentials, own),
            joiners,
            # unauthenticated: a few idle connections must not lock out joining peers
            ServerLimits(max_connections=1024, max_calls=128, idle_s=20.0),
        )
        self._paths = RelayPaths(credentials.user)
        self.client = BulkClient(own, CallTimeouts(), self._paths)
        own_pass = partial(make_pass, identity, served.run_id, credentials.ticket)
        self.joiner_client = BulkClient(None, CallTimeouts(), self._paths, own_pass)
        limits = SwarmLimits(served.config.network.max_blob_bytes, deadline_s=FETCH_DEADLINE_S)
        self.swarm = Swarm(served.store, reader, self.client, clock, limits)
        self._stack = AsyncExitStack()

    @property
    def local_ports(self) -> LocalPorts:
        """The local ports to which relayed connections are forwarded."""
        members, joiners = self.members.ports[0], self.joiners.ports[0]
        host = _LOOPBACK.get(self._host, self._host)
        return LocalPorts(members, joiners, host, self._relayed)

    async def __aenter__(self) -> Self:
        async with AsyncExitStack() as stack:
            clients = (self._paths, self.client, self.joiner_client)
            for part in (self.members, self.joiners, *clients):
                await stack.enter_async_context(part)
            stack.push_async_callback(self.swarm.close)
            self._stack = stack.pop_all()
        return self

    async def __aexit__(self, *details: object) -> None:
        await self._stack.aclose()
