"""BitTorrent-style download of blobs from all peers that hold them.

`SwarmPlan` schedules the requests; this module sends them, verifies each chunk against the blob's
hash and writes it. Written chunks survive a restart.

A *source* is a peer that may hold the blob. An *order* is one request to a source for some chunks.
"""

import asyncio
import math
from collections.abc import Awaitable, Callable, Sequence
from concurrent.futures import Executor, ThreadPoolExecutor
from contextlib import ExitStack, aclosing
from dataclasses import dataclass
from random import Random
from weakref import WeakKeyDictionary

from psyche_p2p.blobs import (
    CHUNK_BYTES,
    BlobError,
    BlobStore,
    PartialBlob,
    SealedBlob,
    decode_manifest,
)
from psyche_p2p.blobs.manifest import compute_blob_hash, compute_manifest, count_chunks
from psyche_p2p.blobs.partial import count_bitmap_bytes
from psyche_p2p.common.clock import Clock
from psyche_p2p.common.errors import PsycheError, RemoteError, StorageError, Unavailable
from psyche_p2p.common.ids import BlobHash, PeerId, short_id
from psyche_p2p.common.log import get_logger
from psyche_p2p.consensus import compute_time_scale
from psyche_p2p.crypto.hashing import hash_bytes
from psyche_p2p.net.ask import ask_peers
from psyche_p2p.net.bulk.chunks import ChunkReader
from psyche_p2p.net.bulk.client import BulkClient, Contact, Lane
from psyche_p2p.net.bulk.protocol import Misbehaviour, NotHeld
from psyche_p2p.net.download.swarm_plan import (
    LONGEST_STALL_S,
    Order,
    PlanRules,
    SourceBook,
    SwarmPlan,
)
from psyche_p2p.net.tasks import LeasedSlots, Watchdog, cancel_all
from psyche_p2p.wire import ChunkManifest
from psyche_p2p.wire.requests import Holding

REFRESH_S = 1.0
"""The seconds between polls for new sources during a download, in a small run."""
_LONGEST_REFRESH_S = 30.0
"""The most seconds between polls of a peer that lacks the blob."""
MAX_SOURCES = 16
"""The most sources that one download uses."""
_ASKED_SOURCES = 8
"""The most sources that are asked in one poll for a blob, which most peers may lack."""
_WRITERS = 2
"""The number of threads that verify and write the chunks of one download."""
_RETRY_S = 0.25
_LONGEST_RETRY_S = 2.0
_HEDGE_S = 1.0
"""The seconds without an answer after which the next source is asked too. The wait then doubles."""
SMALL_BYTES = 256 << 10
"""The size up to which a blob is requested at once, without first asking for its manifest.

A hedged request may reach several sources. Several copies of a larger blob would waste a slow link.
"""
ONE_CALL_BYTES = 16 << 20
"""The size up to which the likeliest source, if it is fast, is asked for a whole blob at once.

That saves two of three round trips. Such a blob waits in memory until all of it can be verified.
"""
_log = get_logger(__name__)


@dataclass(frozen=True, slots=True)
class FetchProgress:
    """The progress of one download."""

    blob_hash: BlobHash
    chunks_here: int
    chunks_total: int
    source: PeerId
    """The peer that served the latest chunk."""


FindSources = Callable[[], Awaitable[Sequence[Contact]]]
OnProgress = Callable[[FetchProgress], None]


@dataclass(frozen=True, slots=True)
class SwarmLimits:
    """Size and time limits of a download."""

    max_blob_bytes: int
    """The size limit of a blob. A caller of `fetch` lifts it by passing a larger `size_bytes`.

    That caller must have validated the size.
    """
    deadline_s: float = 600.0
    """The seconds without progress after which a download fails: see `_Download._extend`."""
    window: int = 8
    """The number of downloads that start at once in a small run."""
    max_window: int = 32
    """The size up to which the window of large blobs grows with the number of sources.

    Hundreds of concurrent downloads would share the link until all of them time out.
    """


@dataclass(frozen=True, slots=True)
class _Wanted:
    """A blob to download, with the first caller's callbacks and deadline."""

    blob_hash: BlobHash
    find_sources: FindSources
    on_progress: OnProgress | None
    deadline_s: float


@dataclass(frozen=True, slots=True)
class _Found:
    """A source's answer: a blob's verified manifest and, if they came too, all its chunks."""

    source: Contact
    manifest: ChunkManifest
    chunks: Sequence[bytes] | None = None


class Swarm:
    """A peer's blob downloader; concurrent requests for one blob share a download."""

    def __init__(
        self,
        store: BlobStore,
        reader: ChunkReader,
        client: BulkClient,
        clock: Clock,
        limits: SwarmLimits,
        rules: PlanRules | None = None,
    ) -> None:
        self.store = store
        self._reader = reader
        self._client = client
        self._clock = clock
        self._limits = limits
        self._rules = rules or PlanRules()
        self._running: dict[BlobHash, asyncio.Task[None]] = {}
        self._waiting: dict[BlobHash, list[int | None]] = {}
        """For each blob, the size that each waiting caller expects; None if it expects none."""
        self._abandoned: set[asyncio.Task[None]] = set()
        self._successors = WeakKeyDictionary[asyncio.Task[None], asyncio.Task[None]]()
        """For each download that `add` has cancelled, the task that stores its blob instead."""
        self._window = LeasedSlots(limits.window, 2 * self._rules.stall_s)
        self._large_window = LeasedSlots(limits.window, 2 * self._rules.stall_s)
        self.book = SourceBook()

    async def fetch(
        self,
        blob_hash: BlobHash,
        find_sources: FindSources,
        on_progress: OnProgress | None = None,
        deadline_s: float | None = None,
        size_bytes: int | None = None,
    ) -> None:
        """Download a blob into the store, for as long as that makes progress.

        `deadline_s` replaces that of the `SwarmLimits`.

        Exceptions of `find_sources` propagate. The download is cancelled with its last waiting
        caller; otherwise a peer that announces unobtainable blobs could keep us requesting them.

        Raises:
            StorageError: The blob cannot be written.
            BlobError: The blob is unacceptable, or its size is not `size_bytes`.
            Unavailable: The deadline passed; the message gives each source's failure.
        """
        task = self._running.get(blob_hash)
        if task is None:
            if self.store.has(blob_hash):
                return
            limit_s = self._limits.deadline_s if deadline_s is None else deadline_s
            wanted = _Wanted(blob_hash, find_sources, on_progress, limit_s)
            task = asyncio.create_task(self._fetch(wanted))
            self._register(blob_hash, task)
        await self._wait_for(blob_hash, task, size_bytes)

    async def add(self, blob: SealedBlob) -> None:
        """Store a blob that this peer has computed, in place of any download of it.

        A download locks the blob's file, so a source that trickles it could hold up our own copy.
        """
        blob_hash = blob.blob_hash
        task = asyncio.create_task(self._add(blob))
        if (download := self._running.get(blob_hash)) is not None:
            self._successors[download] = task
            self._abandon(blob_hash, download)
        self._register(blob_hash, task)
        await self._wait_for(blob_hash, task, size_bytes=None)

    async def _add(self, blob: SealedBlob) -> None:
        if self._abandoned:  # one of them may still hold the file
            await asyncio.wait(set(self._abandoned))
        await asyncio.to_thread(self.store.add, blob)

    def _register(self, blob_hash: BlobHash, task: asyncio.Task[None]) -> None:
        self._running[blob_hash] = task
        task.add_done_callback(lambda ended: self._forget(blob_hash, ended))

    async def _wait_for(
        self, blob_hash: BlobHash, task: asyncio.Task[None], size_bytes: int | None
    ) -> None:
        waiting = self._waiting.setdefault(blob_hash, [])
        waiting.append(size_bytes)
        try:
            await asyncio.wait([task])  # other callers may still want it if this one is cancelled
            while task in self._successors:
                task = self._successors[task]
                await asyncio.wait([task])
            task.result()
        finally:
            waiting.remove(size_bytes)
            if not waiting:
                del self._waiting[blob_hash]
                self._abandon(blob_hash, task)

    def _abandon(self, blob_hash: BlobHash, task: asyncio.Task[None]) -> None:
        """Cancel a download that has no waiters; a later fetch resumes from the stored chunks."""
        if not task.done():
            self._forget(blob_hash, task)
            self._abandoned.add(task)
            task.add_done_callback(self._abandoned.discard)
            task.cancel()

    def _forget(self, blob_hash: BlobHash, task: asyncio.Task[None]) -> None:
        if task.done() and not task.cancelled():
            task.exception()  # mark as retrieved: its callers may all have left
        if self._running.get(blob_hash) is task:
            del self._running[blob_hash]

    async def close(self) -> None:
        """Cancel all downloads, keeping the stored chunks."""
        await cancel_all([*self._running.values(), *self._abandoned])

    async def _fetch(self, wanted: _Wanted) -> None:
        """Find a blob's manifest, and then fetch its chunks.

        A blob comes from the source that answered if it has one chunk, or that source is fast. Any
        other, or one that this source fails to deliver, comes from all sources by a `SwarmPlan`.
        """
        async with self._choose_window(wanted.blob_hash).enter() as release:
            blob_hash = wanted.blob_hash
            begun_at = self._clock.monotonic_s()
            deadline = begun_at + wanted.deadline_s
            if self._abandoned:  # one of them may still hold the file
                await asyncio.wait(set(self._abandoned))
            found = await self._find(wanted, deadline, release)
            self._require_promised(found.manifest, blob_hash)
            chunks = found.chunks
            total = len(found.manifest.chunks)
            if chunks is None and total == 1:
                chunks = await self._fetch_only_chunk(found, blob_hash)
            if chunks is None:
                await self._download(wanted, found.manifest, deadline)
            else:
                await asyncio.to_thread(self._keep, found.manifest, chunks)
                if wanted.on_progress is not None:
                    peer = found.source.peer
                    for here in range(1, total + 1):
                        wanted.on_progress(FetchProgress(blob_hash, here, total, peer))
        took_s = self._clock.monotonic_s() - begun_at
        _log.debug("blob fetched", blob=short_id(blob_hash), seconds=round(took_s, 3))

    def _choose_window(self, blob_hash: BlobHash) -> LeasedSlots:
        """Return the window that grows with the run if a blob is known to be large.

        Small blobs cost CPU time rather than bandwidth. More of them at once would only delay each
        answer, until every request is hedged and times out.
        """
        promised = self._waiting.get(blob_hash, [])
        is_large = any(size is not None and size > SMALL_BYTES for size in promised)
        return self._large_window if is_large else self._window

    async def _download(self, wanted: _Wanted, manifest: ChunkManifest, deadline: float) -> None:
        """Fetch a blob's chunks from all of its sources."""
        blob_hash = wanted.blob_hash
        loop = asyncio.get_running_loop()
        writers = ThreadPoolExecutor(_WRITERS, "blob-writer")
        opened = ExitStack()

        def receive() -> PartialBlob | None:
            """Open the blob so that it is closed even if the wait for it is cancelled."""
            if (partial := self.store.receive(manifest)) is not None:
                opened.callback(partial.close)
            return partial

        try:
            partial = await loop.run_in_executor(writers, receive)
            if partial is not None:
                self._reader.share(blob_hash, partial)
                chunk_bytes = min(CHUNK_BYTES, manifest.size_bytes)
                missing = partial.missing()
                # Peers that fetched in the same order would have nothing to give each other.
                self._client.entropy.shuffle(missing)
                plan = SwarmPlan(chunk_bytes, missing, self.book, self._rules)
                download = _Download(
                    wanted, partial, plan, self._client, self.book, self._clock, writers
                )
                await download.run(deadline)
                await loop.run_in_executor(writers, self.store.publish, partial)
        finally:
            # Blocks for at most two chunk writes, which must finish before the file is closed.
            writers.shutdown(cancel_futures=True)
            self._reader.unshare(blob_hash)
            opened.close()

    def _require_promised(self, manifest: ChunkManifest, blob_hash: BlobHash) -> None:
        """Raise BlobError if every waiting caller expects another size than the manifest states."""
        promised = self._waiting.get(blob_hash, [])
        is_expected = any(size is None or size == manifest.size_bytes for size in promised)
        if promised and not is_expected:
            sizes = ", ".join(map(str, promised))
            raise BlobError(f"size: a blob of {manifest.size_bytes} bytes, promised were {sizes}")

    async def _fetch_only_chunk(self, found: _Found, blob_hash: BlobHash) -> list[bytes] | None:
        """Fetch a single-chunk blob from the manifest's source; return None if that fails.

        Querying holdings and planning would double the round trips.
        """
        source = found.source
        try:
            with Watchdog(2 * self._rules.stall_s):
                chunks = await self._fetch_chunks(source, blob_hash, found.manifest.size_bytes)
        except (TimeoutError, PsycheError) as error:
            self._note_error(source, error)
            return None
        if compute_manifest(chunks) != found.manifest:
            self.book.ban(source.peer, f"not chunk 0 of blob {short_id(blob_hash)}")
            return None
        return chunks

    async def _fetch_chunks(
        self, source: Contact, blob_hash: BlobHash, size_bytes: int
    ) -> list[bytes]:
        """Fetch a blob of this size in one call, unverified."""
        began_s = self._clock.monotonic_s()
        # Only a whole chunk shows progress, so a source that has failed may just be slow. With the
        # same patience as before it would be cut off every time.
        stall_s = LONGEST_STALL_S if self.book.of(source.peer).failures else None
        # A small blob, such as an update's index, must not wait behind other blobs' chunks.
        lane = Lane.CALLS if size_bytes <= SMALL_BYTES else Lane.CHUNKS
        indices = range(count_chunks(size_bytes))
        incoming = self._client.fetch(source, blob_hash, indices, stall_s, lane)
        chunks = [data async for data in incoming]
        received_bytes = sum(map(len, chunks))
        if received_bytes > SMALL_BYTES:
            self.book.note_speed(source.peer, received_bytes, self._clock.monotonic_s() - began_s)
        else:  # its time is mostly a round trip, so every index would make its source look slow
            self.book.note_delivery(source.peer)
        return chunks

    def _note_error(self, source: Contact, error: PsycheError | asyncio.TimeoutError) -> None:
        """Ban a source that misbehaved, or back off from one that failed."""
        if isinstance(error, Misbehaviour):
            self.book.ban(source.peer, str(error))
        elif not isinstance(error, NotHeld):  # the source stays usable for other blobs
            self.book.note_failure(source.peer, str(error), self._clock.monotonic_s())

    def _keep(self, manifest: ChunkManifest, chunks: Sequence[bytes]) -> None:
        """Store and publish a blob whose verified manifest was computed from these chunks."""
        partial = self.store.receive(manifest)
        if partial is not None:
            with partial:
                partial.write_hashed(chunks)
                self.store.publish(partial)

    async def _find(self, wanted: _Wanted, deadline: float, release: Callable[[], None]) -> _Found:
        """Poll the sources until one has the blob; raise Unavailable at the deadline.

        After a poll in vain, `release` gives this download's slot in the window to another.
        """
        failures: dict[str, str] = {}
        pause_s = _RETRY_S
        while True:
            contacts = await wanted.find_sources()
            # All peers learn of a round's updates in the same order. With fewer slots than
            # trainers, they would queue at the first uplinks and leave the others idle.
            self._large_window.widen(min(len(contacts), self._limits.max_window))
            found = await self._ask_hedged(contacts, wanted.blob_hash)
            if found is not None:
                return found
            release()
            for contact in contacts:
                failures[short_id(contact.peer)] = self.book.explain(contact.peer)
            if self._clock.monotonic_s() >= deadline:
                reasons = "; ".join(f"peer {peer}: {why}" for peer, why in failures.items())
                reasons = reasons or "no peer is known to have it"
                raise Unavailable(f"blob {short_id(wanted.blob_hash)}: {reasons}", "try again")
            await asyncio.sleep(pause_s * compute_time_scale(len(contacts)))
            pause_s = min(2 * pause_s, _LONGEST_RETRY_S)

    async def _ask_hedged(self, contacts: Sequence[Contact], blob_hash: BlobHash) -> _Found | None:
        """Ask one source after another for the blob, hedging with backoff when one is slow."""
        now = self._clock.monotonic_s()
        hedge_s = _HEDGE_S * compute_time_scale(len(contacts))
        usable = [contact for contact in contacts if self.book.is_usable(contact.peer, now)]
        answers = await ask_peers(
            _sample(usable, self._client.entropy),
            lambda source: self._ask(source, blob_hash, is_first=source == usable[0]),
            lambda answers: 0 if answers.errors or any(answers.results.values()) else math.inf,
            hedge_s=hedge_s,
        )
        for error in answers.errors.values():
            raise error  # the blob itself is invalid; `_ask` handles the errors of a source
        return next(filter(None, answers.results.values()), None)

    async def _fetch_at_once(
        self, source: Contact, blob_hash: BlobHash, *, is_first: bool
    ) -> list[bytes]:
        """Fetch a blob by its promised size, unverified; empty if its manifest must come first."""
        promised = self._waiting.get(blob_hash, [])
        sizes = [size for size in promised if size]
        if not sizes or len(sizes) < len(promised):
            return []
        size_bytes = max(sizes)
        if size_bytes <= SMALL_BYTES:
            return await self._fetch_chunks(source, blob_hash, size_bytes)
        record = self.book.of(source.peer)
        is_fast = record.bytes_per_s is not None and size_bytes <= record.bytes_per_s * _HEDGE_S
        if not (is_first and is_fast and size_bytes <= ONE_CALL_BYTES):
            return []
        try:
            return await self._fetch_chunks(source, blob_hash, size_bytes)
        except NotHeld:  # it may have some chunks, or the blob has fewer than were promised
            return []
        except PsycheError, asyncio.CancelledError:
            # An unfinished call keeps nothing, so a link that has become slow could fail for ever.
            # The next attempt takes a plan, which keeps each chunk and measures the source again.
            record.bytes_per_s = None
            raise

    async def _ask(self, source: Contact, blob_hash: BlobHash, *, is_first: bool) -> _Found | None:
        """Ask a source for a blob's manifest or, if that takes little time, for the blob itself."""
        promised = self._waiting.get(blob_hash, [])
        try:
            chunks = await self._fetch_at_once(source, blob_hash, is_first=is_first)
            if len(chunks) > 1:
                manifest = await asyncio.to_thread(compute_manifest, chunks)
            else:  # a thread would cost more than the hash
                manifest = compute_manifest(chunks)
            if manifest.size_bytes and compute_blob_hash(manifest) == blob_hash:
                return _Found(source, manifest, chunks)
            # If chunks came that are not the blob, either the source lied, or the blob is larger
            # than was promised. Only the manifest tells which, and in the second case the source is
            # honest and must not be banned.
            raw = await self._client.manifest(source, blob_hash)
        except PsycheError as error:
            self._note_error(source, error)
            return None
        if hash_bytes(raw) != blob_hash:
            self.book.ban(source.peer, "it gave a manifest that is not the blob's")
            return None
        # Any further error is the blob's own: every source would serve the same manifest.
        known_sizes = [size for size in promised if size is not None]
        most_bytes = max([self._limits.max_blob_bytes, *known_sizes])
        manifest = decode_manifest(raw, blob_hash, most_bytes)
        if len(manifest.chunks) <= len(chunks):  # so what it sent above was false
            asked = "chunk 0" if len(chunks) == 1 else "the chunks"
            self.book.ban(source.peer, f"not {asked} of blob {short_id(blob_hash)}")
            return None
        return _Found(source, manifest)


def _sample(contacts: list[Contact], entropy: Random) -> list[Contact]:
    """Return the first contacts, which are likeliest to hold the blob, and a few random others."""
    half = _ASKED_SOURCES // 2
    likely = contacts[:half]
    others = contacts[half:]
    if len(contacts) > _ASKED_SOURCES:
        others = entropy.sample(others, half)
    return likely + others


class _Download:
    """IO driver of a `SwarmPlan`: requests, verifies and writes the chunks of one blob."""

    def __init__(
        self,
        wanted: _Wanted,
        partial: PartialBlob,
        plan: SwarmPlan,
        client: BulkClient,
        book: SourceBook,
        clock: Clock,
        writers: Executor,
    ) -> None:
        self._wanted = wanted
        self._partial = partial
        self._plan = plan
        self._client = client
        self._book = book
        self._clock = clock
        self._writers = writers
        self._begun_at = clock.monotonic_s()
        self._contacts: dict[PeerId, Contact] = {}
        self._ask_at: dict[PeerId, float] = {}
        """When to poll again each peer that neither held nor was downloading the blob."""
        self._fetching: dict[int, asyncio.Task[None]] = {}
        self._asking: dict[PeerId, asyncio.Task[None]] = {}
        self._failure: StorageError | None = None
        self._deadline = math.inf
        self._wake = asyncio.Event()

    async def run(self, deadline: float) -> None:
        """Fetch the missing chunks; raise StorageError, or Unavailable at the deadline."""
        self._deadline = deadline
        refreshing = asyncio.create_task(self._refresh())
        try:
            while not self._plan.is_complete:
                self._start_orders()
                await self._wait(refreshing)
                self._drop_stalled()
        finally:
            await cancel_all([refreshing, *self._fetching.values(), *self._asking.values()])

    def _explain(self) -> str:
        """Describe how many chunks are missing and why each source fails."""
        reasons = [f"peer {short_id(peer)}: {self._book.explain(peer)}" for peer in self._contacts]
        missing = f"{len(self._plan.missing)} of {len(self._partial.manifest.chunks)} chunks"
        return f"{missing} are missing: {'; '.join(reasons) or 'no peer is known to have them'}"

    def _start_orders(self) -> None:
        for order in self._plan.next_orders(self._clock.monotonic_s()):
            self._fetching[order.number] = asyncio.create_task(self._execute(order))

    async def _wait(self, refreshing: asyncio.Task[None]) -> None:
        """Wait for a state change, a stall timeout or the deadline."""
        now = self._clock.monotonic_s()
        if now >= self._deadline:
            blob = short_id(self._wanted.blob_hash)
            raise Unavailable(f"blob {blob}: {self._explain()}", "try again")
        stalls_at = self._plan.next_deadline()
        until = self._deadline if stalls_at is None else min(stalls_at, self._deadline)
        alarm = asyncio.get_running_loop().call_later(max(0.0, until - now), self._wake.set)
        try:
            await self._wake.wait()
        finally:
            alarm.cancel()
        self._wake.clear()
        if self._failure is not None:
            raise self._failure
        if refreshing.done():
            refreshing.result()  # it only ends by failing

    async def _refresh(self) -> None:
        """Poll for sources periodically: new ones appear, and partial holders gain chunks."""
        try:
            while True:
                now = self._clock.monotonic_s()
                contacts = await self._wanted.find_sources()
                for contact in contacts:
                    self._introduce(contact, now)
                await asyncio.sleep(REFRESH_S * compute_time_scale(len(contacts)))
        finally:
            self._wake.set()

    def _introduce(self, contact: Contact, now: float) -> None:
        """Take a contact as a source, and ask which chunks it holds unless it has them all."""
        peer = contact.peer
        has_place = peer in self._contacts or len(self._contacts) < MAX_SOURCES
        if not has_place or not self._book.is_usable(peer, now):
            return
        self._contacts[peer] = contact
        # Most peers never get a shard's piece. Polling them all for every piece would take
        # hundreds of calls a second, so they wait their turn while another source is sending.
        is_due = not self._fetching or now >= self._ask_at.get(peer, now)
        if is_due and peer not in self._asking and not self._plan.has_all(peer):
            self._asking[peer] = asyncio.create_task(self._query_holding(contact))

    async def _query_holding(self, contact: Contact) -> None:
        """Query which chunks a source holds."""
        try:
            (holding,) = await self._client.have(contact, [self._wanted.blob_hash])
            if holding.chunk_count:
                self._plan.add_source(contact.peer, self._held_chunks(holding))
            else:
                now = self._clock.monotonic_s()
                self._ask_at[contact.peer] = now + min(now - self._begun_at, _LONGEST_REFRESH_S)
        except PsycheError as error:
            self._book.note_failure(contact.peer, str(error), self._clock.monotonic_s())
        finally:
            self._asking.pop(contact.peer, None)
            self._wake.set()

    def _held_chunks(self, holding: Holding) -> set[int] | None:
        """Decode a holding into chunk indices; None means all chunks."""
        count = len(self._partial.manifest.chunks)
        every_chunk = (1 << count) - 1
        # Bit i stands for chunk i. The source's bitmap is untrusted, and may have any length.
        bits = int.from_bytes(holding.chunks[: count_bitmap_bytes(count)], "little") & every_chunk
        if bits == every_chunk:
            return None
        return {index for index in range(count) if (bits >> index) & 1}

    async def _execute(self, order: Order) -> None:
        """Fetch an order's chunks, and ban, back off from or drop its source if that fails."""
        peer = order.source
        contact = self._contacts[peer]
        try:
            await self._receive(order, contact)
        except (BlobError, Misbehaviour) as error:
            _log.warning("source sent invalid data", peer=short_id(peer), cause=str(error))
            self._book.ban(peer, f"it sent what is {error}")
            self._drop(peer)
        except StorageError as error:
            self._failure = error
        except NotHeld:
            self._drop(peer)  # queried again at the next refresh; no backoff for other blobs
        except (RemoteError, Unavailable) as error:
            self._fail(peer, str(error))
        finally:
            self._plan.close_order(order.number)
            self._fetching.pop(order.number, None)
            self._wake.set()

    async def _receive(self, order: Order, contact: Contact) -> None:
        """Receive and write an order's chunks, overlapping each write with the next receive."""
        writing: asyncio.Future[None] | None = None
        # The plan knows the source's speed, and cancels a stalled order sooner.
        incoming = self._client.fetch(
            contact, self._wanted.blob_hash, order.chunks, LONGEST_STALL_S
        )
        position = 0
        try:
            async with aclosing(incoming):
                async for data in incoming:
                    if writing is not None:
                        await writing
                        self._note_written(order, order.chunks[position - 1])
                    writing = self._start_writing(order.chunks[position], data)
                    position += 1
        finally:  # keep the chunk that arrived before a failure
            if writing is not None:
                await writing
                self._note_written(order, order.chunks[position - 1])

    def _start_writing(self, chunk: int, data: bytes) -> asyncio.Future[None]:
        loop = asyncio.get_running_loop()
        return loop.run_in_executor(self._writers, self._partial.write_chunk, chunk, data)

    def _note_written(self, order: Order, chunk: int) -> None:
        """Tell the plan of a written chunk, cancel orders that became useless, and report it."""
        is_new = chunk in self._plan.missing  # the endgame requests chunks twice
        useless = self._plan.on_chunk(order.number, chunk, self._clock.monotonic_s())
        for number in useless:
            if number != order.number and number in self._fetching:
                self._fetching[number].cancel()
        if is_new:
            self._extend()
            self._book.on_chunk(order.source)
        if is_new and self._wanted.on_progress is not None:
            total = len(self._partial.manifest.chunks)
            here = total - len(self._plan.missing)
            self._wanted.on_progress(
                FetchProgress(self._wanted.blob_hash, here, total, order.source)
            )
        if useless:
            self._wake.set()

    def _extend(self) -> None:
        """Postpone the deadline for a verified new chunk, by the longest time that one may take.

        So a download of any size goes on above one chunk per `LONGEST_STALL_S` (35 kB/s), and runs
        out of time below that rate. A fast start earns no time for a later stall.
        """
        latest = self._clock.monotonic_s() + self._wanted.deadline_s
        self._deadline = min(self._deadline + LONGEST_STALL_S, latest)

    def _drop_stalled(self) -> None:
        for order in self._plan.stalled(self._clock.monotonic_s()):
            self._fail(order.source, "it sent nothing for too long")

    def _fail(self, peer: PeerId, problem: str) -> None:
        self._book.note_failure(peer, problem, self._clock.monotonic_s())
        self._drop(peer)

    def _drop(self, peer: PeerId) -> None:
        """Remove a source from the plan and cancel its orders. A later refresh may add it again."""
        current = asyncio.current_task()
        for number in self._plan.drop_source(peer):
            task = self._fetching.get(number)
            if task is not None and task is not current:
                task.cancel()
