"""A download succeeds or fails with a clear error despite faulty holders, on real sockets."""

import asyncio
import errno
import os
from collections.abc import AsyncIterator, Callable
from contextlib import AsyncExitStack, asynccontextmanager
from pathlib import Path

import grpc
import pytest

from psyche_p2p.blobs import BlobError, BlobStore, SealedBlob, partial
from psyche_p2p.common.errors import StorageError, Unavailable
from psyche_p2p.common.ids import PeerId
from psyche_p2p.net.bulk.chunks import ChunkReader
from psyche_p2p.net.bulk.client import CallTimeouts, Contact
from psyche_p2p.net.bulk.protocol import MEMBER_SERVICE
from psyche_p2p.net.bulk.server import Call, CallWrapper
from psyche_p2p.net.download.swarm_plan import PlanRules, SourceBook
from psyche_p2p.net.limits import CallLimits
from tests.support.net import tricks
from tests.support.net.builders import Host, make_blob, make_person, member_client, serve_members
from tests.support.net.fetcher import ALICE, BLOB, CHUNKS, PATIENT, SHORT_STALL, Fetcher
from tests.support.net.tcp import TcpContact
from tests.support.timeouts import NEVER_S

HOLDERS = [make_person(f"holder {number}") for number in range(3)]
PLACES = (0, 1, CHUNKS - 1)
"""Where a fault strikes: the first chunk, an inner one, and the short last one."""


@asynccontextmanager
async def holders(
    folder: Path, *given: tricks.Trick | None, blob: SealedBlob = BLOB
) -> AsyncIterator[list[Host]]:
    """Run one member that holds the blob per trick (None: honest)."""
    async with AsyncExitStack() as stack:
        hosts = []
        for person, trick in zip(HOLDERS, given, strict=False):
            make_service = None if trick is None else tricks.serving(trick)
            directory = folder / person.peer[-8:]
            host = await stack.enter_async_context(
                serve_members(person, directory, [ALICE], make_service=make_service)
            )
            host.store.add(blob)
            hosts.append(host)
        yield hosts


def contacts_of(hosts: list[Host]) -> list[Contact]:
    return [host.contact() for host in hosts]


async def fetch_from(
    folder: Path, *given: tricks.Trick | None, rules: PlanRules = PATIENT
) -> Fetcher:
    """Fetch the blob from holders with these behaviours, and check that it is complete."""

    async with holders(folder, *given) as hosts, member_client(ALICE) as client:
        fetcher = Fetcher(folder, client, rules=rules)
        await fetcher.fetch(contacts_of(hosts))
        fetcher.require_whole()
        return fetcher


async def test_single_holder_download_reports_progress(tmp_path: Path) -> None:
    fetcher = await fetch_from(tmp_path, None)
    assert [event.chunks_here for event in fetcher.progress] == list(range(1, CHUNKS + 1))
    assert fetcher.store.incomplete() == []


async def test_blob_is_fetched_from_several_holders_in_parallel(tmp_path: Path) -> None:
    sent: list[list[int]] = [[], [], []]
    await fetch_from(tmp_path, *(tricks.counts_slowly(chunks) for chunks in sent))
    assert sum(bool(chunks) for chunks in sent) > 1


async def test_duplicate_chunk_is_reported_once(tmp_path: Path) -> None:
    async def lingers(_: int, data: bytes) -> AsyncIterator[bytes]:
        yield data
        await asyncio.Event().wait()

    fetcher = await fetch_from(tmp_path, lingers, tricks.counts_slowly([]), rules=SHORT_STALL)
    assert [event.chunks_here for event in fetcher.progress] == list(range(1, CHUNKS + 1))


@pytest.mark.parametrize(
    "trick",
    [None, tricks.corrupts_chunk(0), tricks.stalls_in(0), tricks.omits(0), tricks.repeats(0)],
    ids=["honest", "corrupts", "stalls", "omits", "repeats"],
)
async def test_single_chunk_blob_survives_faulty_first_holder(
    trick: tricks.Trick | None, tmp_path: Path
) -> None:
    small, sent = make_blob(1), list[int]()

    first = tricks.counts(sent) if trick is None else trick
    async with (
        holders(tmp_path, first, None, blob=small) as hosts,
        member_client(ALICE) as client,
    ):
        is_stalling = first.__qualname__.startswith("stalls")
        fetcher = Fetcher(tmp_path, client, rules=SHORT_STALL if is_stalling else PATIENT)
        await fetcher.fetch(contacts_of(hosts), small.blob_hash)
        fetcher.require_whole(small)
        assert [event.chunks_here for event in fetcher.progress] == [1]
        is_byzantine = trick is not None and trick.__qualname__.startswith(
            ("corrupts", "omits", "rep")
        )
        assert (HOLDERS[0].peer in fetcher.swarm.book.banned) == is_byzantine
    assert sent == ([0] if trick is None else [])


@pytest.mark.parametrize("chunk", PLACES)
async def test_corrupted_chunk_is_never_written(
    chunk: int, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    written: list[bytes] = []
    real_write = partial._write_at

    def spy(descriptor: int, data: memoryview, offset: int) -> None:
        written.append(bytes(data))
        real_write(descriptor, data, offset)

    monkeypatch.setattr(partial, "_write_at", spy)
    fetcher = await fetch_from(tmp_path, tricks.corrupts_chunk(chunk), None)
    good = b"".join(bytes(piece) for piece in BLOB.pieces)
    assert all(len(data) < 1000 or data in good for data in written)
    assert set(fetcher.swarm.book.banned) <= {HOLDERS[0].peer}


@pytest.mark.parametrize("chunk", PLACES)
async def test_error_names_corrupted_chunk_of_only_holder(chunk: int, tmp_path: Path) -> None:
    async with (
        holders(tmp_path, tricks.corrupts_chunk(chunk)) as hosts,
        member_client(ALICE) as client,
    ):
        fetcher = Fetcher(tmp_path, client)
        fetcher.clock.is_over = lambda: bool(fetcher.swarm.book.banned)
        with pytest.raises(Unavailable, match=f"not chunk {chunk} of blob"):
            await fetcher.fetch(contacts_of(hosts))
        assert not fetcher.store.has(BLOB.blob_hash)
        assert HOLDERS[0].peer in fetcher.swarm.book.banned


@pytest.mark.parametrize(
    "trick",
    [
        tricks.sends_too_much_in(2, 1),
        tricks.sends_too_much_in(2, 60_000),
        tricks.sends_too_much_in(2, 1 << 22),
        tricks.repeats(0),
        tricks.repeats(CHUNKS - 1),
        tricks.omits(1),
        tricks.omits(CHUNKS - 1),
    ],
    ids=["a byte more", "60 kB more", "4 MiB more", "twice", "last twice", "omitted", "no last"],
)
async def test_excess_or_missing_data_is_tolerated(trick: tricks.Trick, tmp_path: Path) -> None:
    await fetch_from(tmp_path, trick, None)


@pytest.mark.parametrize("chunk", PLACES)
async def test_stalling_holder_is_replaced(chunk: int, tmp_path: Path) -> None:
    await fetch_from(tmp_path, tricks.stalls_in(chunk), None, rules=SHORT_STALL)


@pytest.mark.parametrize("chunk", PLACES)
async def test_crashing_holder_is_replaced(chunk: int, tmp_path: Path) -> None:
    tasks: list[asyncio.Task[None]] = []

    def kill() -> None:
        tasks.append(asyncio.create_task(hosts[0].crash()))

    dying = tricks.dies_in(chunk, kill)
    async with holders(tmp_path, dying, None) as hosts, member_client(ALICE) as client:
        fetcher = Fetcher(tmp_path, client)
        await fetcher.fetch(contacts_of(hosts))
        fetcher.require_whole()
        await asyncio.gather(*tasks)


@pytest.mark.parametrize("chunk", PLACES[1:])
async def test_download_resumes_after_restart(chunk: int, tmp_path: Path) -> None:
    reached = asyncio.Event()
    sent: list[int] = []
    waiting = tricks.waits_in(chunk, reached)
    async with holders(tmp_path, waiting) as hosts, member_client(ALICE) as client:
        first = Fetcher(tmp_path, client)
        task = asyncio.create_task(first.fetch(contacts_of(hosts)))
        await reached.wait()
        await first.swarm.close()
        with pytest.raises(asyncio.CancelledError):
            await task
    assert first.store.incomplete() == [BLOB.blob_hash]
    async with (
        holders(tmp_path, tricks.counts(sent)) as hosts,
        member_client(ALICE) as client,
    ):
        second = Fetcher(tmp_path, client)
        stored = CHUNKS - len(missing_chunks(second.store))
        await second.fetch(contacts_of(hosts))
        second.require_whole()
    assert len(sent) == CHUNKS - stored


def missing_chunks(store: BlobStore) -> list[int]:
    opened = store.receive(BLOB.manifest)
    assert opened is not None
    with opened:
        return opened.missing()


@pytest.mark.parametrize("writes", [0, 1, 3, 2 * CHUNKS - 1])
async def test_full_disk_gives_clear_error_and_download_resumes(
    writes: int, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with holders(tmp_path, None, None) as hosts, member_client(ALICE) as client:
        fetcher = Fetcher(tmp_path, client)
        with monkeypatch.context() as patch:
            patch.setattr(partial, "_write_at", failing_after(writes))
            with pytest.raises(StorageError, match=r"No space left.*free some space"):
                await fetcher.fetch(contacts_of(hosts))
        assert not fetcher.store.has(BLOB.blob_hash)
        await fetcher.fetch(contacts_of(hosts))
        fetcher.require_whole()


def failing_after(writes: int) -> Callable[[int, memoryview, int], None]:
    """Return a write function that fails with ENOSPC after `writes` calls."""
    real_write, done = partial._write_at, []

    def write(descriptor: int, data: memoryview, offset: int) -> None:
        done.append(offset)
        if len(done) > writes:
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
        real_write(descriptor, data, offset)

    return write


async def test_full_store_fails_before_download(tmp_path: Path) -> None:
    async with holders(tmp_path, None) as hosts, member_client(ALICE) as client:
        fetcher = Fetcher(tmp_path, client, max_bytes=1 << 20)
        with pytest.raises(StorageError, match="no room for a blob"):
            await fetcher.fetch(contacts_of(hosts))


async def test_oversized_blob_is_refused_by_its_manifest(tmp_path: Path) -> None:
    async with holders(tmp_path, None) as hosts, member_client(ALICE) as client:
        fetcher = Fetcher(tmp_path, client, max_blob_bytes=1 << 20)
        with pytest.raises(BlobError, match="are allowed"):
            await fetcher.fetch(contacts_of(hosts))
        assert not fetcher.swarm.book.banned


async def test_expected_size_overrides_default_limit(tmp_path: Path) -> None:
    """Parameters are larger than any contribution may be."""
    async with holders(tmp_path, None) as hosts, member_client(ALICE) as client:
        fetcher = Fetcher(tmp_path, client, max_blob_bytes=1 << 20)
        await fetcher.fetch(contacts_of(hosts), size_bytes=BLOB.manifest.size_bytes)
        fetcher.require_whole()


async def test_blob_of_unexpected_size_is_not_stored(tmp_path: Path) -> None:
    async with holders(tmp_path, None) as hosts, member_client(ALICE) as client:
        fetcher = Fetcher(tmp_path, client)
        true_bytes = BLOB.manifest.size_bytes
        with pytest.raises(BlobError, match=f"of {true_bytes} bytes, promised were 9"):
            await fetcher.fetch(contacts_of(hosts), size_bytes=9)
        assert fetcher.store.incomplete() == []
        assert not fetcher.swarm.book.banned, "its first chunk is no small blob, but it is true"
        sizes = (9, true_bytes)  # one wrong size does not fail the caller with the right one
        await asyncio.gather(*(fetcher.fetch(contacts_of(hosts), size_bytes=n) for n in sizes))
        fetcher.require_whole()


async def test_unavailable_blob_error_lists_each_source(tmp_path: Path) -> None:
    absent = TcpContact(HOLDERS[2].pinned, "127.0.0.1:1")
    async with holders(tmp_path, None) as hosts, member_client(ALICE) as client:
        fetcher = Fetcher(tmp_path, client)
        other = make_blob(2, seed=9).blob_hash
        with pytest.raises(Unavailable, match=r"nothing we need.*cannot be reached"):
            await fetcher.fetch([hosts[0].contact(), absent], other, deadline_s=0.0)


async def test_holder_lacking_one_blob_stays_usable(tmp_path: Path) -> None:
    async with holders(tmp_path, None) as hosts, member_client(ALICE) as client:
        fetcher = Fetcher(tmp_path, client)
        with pytest.raises(Unavailable):
            await fetcher.fetch(contacts_of(hosts), make_blob(2, seed=9).blob_hash, deadline_s=0.0)
        assert fetcher.swarm.book.is_usable(HOLDERS[0].peer, now=0.0)
        await fetcher.fetch(contacts_of(hosts))
        fetcher.require_whole()


async def test_download_without_waiters_is_cancelled_and_resumable(tmp_path: Path) -> None:
    arrived = asyncio.Event()
    async with (
        holders(tmp_path, tricks.hangs_after(1)) as stalling,
        member_client(ALICE) as client,
    ):
        fetcher = Fetcher(tmp_path, client, rules=SHORT_STALL, on_progress=lambda _: arrived.set())
        first = asyncio.create_task(fetcher.fetch(contacts_of(stalling)))
        await arrived.wait()
        first.cancel()
        await asyncio.gather(first, return_exceptions=True)
        fetcher.swarm.book.records.clear()
        async with holders(tmp_path / "others", None) as hosts:
            await fetcher.fetch(contacts_of(hosts))
        fetcher.require_whole()


def test_ban_is_reported_once() -> None:
    book = SourceBook()
    bans: list[tuple[PeerId, str]] = []
    book.on_ban = lambda peer, problem: bans.append((peer, problem))
    for problem in ("one", "two"):
        book.ban(ALICE.peer, problem)
    assert bans == [(ALICE.peer, "one")]


@pytest.mark.parametrize("chunks", [1, CHUNKS])
async def test_unresponsive_manifest_source_is_hedged(chunks: int, tmp_path: Path) -> None:
    blob, limits = make_blob(chunks), CallLimits(stall_s=NEVER_S)
    async with (
        serve_members(
            HOLDERS[2], tmp_path / "silent", [ALICE], limits=limits, make_service=silent
        ) as hanging,
        holders(tmp_path, None, blob=blob) as hosts,
        member_client(ALICE, CallTimeouts(answer_s=NEVER_S, stall_s=NEVER_S)) as client,
    ):
        fetcher = Fetcher(tmp_path, client)
        await fetcher.fetch(contacts_of([hanging, *hosts]), blob.blob_hash)
        fetcher.require_whole(blob)


def silent(wrapper: CallWrapper, _: ChunkReader) -> grpc.GenericRpcHandler:
    """Build the service of a frozen process, which accepts calls and never responds."""

    async def hang(_: Call, __: bytes) -> bytes:
        await asyncio.Event().wait()
        return b""

    methods = {name: wrapper.unary(hang) for name in ("Have", "Manifest")}
    return grpc.method_handlers_generic_handler(MEMBER_SERVICE, methods)


async def test_concurrent_fetches_share_one_download(tmp_path: Path) -> None:
    sent: list[int] = []
    async with (
        holders(tmp_path, tricks.counts(sent)) as hosts,
        member_client(ALICE) as client,
    ):
        fetcher = Fetcher(tmp_path, client)
        await asyncio.gather(*(fetcher.fetch(contacts_of(hosts)) for _ in range(3)))
    assert sorted(sent) == list(range(CHUNKS))


async def test_partial_blob_is_served_to_others(tmp_path: Path) -> None:
    """Bob's only source is Alice, who has only part of the blob."""
    bob = make_person("bob")

    async with (
        serve_members(ALICE, tmp_path / "half", [bob]) as half,
        member_client(bob) as client,
    ):
        manifest, pieces = BLOB.manifest, b"".join(bytes(p) for p in BLOB.pieces)
        opened = half.store.receive(manifest)
        assert opened is not None
        with opened:
            for index in (1, 3):
                opened.write_chunk(index, pieces[index << 20 : (index + 1) << 20])
            half.reader.share(BLOB.blob_hash, opened)
            fetcher = Fetcher(tmp_path, client)
            fetcher.clock.is_over = lambda: len(fetcher.progress) == 2
            with pytest.raises(Unavailable, match="4 of 6 chunks are missing"):
                await fetcher.fetch([half.contact()])
        half.reader.unshare(BLOB.blob_hash)
