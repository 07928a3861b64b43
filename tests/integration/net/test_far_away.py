"""The bulk plane over paths with a high latency or little bandwidth."""

import asyncio
import socket
from pathlib import Path

from lab.wan.links import PathProfile
from lab.wan.proxy import TcpProxy

from psyche_p2p.common.clock import SystemClock
from psyche_p2p.net.bulk.chunks import ChunkReader
from psyche_p2p.net.bulk.client import Contact
from psyche_p2p.net.download.swarm import Swarm, SwarmLimits
from psyche_p2p.net.limits import CallLimits
from psyche_p2p.net.streams.stream import Stream, splice
from psyche_p2p.net.tasks import cancel_all
from psyche_p2p.wire.requests import Service
from tests.support.net.builders import (
    make_blob,
    make_person,
    member_client,
    open_store,
    serve_members,
)
from tests.support.net.tcp import TcpContact, TcpTransport

SERVER, ALICE = make_person("server"), make_person("alice")


async def test_high_latency_member_is_reached_at_first_attempt(tmp_path: Path) -> None:
    blob = make_blob(1)
    async with serve_members(SERVER, tmp_path, [ALICE]) as host:
        blob_hash = host.store.add(blob)
        far = PathProfile(delay_ms=300)
        async with (
            TcpProxy("127.0.0.1", host.port, far) as proxy,
            member_client(ALICE) as client,
        ):
            contact = TcpContact(SERVER.pinned, f"127.0.0.1:{proxy.port}")
            chunks = [chunk async for chunk in client.fetch(contact, blob_hash, [0])]
    assert b"".join(chunks) == blob.to_bytes()


async def test_calls_and_small_blobs_do_not_wait_behind_chunks(tmp_path: Path) -> None:
    large, small = make_blob(4), make_blob(1)
    is_clogged = asyncio.Event()

    async def clog(caller: Stream) -> None:
        """Carry a connection to the server, until half of a chunk has passed."""
        passed_bytes = 0

        def throttle(size_bytes: int) -> float:
            nonlocal passed_bytes
            passed_bytes += size_bytes
            if passed_bytes < 512 << 10:
                return 0.0
            is_clogged.set()
            return 3600.0

        await splice(caller, Stream(socket.create_connection(("127.0.0.1", host.port))), throttle)

    async def find_sources() -> list[Contact]:
        return [contact]

    async with (
        serve_members(SERVER, tmp_path / "server", [ALICE]) as host,
        TcpTransport() as path,
        member_client(ALICE) as client,
    ):
        host.store.add(large)
        host.store.add(small)
        path.serve(Service.MEMBERS, clog, CallLimits())
        contact = host.contact(path.ports[Service.MEMBERS])
        store = open_store(tmp_path / "alice")
        swarm = Swarm(store, ChunkReader(store), client, SystemClock(), SwarmLimits(1 << 30))
        download = asyncio.create_task(swarm.fetch(large.blob_hash, find_sources))
        await is_clogged.wait()
        assert await client.have(contact, [large.blob_hash])
        await swarm.fetch(small.blob_hash, find_sources, size_bytes=small.manifest.size_bytes)
        assert not download.done()
        await cancel_all([download])
        await swarm.close()
