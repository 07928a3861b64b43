"""Peers on loopback: identities, certificates, stores, and the bulk servers of a few members."""

import time
from collections.abc import AsyncIterator, Callable, Iterable, Iterator, Sequence
from contextlib import asynccontextmanager
from dataclasses import dataclass, field
from pathlib import Path

import grpc

from psyche_p2p.blobs import BlobStore, SealedBlob
from psyche_p2p.common.clock import SystemClock
from psyche_p2p.common.ids import BlobHash, BlockHash, Height, PeerId, RunId, Tier, View
from psyche_p2p.crypto.certificate import TlsCertificate, make_certificate
from psyche_p2p.crypto.hashing import hash_bytes
from psyche_p2p.crypto.identity import Identity
from psyche_p2p.net.bulk.auth import (
    AddressGate,
    MemberGate,
    MemberTrust,
    PinnedCertificate,
    pin_certificate,
)
from psyche_p2p.net.bulk.chunks import ChunkReader
from psyche_p2p.net.bulk.client import BulkClient, CallTimeouts
from psyche_p2p.net.bulk.rpc import StreamRpc
from psyche_p2p.net.bulk.server import BulkServer, CallWrapper, JoinedServices, ServerLimits
from psyche_p2p.net.bulk.services import (
    BlobMethods,
    DescriptionSource,
    Log,
    OpenStatements,
    download_service,
    joiner_service,
    member_service,
)
from psyche_p2p.net.limits import CallLimiter, CallLimits
from psyche_p2p.wire import AntiEntropyDigest, DecidedBlock
from psyche_p2p.wire.requests import PullRequest, RunDescription, Service
from tests.support.blobs.builders import make_large
from tests.support.net.tcp import TcpClient, TcpContact, TcpTransport

CHUNK = 1 << 20
MakeService = Callable[[CallWrapper, ChunkReader], grpc.GenericRpcHandler]
RUN = RunId(hash_bytes(b"run"))
DAY_S = 86_400
_STARTED_S = int(time.time())
LONG_TIMEOUTS = CallTimeouts(answer_s=20.0, stall_s=20.0)
NO_DIGEST = AntiEntropyDigest(Height(0), BlockHash(bytes(32)), View(0), BlobHash(bytes(32)), ())


@dataclass(frozen=True)
class Person:
    """An identity with its certificate."""

    identity: Identity
    tls: TlsCertificate
    pinned: PinnedCertificate

    @property
    def peer(self) -> PeerId:
        return self.identity.peer_id


def make_person(name: str, valid_s: tuple[int, int] | None = None) -> Person:
    """Make an identity whose certificate is valid now, or in the given span of Unix time.

    The same name gives the same certificate, whose fingerprint depends on that span.
    """
    identity = Identity.from_seed(hash_bytes(name.encode()))
    span = valid_s or (_STARTED_S - DAY_S, _STARTED_S + DAY_S)
    tls = make_certificate(identity, *span)
    pinned = pin_certificate(identity.peer_id, tls.certificate_der, tls.signature)
    return Person(identity, tls, pinned)


class NoStatements:
    """An empty statement pool."""

    def digest(self) -> AntiEntropyDigest:
        return NO_DIGEST

    def lacking(self, theirs: PullRequest) -> Sequence[bytes]:
        return ()

    def wanted(self, theirs: PullRequest) -> PullRequest:
        return PullRequest(())

    def accept(self, envelope: bytes) -> bool:
        return True


class NoLog:
    """A log without blocks."""

    def blocks(self, first: Height, count: int) -> Sequence[DecidedBlock]:
        return ()

    def anchors(self, first: Height) -> Iterator[bytes]:
        return iter(())


@dataclass
class FixedDescription:
    """A fixed run description; `asked_for` records the requested tiers."""

    run_id: RunId
    description: RunDescription
    asked_for: list[Tier | None] = field(default_factory=list)

    def data_files(self) -> bytes:
        return b"the files"

    def schema(self) -> bytes:
        return b"the schema"

    def describe(self, wanted: Tier | None) -> RunDescription:
        self.asked_for.append(wanted)
        return self.description


@dataclass
class Host:
    """One member's server and what it serves."""

    person: Person
    store: BlobStore
    reader: ChunkReader
    trust: MemberTrust
    server: BulkServer
    port: int

    async def trust_only(self, *people: Person) -> None:
        """Replace the trusted members and renew the server."""
        self.trust.replace(person.pinned for person in people)
        await self.server.renew()

    async def crash(self) -> None:
        """Simulate a crash: abort all calls immediately."""
        await self.server._server.stop(None)

    def contact(self, port: int | None = None) -> TcpContact:
        return TcpContact(self.person.pinned, f"127.0.0.1:{port or self.port}")


def open_store(folder: Path, max_bytes: int = 1 << 30) -> BlobStore:
    folder.mkdir(parents=True, exist_ok=True)
    return BlobStore.open(folder, max_bytes)


def make_blob(chunks: int, seed: int = 0) -> SealedBlob:
    """Make a blob of this many chunks, the last of them short."""
    return make_large((chunks - 1) * CHUNK + 1000, seed)


@asynccontextmanager
async def serve_members(
    person: Person,
    folder: Path,
    members: Iterable[Person],
    *,
    limits: CallLimits | None = None,
    server_limits: ServerLimits | None = None,
    statements: OpenStatements | None = None,
    log: Log | None = None,
    described: DescriptionSource | None = None,
    make_service: MakeService | None = None,
) -> AsyncIterator[Host]:
    """Run a member service that trusts `members`."""
    store = open_store(folder)
    trust = MemberTrust(SystemClock())
    trust.replace(member.pinned for member in members)
    reader = ChunkReader(store)
    limiter = CallLimiter(limits or CallLimits())
    wrapper = CallWrapper(MemberGate(trust), limiter, SystemClock())
    if make_service is not None:
        service = make_service(wrapper, reader)
    else:
        service = member_service(
            wrapper, reader, log or NoLog(), statements or NoStatements(), described
        )
    transport, bounds = TcpTransport(), server_limits or ServerLimits()
    server = StreamRpc(transport).make_server(service, person.tls, trust, bounds)
    async with server, transport:
        yield Host(person, store, reader, trust, server, transport.ports[Service.MEMBERS])


@asynccontextmanager
async def serve_joiners(
    host: Host,
    public: Iterable[BlobHash] | Callable[[BlobHash], bool],
    *,
    log: Log | None = None,
    described: DescriptionSource | None = None,
    limits: CallLimits | None = None,
) -> AsyncIterator[int]:
    """Run the joiner service of `host`, and yield its port."""
    wrapper = CallWrapper(AddressGate(), CallLimiter(limits or CallLimits()), SystemClock())
    is_public = public if callable(public) else set(public).__contains__
    service = JoinedServices(
        joiner_service(wrapper, log or NoLog(), described),
        download_service(wrapper, BlobMethods(host.reader, is_public)),
    )
    transport = TcpTransport()
    server = StreamRpc(transport).make_server(service, host.person.tls, None, ServerLimits())
    async with server, transport:
        yield transport.ports[Service.JOINERS]


def member_client(person: Person, timeouts: CallTimeouts = LONG_TIMEOUTS) -> BulkClient:
    return TcpClient(person.tls, timeouts)


def joiner_client() -> BulkClient:
    return TcpClient(None, LONG_TIMEOUTS)
