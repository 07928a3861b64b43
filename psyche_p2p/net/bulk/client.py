"""gRPC client for other peers' bulk services.

A long response is streamed in *pieces* of up to 1 MiB. These are unrelated to the pieces of a
sharded update, from which only `excerpt` reads.
"""

from collections.abc import AsyncGenerator, Callable, Iterable, Iterator, Sequence
from contextlib import aclosing, contextmanager
from dataclasses import dataclass
from enum import Enum, auto
from functools import partial
from itertools import islice
from random import Random
from typing import Any, Protocol, Self, TypeAlias

import grpc

from psyche_p2p.common.errors import WireError
from psyche_p2p.common.ids import BlobHash, Height, PeerId, RunId, Tier, short_id
from psyche_p2p.config.canonical import require_config_version
from psyche_p2p.crypto.hashing import hash_bytes
from psyche_p2p.net.bulk.auth import PinnedCertificate
from psyche_p2p.net.bulk.protocol import (
    JOINER_SERVICE,
    MAX_ANCHOR_PIECES,
    MAX_BLOCKS_PER_CALL,
    MAX_DATA_PIECES,
    MAX_DESCRIPTION_PIECES,
    MAX_DOCUMENT_PIECES,
    MAX_EXCERPT_PIECES,
    MAX_PULLED_BYTES,
    MAX_PULLED_STATEMENTS,
    MAX_SCORE_PIECES,
    MEMBER_SERVICE,
    PASS_METADATA,
    Misbehaviour,
    Renewing,
    Unreachable,
    from_rpc_error,
)
from psyche_p2p.net.tasks import Watchdog
from psyche_p2p.wire import AntiEntropyDigest, DecidedBlock, FrameDecoder, decode, encode
from psyche_p2p.wire.codec import max_encoded_bytes, peek_described_config
from psyche_p2p.wire.messages import Anchor
from psyche_p2p.wire.requests import (
    AdmissionReply,
    AdmissionRequest,
    BlobRequest,
    ChunkRange,
    ChunkRequest,
    DataRequest,
    DescribeRequest,
    ExcerptRequest,
    HaveReply,
    HaveRequest,
    Holding,
    JoinerPass,
    LogRequest,
    PullRequest,
    PushReply,
    RunDescription,
    Service,
    TimeReply,
)

MakePass: TypeAlias = Callable[[PeerId], JoinerPass]
"""Signs a *pass* for the called peer: a joiner's proof that it may download the run's files."""


@dataclass(frozen=True, slots=True)
class Contact:
    """A peer to call, with its pinned TLS certificate."""

    certificate: PinnedCertificate

    @property
    def peer(self) -> PeerId:
        return self.certificate.peer


class Lane(Enum):
    """One of a client's two connections to a peer.

    A connection delivers its bytes in order. Behind megabytes of chunks on a slow or relayed path,
    a small answer would miss its deadline, and a live peer would seem to be gone.
    """

    CALLS = auto()
    CHUNKS = auto()


@dataclass(frozen=True, slots=True)
class CallTimeouts:
    """Timeouts of a bulk client's calls."""

    answer_s: float = 10.0
    """The deadline, in seconds, of a call that has a single response."""
    stall_s: float = 10.0
    """The longest gap, in seconds, between two messages of a streamed response."""


class Channels(Protocol):
    """A client's connections to one service of other peers."""

    @property
    def service(self) -> Service:
        """The service that the channels lead to."""

    def find(self, contact: Contact, lane: Lane, /) -> grpc.aio.Channel:
        """Return the channel to a peer, opened on demand; raise Unreachable if that fails."""

    def on_status(self, contact: Contact, lane: Lane, code: grpc.StatusCode) -> None:
        """Take note of how a call has ended."""

    async def close(self) -> None:
        """Close all channels."""


class BulkClient:
    """Client of the member service or of the joiner service, inside `async with`."""

    def __init__(
        self,
        channels: Channels,
        timeouts: CallTimeouts,
        entropy: Random,
        make_pass: MakePass | None = None,
    ) -> None:
        self._channels = channels
        self._timeouts = timeouts
        self.entropy = entropy
        """The random generator for choosing which peers to call, so that none can predict it."""
        self._make_pass = make_pass
        self._service = MEMBER_SERVICE if channels.service is Service.MEMBERS else JOINER_SERVICE

    async def have(self, contact: Contact, hashes: Sequence[BlobHash]) -> tuple[Holding, ...]:
        """Ask which chunks of each blob the peer holds."""
        raw = await self._call(contact, "Have", encode(HaveRequest(tuple(hashes))))
        holdings = _decode(contact, HaveReply, raw).holdings
        if len(holdings) != len(hashes):
            raise _misbehaviour(contact, f"{len(holdings)} holdings for {len(hashes)} blobs")
        return holdings

    async def manifest(self, contact: Contact, blob_hash: BlobHash) -> bytes:
        """Fetch a blob's encoded manifest, which the caller must verify."""
        return await self._call(contact, "Manifest", encode(BlobRequest(blob_hash)))

    async def fetch(
        self,
        contact: Contact,
        blob_hash: BlobHash,
        indices: Sequence[int],
        stall_s: float | None = None,
        lane: Lane = Lane.CHUNKS,
    ) -> AsyncGenerator[bytes]:
        """Stream chunks in the given order, unverified. Closing the generator cancels the call.

        `stall_s` replaces this client's longest wait for a chunk.
        """
        request = encode(ChunkRequest(blob_hash, tuple(compress_ranges(indices))))
        count = 0
        chunks = self._stream(contact, "Fetch", request, len(indices), stall_s, lane)
        async with aclosing(chunks):
            async for chunk in chunks:
                count += 1
                yield chunk
        if count < len(indices):
            raise _misbehaviour(contact, f"{count} messages where {len(indices)} were asked for")

    async def excerpt(self, contact: Contact, blob_hash: BlobHash, place: int) -> bytes:
        """Fetch a piece's table and its stripe at `place`, which the caller must verify.

        `blobs/shards.py` explains these terms.
        """
        request = ExcerptRequest(blob_hash, place)
        return await self._call_in_pieces(contact, "Excerpt", request, MAX_EXCERPT_PIECES)

    async def log(self, contact: Contact, first: Height, count: int) -> list[DecidedBlock]:
        """Fetch decided blocks from height `first` on; the caller must verify the chain."""
        limit = min(count, MAX_BLOCKS_PER_CALL)
        received = self._stream(contact, "Log", encode(LogRequest(first, limit)), limit)
        return [_decode(contact, DecidedBlock, raw) async for raw in received]

    async def anchors(self, contact: Contact, first: Height, count: int) -> list[Anchor]:
        """Fetch up to `count` anchors from height `first` on, which the caller must verify."""
        request = LogRequest(first, count)
        data = await self._call_in_pieces(contact, "Anchors", request, MAX_ANCHOR_PIECES)
        decoder = FrameDecoder(max_encoded_bytes(Anchor))
        try:
            return [decode(Anchor, frame) for frame in islice(decoder.split(data), count)]
        except WireError as error:
            raise _misbehaviour(contact, f"an invalid anchor: {error.cause}") from error

    async def describe(
        self, contact: Contact, run_id: RunId, tier: Tier | None = None
    ) -> RunDescription:
        """Fetch a peer's unverified description of a run; raise UnknownRun if it is not in it.

        Passing `tier` also requests a parameter snapshot. Raises VersionError if the run has
        another protocol version; the run id commits to that, so no peer can fake a mismatch.
        """
        limit = MAX_DESCRIPTION_PIECES
        response = await self._call_in_pieces(
            contact, "Describe", DescribeRequest(run_id, tier), limit
        )
        # The version is checked first: this software may be unable to decode the rest.
        config = peek_described_config(response)
        if hash_bytes(config) == run_id:
            require_config_version(config, f"run {short_id(run_id)}")
        return _decode(contact, RunDescription, response)

    async def admission(self, contact: Contact, request: AdmissionRequest) -> AdmissionReply:
        """Ask a peer whether a join would be accepted."""
        raw = await self._call(contact, "Admission", encode(request))
        return _decode(contact, AdmissionReply, raw)

    async def time_ms(self, contact: Contact) -> int:
        """Ask a peer for its wall clock."""
        return _decode(contact, TimeReply, await self._call(contact, "Time", b"")).time_ms

    async def data_files(self, contact: Contact, run_id: RunId) -> bytes:
        """Fetch the peer's encoded data manifest, which the caller must verify.

        Raises UnknownRun if the peer is not in the run.
        """
        request = DescribeRequest(run_id, None)
        return await self._call_in_pieces(contact, "DataFiles", request, MAX_DOCUMENT_PIECES)

    async def data(self, contact: Contact, run_id: RunId, name: str, start: int) -> bytes:
        """Fetch a part of the run's data, unverified; raise NotHeld if the peer lacks it."""
        request = encode(DataRequest(run_id, name, start))
        pieces = self._stream(contact, "Data", request, MAX_DATA_PIECES, lane=Lane.CHUNKS)
        return b"".join([piece async for piece in pieces])

    async def score(self, contact: Contact, request: bytes, wait_s: float) -> bytes:
        """Have the founder's peer ask the teacher's server, and wait for up to `wait_s`."""
        pieces = self._stream(contact, "Score", request, MAX_SCORE_PIECES, wait_s)
        return b"".join([piece async for piece in pieces])

    async def schema(self, contact: Contact, run_id: RunId) -> bytes:
        """Fetch the encoded schema of the peer's model, which the caller must verify.

        Raises UnknownRun if the peer is not in the run.
        """
        request = DescribeRequest(run_id, None)
        return await self._call_in_pieces(contact, "Schema", request, MAX_DOCUMENT_PIECES)

    async def compare(self, contact: Contact, ours: AntiEntropyDigest) -> AntiEntropyDigest:
        """Return the peer's anti-entropy digest, which it sends only if it differs from ours."""
        raw = await self._call(contact, "Compare", hash_bytes(encode(ours)))
        return _decode(contact, AntiEntropyDigest, raw) if raw else ours

    async def pull(self, contact: Contact, ours: PullRequest) -> tuple[PullRequest, list[bytes]]:
        """Return the ids of statements that the peer lacks, and the envelopes that we lack.

        `ours` lists the ids of the statements that we hold, in the sets that are to be reconciled.
        """
        wanted: PullRequest | None = None
        envelopes = []
        size_bytes = 0
        # The first message lists what the peer wants, and each further one is an envelope.
        async for raw in self._stream(contact, "Pull", encode(ours), 1 + MAX_PULLED_STATEMENTS):
            if wanted is None:
                wanted = _decode(contact, PullRequest, raw)
                continue
            envelopes.append(raw)
            size_bytes += len(raw)
            if size_bytes > MAX_PULLED_BYTES:
                raise _misbehaviour(contact, f"more than the {MAX_PULLED_BYTES} bytes of a pull")
        return wanted or PullRequest(()), envelopes

    async def push(self, contact: Contact, envelopes: Iterable[bytes]) -> PushReply:
        """Send statements directly to the peer: the second delivery path beside gossip."""
        call = self._method(contact, Lane.CALLS, "stream_unary", "Push")(
            iter(envelopes), timeout=self._timeouts.answer_s
        )
        with self._translating_errors(contact, Lane.CALLS):
            return _decode(contact, PushReply, await call)

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self._channels.close()

    async def _call_in_pieces(
        self, contact: Contact, method: str, request: object, limit: int
    ) -> bytes:
        """Return a response that is streamed in at most `limit` pieces, which bounds its size."""
        pieces = self._stream(contact, method, encode(request), limit)
        return b"".join([piece async for piece in pieces])

    async def _call(self, contact: Contact, method: str, request: bytes) -> bytes:
        """Make a unary call, and repeat it once if the peer was just replacing its server."""
        try:
            return await self._call_once(contact, method, request)
        except Renewing:  # the peer has just replaced its server, and the new one answers
            return await self._call_once(contact, method, request)

    async def _call_once(self, contact: Contact, method: str, request: bytes) -> bytes:
        call = self._method(contact, Lane.CALLS, "unary_unary", method)(
            request, timeout=self._timeouts.answer_s
        )
        with self._translating_errors(contact, Lane.CALLS):
            response: bytes = await call
        return response

    async def _stream(
        self,
        contact: Contact,
        method: str,
        request: bytes,
        limit: int,
        stall_s: float | None = None,
        lane: Lane = Lane.CALLS,
    ) -> AsyncGenerator[bytes]:
        """Yield the messages of a server-streaming call, at most `limit` of them."""
        call = self._method(contact, lane, "unary_stream", method)(request)
        count = 0
        stall_s = stall_s or self._timeouts.stall_s
        try:
            with self._translating_errors(contact, lane), Watchdog(stall_s) as watchdog:
                while (message := await call.read()) is not grpc.aio.EOF:
                    if count == limit:
                        raise _misbehaviour(contact, f"more than the {limit} messages asked for")
                    count += 1
                    watchdog.suspend()  # the consumer's time does not count as a stall
                    yield message
                    watchdog.reset()
        finally:
            call.cancel()

    def _method(self, contact: Contact, lane: Lane, kind: str, method: str) -> Any:
        """Return the callable of a method; `kind` is gRPC's name for its form, as `unary_unary`."""
        call = getattr(self._channels.find(contact, lane), kind)(f"/{self._service}/{method}")
        if self._make_pass is None:
            return call
        return partial(call, metadata=((PASS_METADATA, encode(self._make_pass(contact.peer))),))

    @contextmanager
    def _translating_errors(self, contact: Contact, lane: Lane) -> Iterator[None]:
        """Translate errors, and report the call's status to its channel."""
        try:
            yield
        except grpc.aio.AioRpcError as error:
            self._channels.on_status(contact, lane, error.code())
            raise from_rpc_error(short_id(contact.peer), error) from error
        except TimeoutError as error:
            self._channels.on_status(contact, lane, grpc.StatusCode.DEADLINE_EXCEEDED)
            raise Unreachable(f"peer {short_id(contact.peer)}: {error}") from error
        self._channels.on_status(contact, lane, grpc.StatusCode.OK)


def compress_ranges(indices: Sequence[int]) -> list[ChunkRange]:
    """Run-length encode chunk indices, preserving their order."""
    ranges: list[ChunkRange] = []
    for index in indices:
        if ranges and index == ranges[-1].first + ranges[-1].count:
            ranges[-1] = ChunkRange(ranges[-1].first, ranges[-1].count + 1)
        else:
            ranges.append(ChunkRange(index, 1))
    return ranges


def _decode[ItemT](contact: Contact, message_type: type[ItemT], raw: bytes) -> ItemT:
    try:
        return decode(message_type, raw)
    except WireError as error:
        raise _misbehaviour(contact, str(error)) from error


def _misbehaviour(contact: Contact, cause: str) -> Misbehaviour:
    return Misbehaviour(f"peer {short_id(contact.peer)}: {cause}")
