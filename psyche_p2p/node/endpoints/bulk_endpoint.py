"""A peer's bulk transfer endpoint: gRPC servers and clients for members and for joining peers.

The members' server needs mutual TLS with a certificate that the log names. The joiners' server
answers anyone with what is public: the run's description, its log and the time. It serves data,
offered snapshots and a teacher's scores only against a pass (`joining/admission.py`).
"""

from collections.abc import Iterator
from contextlib import AsyncExitStack, suppress
from dataclasses import dataclass
from functools import cached_property, partial
from typing import Self

from psyche_p2p.annotators.forwarding import Forwarder
from psyche_p2p.annotators.teachers import REQUESTS_AT_ONCE
from psyche_p2p.blobs import BlobStore
from psyche_p2p.common.clock import Clock
from psyche_p2p.common.errors import DataError, StorageError
from psyche_p2p.common.ids import BlockHash, Height, RunId, Tier, View
from psyche_p2p.config import RunConfig, canonical_bytes, run_id
from psyche_p2p.coordinator import State, rules_of
from psyche_p2p.coordinator.log_format import LogHead
from psyche_p2p.crypto.certificate import TlsCertificate
from psyche_p2p.crypto.identity import Identity
from psyche_p2p.data.serving import DataServer, PinnedFileServer
from psyche_p2p.model.spec.schema import encode_schema, model_schema
from psyche_p2p.net.bulk.auth import (
    AddressGate,
    InviteeGate,
    MemberGate,
    MemberTrust,
    PassGate,
)
from psyche_p2p.net.bulk.chunks import ChunkCache, ChunkReader
from psyche_p2p.net.bulk.protocol import Busy, NotHeld
from psyche_p2p.net.bulk.rpc import Rpc
from psyche_p2p.net.bulk.server import CallWrapper, JoinedServices, ServerLimits
from psyche_p2p.net.bulk.services import (
    BlobMethods,
    Log,
    admission_service,
    download_service,
    joiner_service,
    member_service,
    score_service,
    time_service,
)
from psyche_p2p.net.download.parameters import ParameterOffers
from psyche_p2p.net.download.swarm import Swarm, SwarmLimits
from psyche_p2p.net.gossip.statement_pool import Frontier, StatementPool
from psyche_p2p.net.limits import CallLimiter, CallLimits, SyncLimiter
from psyche_p2p.node.joining.admission import Gatekeeper, make_pass
from psyche_p2p.node.joining.inviter import Inviter
from psyche_p2p.node.status.reporting import report_losses
from psyche_p2p.observe.run_history import RunHistory
from psyche_p2p.wire import DecidedBlock, encode
from psyche_p2p.wire.messages import Ticket
from psyche_p2p.wire.requests import RunDescription

FETCH_DEADLINE_S = 60.0
"""The seconds without progress after which the download of a round's blob fails."""
NO_FRONTIER = Frontier(Height(0), BlockHash(bytes(32)), View(0), (), is_recovering=True)
"""The statement pool's frontier (its position in the log) before the genesis is known."""
JOINER_LIMITS = CallLimits(calls_per_s=50.0, concurrent_calls=8, total_calls=64)
SCORE_LIMITS = CallLimits(calls_per_s=50.0, concurrent_calls=REQUESTS_AT_ONCE, total_calls=64)
"""The rollouts that each invited peer, and all together, may have scored."""
JOINER_STREAMS = CallLimits(calls_per_s=50.0, burst_s=5.0, concurrent_calls=128, total_calls=2048)


class ServedRun:
    """The data that this peer serves about its run; most fields are filled in as it syncs."""

    def __init__(self, config: RunConfig, store: BlobStore, statements: StatementPool) -> None:
        self.config = config
        self.store = store
        self.statements = statements
        self.offers = ParameterOffers()
        self.sync_limiter = SyncLimiter(self.offers.is_snapshot)
        self.head: LogHead | None = None
        self.log: Log | None = None
        self.height = Height(0)
        self.history = RunHistory()
        """The run's history as this peer has observed it."""
        self.is_loading = False
        """True while the trainer opens the model and the data, which are served only after that."""
        self.manifest: bytes | None = None
        """The encoded manifest of the local training data; None until a trainer has loaded it."""
        self.data: DataServer | None = None
        """The token files that this peer serves, if any."""
        self.model_files: list[PinnedFileServer] = []
        """The tokenizer and the pinned models that this peer serves."""
        self.forwarder: Forwarder | None = None
        """The way to the teacher's server, on the founder's peer of a run that has one."""
        self.model_schema = model_schema(config.model)

    @cached_property
    def run_id(self) -> RunId:
        return run_id(self.config)

    def follow(self, state: State, view: View, now: float, *, is_recovering: bool) -> None:
        """Move the statement pool's frontier to the state's height and open rounds."""
        self.height = state.height
        awaited = {member.peer for member in state.participants}
        self.sync_limiter.follow(awaited, state.closed_count, state.usual_round_ms / 1000, now)
        self.statements.move_to(Frontier.from_state(state, view, is_recovering=is_recovering))

    def data_files(self) -> bytes:
        return self.manifest or b""

    def read_data(self, name: str, start: int) -> bytes:
        if self.is_loading:
            raise Busy("this peer is still loading the model")
        server = next((files for files in self.model_files if name in files), self.data)
        if server is not None:
            with suppress(DataError, StorageError):  # their messages name local paths
                return server.read(name, start)
        raise NotHeld("this peer does not serve that part of that file")

    def score(self, request: bytes) -> bytes:
        if self.forwarder is None:
            raise NotHeld("this peer has no teacher's server")
        if (scores := self.forwarder.answer(request)) is None:
            raise NotHeld("its teacher's server does not score")
        return scores

    def schema(self) -> bytes:
        return encode_schema(self.model_schema)

    def describe(self, wanted: Tier | None) -> RunDescription:
        """Describe the run. A caller that names a tier thereby asks for a snapshot of it."""
        if wanted is not None:
            self.offers.note_wanted(wanted)
        head = self.head
        return RunDescription(
            config=canonical_bytes(self.config),
            genesis=None if head is None else encode(head.genesis),
            signature=None if head is None else head.signature,
            height=self.height,
            offers=self.offers.current(),
            losses=report_losses(self.history),
        )

    def blocks(self, first: Height, count: int) -> list[DecidedBlock]:
        """Read decided blocks; none before the log is opened."""
        return [] if self.log is None else list(self.log.blocks(first, count))

    def anchors(self, first: Height) -> Iterator[bytes]:
        """Read encoded anchors; none before the log is opened."""
        return iter(()) if self.log is None else self.log.anchors(first)


@dataclass(frozen=True, slots=True)
class Credentials:
    """This peer's credentials for bulk transfer, and the certificates that it trusts."""

    identity: Identity
    certificate: TlsCertificate
    trust: MemberTrust
    ticket: Ticket | None = None


class BulkEndpoint:
    """The bulk servers, clients and blob downloader; an async context manager."""

    def __init__(
        self,
        rpc: Rpc,
        credentials: Credentials,
        served: ServedRun,
        clock: Clock,
        inviter: Inviter | None = None,
    ) -> None:
        identity = credentials.identity
        own = credentials.certificate
        trust = credentials.trust
        offers = served.offers
        reader = ChunkReader(served.store)
        self.reader = reader
        self.offers = offers
        pace = served.sync_limiter
        cache = ChunkCache()  # shared: members may fetch all that joining peers may
        self.gatekeeper = Gatekeeper(rules_of(served.config), identity.peer_id, clock, inviter)

        member_calls = CallWrapper(MemberGate(trust), CallLimiter(CallLimits()), clock)
        members = member_service(
            member_calls, reader, served, served.statements, served, cache, pace
        )
        self.members = rpc.make_server(members, own, trust, ServerLimits())

        limiter = CallLimiter(JOINER_LIMITS)  # one budget, with a pass or without
        joiner_calls = CallWrapper(AddressGate(), limiter, clock)
        invited_calls = CallWrapper(PassGate(self.gatekeeper.require_invited), limiter, clock)
        invitees = InviteeGate(self.gatekeeper.require_invited)
        score_calls = CallWrapper(invitees, CallLimiter(CallLimits()), clock)
        joiners = JoinedServices(
            score_service(score_calls, CallLimiter(SCORE_LIMITS), served.score),
            joiner_service(joiner_calls, served, served),
            admission_service(joiner_calls, self.gatekeeper.answer),
            time_service(joiner_calls, clock),
            download_service(
                invited_calls, BlobMethods(reader, offers.is_public, cache, pace), served
            ),
        )
        # unauthenticated: a few idle connections must not lock out joining peers
        joiner_limits = ServerLimits(JOINER_STREAMS, max_calls=128, idle_s=20.0)
        self.joiners = rpc.make_server(joiners, own, None, joiner_limits)

        self.client = rpc.make_client(own)
        own_pass = partial(make_pass, identity, served.run_id, credentials.ticket)
        self.joiner_client = rpc.make_client(None, own_pass)
        limits = SwarmLimits(served.config.network.max_blob_bytes, deadline_s=FETCH_DEADLINE_S)
        self.swarm = Swarm(served.store, reader, self.client, clock, limits)
        self._stack = AsyncExitStack()

    async def __aenter__(self) -> Self:
        async with AsyncExitStack() as stack:
            clients = (self.client, self.joiner_client)
            for part in (self.members, self.joiners, *clients):
                await stack.enter_async_context(part)
            stack.push_async_callback(self.swarm.close)
            self._stack = stack.pop_all()
        return self

    async def __aexit__(self, *details: object) -> None:
        await self._stack.aclose()
