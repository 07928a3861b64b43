"""RPC methods of the bulk plane: blobs, the block log, run descriptions and anti-entropy."""

import asyncio
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack
from functools import partial
from itertools import islice
from typing import Protocol

import grpc

from psyche_p2p.common.clock import Clock
from psyche_p2p.common.errors import StorageError, WireCode, WireError
from psyche_p2p.common.ids import MAX_TIER, BlobHash, Height, RunId, Tier, short_id
from psyche_p2p.crypto.hashing import hash_bytes
from psyche_p2p.net.bulk.chunks import NOTHING, ChunkCache, ChunkReader, OpenBlob
from psyche_p2p.net.bulk.protocol import (
    JOINER_SERVICE,
    MAX_ANCHORS_PER_CALL,
    MAX_BLOCKS_PER_CALL,
    MAX_CHUNKS_PER_CALL,
    MAX_HASHES_PER_CALL,
    MAX_PULLED_STATEMENTS,
    MEMBER_SERVICE,
    MIB,
    NotHeld,
    UnknownRun,
    limit_statements,
)
from psyche_p2p.net.bulk.server import Call, CallWrapper
from psyche_p2p.net.limits import CallLimiter, SyncLimiter
from psyche_p2p.net.tasks import run_in_daemon_thread
from psyche_p2p.wire import MAX_ENVELOPE_BYTES, AntiEntropyDigest, DecidedBlock, decode, encode
from psyche_p2p.wire.framing import encode_frame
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
    LogRequest,
    PullRequest,
    PushReply,
    RunDescription,
    TimeReply,
)


class OpenStatements(Protocol):
    """The node's signed statements about open rounds and heights, as anti-entropy sees them."""

    def digest(self) -> AntiEntropyDigest:
        """Return the hashes of all statement sets."""

    def lacking(self, theirs: PullRequest) -> Sequence[bytes]:
        """Return the local envelopes that are missing from the remote sets."""

    def wanted(self, theirs: PullRequest) -> PullRequest:
        """Return the ids in the remote sets that are missing locally."""

    def accept(self, envelope: bytes) -> bool:
        """Add a statement and return whether it was new; raise WireError if it is invalid."""


class Log(Protocol):
    """The decided blocks, and the anchors that replace old ones."""

    def anchors(self, first: Height) -> Iterator[bytes]:
        """Yield the encoded anchors from height `first` on."""

    def blocks(self, first: Height, count: int) -> Sequence[DecidedBlock]:
        """Return up to `count` blocks from height `first` on."""


class DescriptionSource(Protocol):
    """Source of the public description of the run that this peer is in."""

    @property
    def run_id(self) -> RunId:
        """The id of the described run."""

    def data_files(self) -> bytes:
        """Return this peer's encoded data manifest; empty if it has none."""

    def schema(self) -> bytes:
        """Return the encoded model schema, as this peer's software derives it."""

    def describe(self, wanted: Tier | None) -> RunDescription:
        """Return the current description; `wanted` requests a parameter snapshot of a tier."""


class DataSource(Protocol):
    """The training data of a run that serves it to peers."""

    @property
    def run_id(self) -> RunId:
        """The id of the run that the data belongs to."""

    def read_data(self, name: str, start: int) -> bytes:
        """Read a part of a file, or an index of the data; raise NotHeld if it is missing."""


class BlobMethods:
    """The RPCs Have, Manifest, Fetch and Excerpt, for the blobs that `is_shown` accepts."""

    def __init__(
        self,
        reader: ChunkReader,
        is_shown: Callable[[BlobHash], bool],
        cache: ChunkCache | None = None,
        pace: SyncLimiter | None = None,
    ) -> None:
        self._reader = reader
        self._is_shown = is_shown
        self._cache = cache or ChunkCache()
        self._pace = pace or SyncLimiter(is_snapshot=lambda _: False)

    async def have(self, _: Call, request: bytes) -> bytes:
        hashes = decode(HaveRequest, request).blob_hashes
        if len(hashes) > MAX_HASHES_PER_CALL:
            raise _out_of_range(f"{len(hashes)} hashes, at most {MAX_HASHES_PER_CALL}")
        shown = frozenset(filter(self._is_shown, hashes))
        holdings = await asyncio.to_thread(
            lambda: [self._reader.holding(blob) if blob in shown else NOTHING for blob in hashes]
        )
        return encode(HaveReply(tuple(holdings)))

    async def manifest(self, _: Call, request: bytes) -> bytes:
        blob = await self._open(decode(BlobRequest, request).blob_hash)
        return encode(blob.manifest)

    async def fetch(self, call: Call, request: bytes) -> None:
        """Stream the chunks in order, reading each only after the previous one is sent."""
        query = decode(ChunkRequest, request)
        indices = list(expand_ranges(query.ranges))
        blob = await self._open(query.blob_hash)
        # A call for a missing chunk fails before any of its bytes are sent.
        for index in indices:
            blob.require(index)
        try:
            with self._pace.serve(query.blob_hash, call.caller.peer, lambda: call.now):
                for index in indices:
                    await self._send_chunk(call, query.blob_hash, blob, index)
        except StorageError:
            await asyncio.to_thread(self._reader.recheck, query.blob_hash)
            raise

    async def excerpt(self, call: Call, request: bytes) -> None:
        query = decode(ExcerptRequest, request)
        await self._open(query.blob_hash)  # raises unless this service shows the blob
        excerpt = await asyncio.to_thread(self._reader.read_excerpt, query.blob_hash, query.place)
        await _send_in_pieces(call, excerpt)

    async def _send_chunk(
        self, call: Call, blob_hash: BlobHash, blob: OpenBlob, index: int
    ) -> None:
        while delay_s := self._pace.yield_s(blob_hash, call.caller.peer, call.now):
            await call.pause(delay_s)
        chunk = await self._read(blob_hash, blob, index)
        if call.caller.peer is not None:
            self._reader.note_served(call.caller.peer, call.now)
        await call.send(chunk)

    async def _read(self, blob_hash: BlobHash, blob: OpenBlob, index: int) -> bytes:
        chunk = self._cache.get((blob_hash, index))
        if chunk is None:
            chunk = await asyncio.to_thread(blob.read, index)
            self._cache.put((blob_hash, index), chunk)
        return chunk

    async def _open(self, blob_hash: BlobHash) -> OpenBlob:
        if not self._is_shown(blob_hash):
            raise NotHeld("not a blob of this service")
        return await asyncio.to_thread(self._reader.open, blob_hash)


class LogMethods:
    """The RPCs Log and Anchors, which stream the run's decided blocks and anchors."""

    def __init__(self, log: Log) -> None:
        self._log = log

    async def blocks(self, call: Call, request: bytes) -> None:
        query = decode(LogRequest, request)
        count = min(query.count, MAX_BLOCKS_PER_CALL)
        for offset in range(count):  # one at a time, so that a slow caller holds one in memory
            blocks = self._log.blocks(Height(query.first_height + offset), 1)
            if not blocks:
                return
            await call.send(encode(blocks[0]))

    async def anchors(self, call: Call, request: bytes) -> None:
        query = decode(LogRequest, request)
        frames = b""
        count = min(query.count, MAX_ANCHORS_PER_CALL)
        for anchor in islice(self._log.anchors(query.first_height), count):
            frames += encode_frame(anchor)
            if len(frames) >= MIB:
                break
        await _send_in_pieces(call, frames)


class DescribeMethods:
    """The RPCs Describe, DataFiles and Schema, which are the first calls of a joining peer."""

    def __init__(self, described: DescriptionSource | None, *, takes_orders: bool = False) -> None:
        """With `takes_orders`, a caller's Describe can make this peer take a parameter snapshot.

        A snapshot costs the trainer's time, so only the service for members allows that.
        """
        self._described = described
        self._takes_orders = takes_orders
        self._last: RunDescription | None = None
        self._encoded = b""

    async def describe(self, call: Call, request: bytes) -> None:
        query = decode(DescribeRequest, request)
        if query.tier is not None and query.tier > MAX_TIER:
            raise _out_of_range(f"tier {query.tier}, at most {MAX_TIER} is possible")
        described = self._require_in(query.run_id)
        wanted = query.tier if self._takes_orders else None
        await _send_in_pieces(call, self._encode(described.describe(wanted)))

    async def data_files(self, call: Call, request: bytes) -> None:
        described = self._require_in(decode(DescribeRequest, request).run_id)
        await _send_in_pieces(call, described.data_files())

    async def schema(self, call: Call, request: bytes) -> None:
        described = self._require_in(decode(DescribeRequest, request).run_id)
        await _send_in_pieces(call, described.schema())

    def _require_in(self, run_id: RunId) -> DescriptionSource:
        if self._described is None or self._described.run_id != run_id:
            raise UnknownRun(f"not in run {short_id(run_id)}")
        return self._described

    def _encode(self, description: RunDescription) -> bytes:
        """Encode a description, and cache the result: many peers may ask for a large genesis."""
        if description != self._last:
            self._encoded = encode(description)
            self._last = description
        return self._encoded


class DataMethods:
    """The RPC Data, which streams parts of the run's data, tokenizer and pinned models."""

    def __init__(self, source: DataSource | None) -> None:
        self._source = source

    async def data(self, call: Call, request: bytes) -> None:
        query = decode(DataRequest, request)
        if self._source is None or self._source.run_id != query.run_id:
            raise UnknownRun(f"not in run {short_id(query.run_id)}")
        part = await asyncio.to_thread(self._source.read_data, query.name, query.start)
        await _send_in_pieces(call, part)


class StatementMethods:
    """The RPCs Compare, Pull and Push, with which members run anti-entropy."""

    def __init__(self, statements: OpenStatements) -> None:
        self._statements = statements

    async def compare(self, _: Call, request: bytes) -> bytes:
        """Return our digest, or nothing if the request is its hash, as for most of a round."""
        digest = encode(self._statements.digest())
        return b"" if request == hash_bytes(digest) else digest

    async def pull(self, call: Call, request: bytes) -> None:
        query = decode(PullRequest, request)
        await call.send(encode(self._statements.wanted(query)))
        for envelope in limit_statements(self._statements.lacking(query)):
            await call.send(envelope)

    async def push(self, call: Call) -> bytes:
        taken = seen = 0
        async for envelope in call.received():
            seen += 1
            if len(envelope) > MAX_ENVELOPE_BYTES or seen > MAX_PULLED_STATEMENTS:
                raise WireError(WireCode.TOO_LARGE, "more than one push may carry")
            if self._statements.accept(envelope):
                taken += 1
        return encode(PushReply(taken, seen - taken))


def member_service(
    wrapper: CallWrapper,
    reader: ChunkReader,
    log: Log,
    statements: OpenStatements,
    described: DescriptionSource | None = None,
    cache: ChunkCache | None = None,
    pace: SyncLimiter | None = None,
) -> grpc.GenericRpcHandler:
    """Build the service that members offer each other; `described` is None outside a run."""
    blobs = BlobMethods(reader, is_shown=lambda _: True, cache=cache, pace=pace)
    anti_entropy = StatementMethods(statements)
    return grpc.method_handlers_generic_handler(
        MEMBER_SERVICE,
        {
            "Have": wrapper.unary(blobs.have),
            "Manifest": wrapper.unary(blobs.manifest),
            "Fetch": wrapper.stream(blobs.fetch),
            "Excerpt": wrapper.stream(blobs.excerpt),
            "Log": wrapper.stream(LogMethods(log).blocks),
            "Describe": wrapper.stream(DescribeMethods(described, takes_orders=True).describe),
            "Compare": wrapper.unary(anti_entropy.compare),
            "Pull": wrapper.stream(anti_entropy.pull),
            "Push": wrapper.intake(anti_entropy.push),
        },
    )


def joiner_service(
    wrapper: CallWrapper, log: Log, described: DescriptionSource | None = None
) -> grpc.GenericRpcHandler:
    """Serve a run's description and block log, which are public."""
    run = DescribeMethods(described)
    return grpc.method_handlers_generic_handler(
        JOINER_SERVICE,
        {
            "Describe": wrapper.stream(run.describe),
            "DataFiles": wrapper.stream(run.data_files),
            "Schema": wrapper.stream(run.schema),
            "Log": wrapper.stream(LogMethods(log).blocks),
            "Anchors": wrapper.stream(LogMethods(log).anchors),
        },
    )


def admission_service(
    wrapper: CallWrapper, answer: Callable[[AdmissionRequest], AdmissionReply]
) -> grpc.GenericRpcHandler:
    """Tell joiners whether a join of theirs would be accepted."""

    async def admission(_: Call, request: bytes) -> bytes:
        return encode(answer(decode(AdmissionRequest, request)))

    methods = {"Admission": wrapper.unary(admission)}
    return grpc.method_handlers_generic_handler(JOINER_SERVICE, methods)


def time_service(wrapper: CallWrapper, clock: Clock) -> grpc.GenericRpcHandler:
    """Serve the wall-clock time, also to a peer that cannot join because its clock is wrong."""

    async def time(_call: Call, _request: bytes) -> bytes:
        return encode(TimeReply(clock.time_ms()))

    return grpc.method_handlers_generic_handler(JOINER_SERVICE, {"Time": wrapper.unary(time)})


def download_service(
    wrapper: CallWrapper, blobs: BlobMethods, data: DataSource | None = None
) -> grpc.GenericRpcHandler:
    """Serve a run's training data and parameters to joiners that the wrapper's gate admits."""
    return grpc.method_handlers_generic_handler(
        JOINER_SERVICE,
        {
            "Data": wrapper.stream(DataMethods(data).data),
            "Have": wrapper.unary(blobs.have),
            "Manifest": wrapper.unary(blobs.manifest),
            "Fetch": wrapper.stream(blobs.fetch),
        },
    )


def score_service(
    wrapper: CallWrapper, limiter: CallLimiter, answer: Callable[[bytes], bytes]
) -> grpc.GenericRpcHandler:
    """Serve a teacher's scores. `answer` blocks, and `limiter` bounds how often it is running."""

    async def score(call: Call, request: bytes) -> None:
        slot = ExitStack()
        slot.enter_context(limiter.enter(call.caller.key, call.now))
        scoring = run_in_daemon_thread(partial(answer, request))
        # The slot outlives a cancelled call, since the teacher's server goes on working.
        scoring.add_done_callback(lambda _: slot.close())
        call.watchdog.suspend()  # it is the caller who waits
        await _send_in_pieces(call, await asyncio.shield(scoring))

    return grpc.method_handlers_generic_handler(JOINER_SERVICE, {"Score": wrapper.stream(score)})


def expand_ranges(ranges: Sequence[ChunkRange]) -> Iterator[int]:
    """Yield the chunk indices in `ranges`; raise WireError if there are none or too many."""
    total = sum(span.count for span in ranges)
    if not 0 < total <= MAX_CHUNKS_PER_CALL:
        raise _out_of_range(f"{total} chunks in a call, 1 to {MAX_CHUNKS_PER_CALL} are allowed")
    for span in ranges:
        yield from range(span.first, span.first + span.count)


async def _send_in_pieces(call: Call, encoded: bytes) -> None:
    """Stream a long response as messages of up to 1 MiB."""
    for begin in range(0, len(encoded), MIB):
        await call.send(encoded[begin : begin + MIB])


def _out_of_range(cause: str) -> WireError:
    return WireError(WireCode.OUT_OF_RANGE, cause)
