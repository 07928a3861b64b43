"""Downloads with real faults: holder processes killed by SIGKILL, and full disks."""

import asyncio
import resource
import signal
import sys
import time
from asyncio.subprocess import PIPE, Process
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import dataclass
from pathlib import Path

import pytest

from psyche_p2p.common.errors import StorageError, Unavailable
from psyche_p2p.common.ids import PeerId
from psyche_p2p.net.bulk.client import BulkClient, Contact
from psyche_p2p.net.download.swarm import FetchProgress
from tests.support.net.builders import (
    CHUNK,
    DAY_S,
    Person,
    make_blob,
    make_person,
    member_client,
    serve_members,
)
from tests.support.net.fetcher import ALICE, BLOB, CHUNKS, Fetcher
from tests.support.net.tcp import TcpContact
from tests.support.paths import ROOT
from tests.support.small_disk import small_disk

NOW = int(time.time())
VALID = (NOW - DAY_S, NOW + DAY_S)
CLIENT = make_person("alice", VALID)
WRITERS = 2  # chunk writes in flight at any moment
MANY = 24
LARGE = make_blob(MANY)


@dataclass
class Holder:
    """A process that serves `LARGE`."""

    person: Person
    process: Process
    contact: Contact


@asynccontextmanager
async def holder(folder: Path, number: int) -> AsyncIterator[Holder]:
    """Start a holder process and wait until it listens; kill it on exit."""
    person = make_person(f"holder {number}", VALID)
    arguments = [str(folder / str(number)), f"holder {number}", *map(str, (*VALID, MANY))]
    process = await asyncio.create_subprocess_exec(
        sys.executable,
        "-m",
        "tests.support.net.holder",
        *arguments,
        stdin=PIPE,
        stdout=PIPE,
        cwd=ROOT,
    )
    try:
        assert process.stdout is not None
        port = int(await process.stdout.readline())
        yield Holder(person, process, TcpContact(person.pinned, f"127.0.0.1:{port}"))
    finally:
        if process.returncode is None:
            process.kill()
        await process.communicate()


@asynccontextmanager
async def holders(folder: Path, count: int) -> AsyncIterator[list[Holder]]:
    """Start `count` holder processes concurrently."""
    async with AsyncExitStack() as stack:
        starting = (stack.enter_async_context(holder(folder, number)) for number in range(count))
        yield list(await asyncio.gather(*starting))


def test_download_survives_two_killed_sources(tmp_path: Path) -> None:
    async def play() -> None:
        async with holders(tmp_path, 3) as sources, member_client(CLIENT) as client:
            by_peer = {source.person.peer: source for source in sources}
            killed: list[PeerId] = []

            def kill_its_source(progress: FetchProgress) -> None:
                if progress.chunks_here in (4, 10) and progress.source not in killed:
                    killed.append(progress.source)
                    by_peer[progress.source].process.kill()

            fetcher = Fetcher(tmp_path, client, on_progress=kill_its_source)
            await fetcher.fetch([source.contact for source in sources], LARGE.blob_hash)
            fetcher.require_whole(LARGE)
            assert killed
            for peer in killed:
                assert await by_peer[peer].process.wait() == -signal.SIGKILL
            assert len(fetcher.progress) == MANY  # no chunk was lost, none was written twice

    asyncio.run(asyncio.wait_for(play(), 120))


def test_download_resumes_after_all_holders_were_killed(tmp_path: Path) -> None:
    async def play() -> None:
        async with holders(tmp_path, 2) as sources, member_client(CLIENT) as client:

            def kill_all(progress: FetchProgress) -> None:
                if progress.chunks_here == 5:
                    for source in sources:
                        source.process.kill()

            first = Fetcher(tmp_path, client, on_progress=kill_all)
            records = [first.swarm.book.of(source.person.peer) for source in sources]
            first.clock.is_over = lambda: all(record.last_problem for record in records)
            with pytest.raises(Unavailable, match=r"chunks are missing: .*cannot be reached"):
                await first.fetch([source.contact for source in sources], LARGE.blob_hash)
            assert 5 <= len(first.progress) < MANY
        async with holder(tmp_path, 0) as again, member_client(CLIENT) as client:
            second = Fetcher(tmp_path, client)
            await second.fetch([again.contact], LARGE.blob_hash)
            second.require_whole(LARGE)
            # at the deadline a chunk may be written but not yet reported; none was lost
            already_stored = second.progress[0].chunks_here - 1
            assert 0 <= already_stored - len(first.progress) <= WRITERS
            assert len(second.progress) == MANY - already_stored

    asyncio.run(asyncio.wait_for(play(), 120))


@asynccontextmanager
async def one_holder(folder: Path) -> AsyncIterator[tuple[Contact, BulkClient]]:
    """Run an in-process holder, and a client for it."""
    async with (
        serve_members(make_person("holder 0"), folder, [ALICE]) as host,
        member_client(ALICE) as client,
    ):
        host.store.add(BLOB)
        yield host.contact(), client


def test_real_full_disk_gives_clear_error_and_download_resumes(
    tmp_path: Path,
) -> None:
    async def play(disk: Path) -> None:
        filler = disk / "filler"
        filler.write_bytes(bytes(CHUNKS * CHUNK))
        async with one_holder(tmp_path / "holder") as (host, client):
            fetcher = Fetcher(disk, client)
            with pytest.raises(StorageError, match=r"No space left.*free some space"):
                await fetcher.fetch([host])
            stored = len(fetcher.progress)
            assert 0 < stored < CHUNKS
            filler.unlink()
            await fetcher.fetch([host])
            fetcher.require_whole()
            assert len(fetcher.progress) <= CHUNKS + 1  # at most the chunk being written was lost

    with small_disk(tmp_path / "disk", (CHUNKS + 4) * CHUNK) as disk:
        asyncio.run(play(disk))


async def test_file_size_limit_gives_clear_error(tmp_path: Path) -> None:
    """Applies the equivalent of `ulimit -f` to this process temporarily."""
    soft, hard = resource.getrlimit(resource.RLIMIT_FSIZE)
    async with one_holder(tmp_path / "holder") as (host, client):
        fetcher = Fetcher(tmp_path, client)
        resource.setrlimit(resource.RLIMIT_FSIZE, (3 * CHUNK, hard))
        try:
            with pytest.raises(StorageError, match=r"File too large.*ulimit"):
                await fetcher.fetch([host])
        finally:
            resource.setrlimit(resource.RLIMIT_FSIZE, (soft, hard))
        assert fetcher.progress == []
        await fetcher.fetch([host])
        fetcher.require_whole()
