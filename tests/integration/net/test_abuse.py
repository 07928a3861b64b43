"""Denial of service on the bulk plane: memory stays bounded and honest traffic is served."""

import asyncio
import gc
import os
import resource
import socket
import time
from collections.abc import Sequence
from functools import partial
from itertools import islice
from pathlib import Path

import grpc
import pytest

from psyche_p2p.common.ids import BlobHash, Height
from psyche_p2p.crypto.certificate import TLS_SERVER_NAME
from psyche_p2p.net.bulk.client import BulkClient
from psyche_p2p.net.bulk.protocol import (
    MAX_CHUNKS_PER_CALL,
    MEMBER_SERVICE,
    Busy,
    NotHeld,
    Unreachable,
)
from psyche_p2p.net.bulk.server import ServerLimits
from psyche_p2p.net.limits import CallLimits
from psyche_p2p.wire import encode
from psyche_p2p.wire.requests import BlobRequest, ChunkRange, ChunkRequest, LogRequest
from tests.support.net.builders import (
    LONG_TIMEOUTS,
    Host,
    joiner_client,
    make_blob,
    make_person,
    member_client,
    serve_joiners,
    serve_members,
)
from tests.support.net.tcp import TcpClient
from tests.support.timeouts import NEVER_S

SERVER, ALICE, BOB = (make_person(name) for name in ("server", "alice", "bob"))
serve = partial(serve_members, SERVER, members=[ALICE, BOB])
MIB = 1 << 20
_PAGE_BYTES = resource.getpagesize()


def memory_bytes() -> int:
    gc.collect()
    return int(Path("/proc/self/statm").read_text().split()[1]) * _PAGE_BYTES


def raw_channel(host: Host) -> grpc.aio.Channel:
    """Open a channel as Alice, without the limits of `BulkClient`."""
    return grpc.aio.secure_channel(
        host.contact().address,
        grpc.ssl_channel_credentials(
            SERVER.pinned.pem, ALICE.tls.private_key_pem, ALICE.tls.certificate_pem
        ),
        options=[
            ("grpc.ssl_target_name_override", TLS_SERVER_NAME),
            ("grpc.max_send_message_length", -1),
            ("grpc.http2.lookahead_bytes", 1024),
            ("grpc.http2.bdp_probe", 0),
        ],
    )


def code_of(error: pytest.ExceptionInfo[grpc.aio.AioRpcError]) -> grpc.StatusCode:
    return error.value.code()


async def test_call_flood_is_refused_and_others_are_served(
    tmp_path: Path,
) -> None:
    limit, seconds = 20, 1.5

    async with serve(tmp_path, limits=CallLimits(calls_per_s=limit)) as host:
        async with member_client(ALICE) as flooder, member_client(BOB) as honest:
            await honest.have(host.contact(), [])
            before = memory_bytes()
            until = time.monotonic() + seconds
            flood = asyncio.create_task(flood_until(flooder, host, until, 50 * limit))
            while time.monotonic() < until:
                await honest.have(host.contact(), [])  # raises if it is refused
                await asyncio.sleep(0.1)  # the honest caller's own pace, under its limit
            served = await flood
            grown = memory_bytes() - before
        assert served <= limit * (time.monotonic() - until + seconds + 1.0) + 1
        assert grown < 64 * MIB


async def flood_until(client: BulkClient, host: Host, until: float, calls_per_s: int) -> int:
    """Call in bursts of 0.1 s worth, at least until one is refused; count those served."""
    attempted = served = 0
    while time.monotonic() < until or attempted == served:
        burst = [client.have(host.contact(), []) for _ in range(calls_per_s // 10)]
        results = await asyncio.gather(*burst, return_exceptions=True)
        attempted += len(results)
        served += sum(not isinstance(result, BaseException) for result in results)
        assert all(isinstance(outcome, tuple | Busy | Unreachable) for outcome in results)
    return served


async def test_idle_connections_do_not_block_members(tmp_path: Path) -> None:
    count = min(2000, resource.getrlimit(resource.RLIMIT_NOFILE)[0] // 6)

    async with serve(tmp_path, server_limits=ServerLimits(handshake_s=60.0)) as host:
        async with member_client(ALICE) as client:
            await client.have(host.contact(), [])
            before = memory_bytes()
            idle = [connect(host) for _ in range(count)]
            try:
                async with member_client(BOB) as late:
                    await late.have(host.contact(), [])
                await client.have(host.contact(), [])
                grown = memory_bytes() - before
            finally:
                for connection in idle:
                    connection.close()
        assert grown < 200 * MIB


def connect(host: Host) -> socket.socket:
    address, _, port = host.contact().address.rpartition(":")
    return socket.create_connection((address, int(port)), timeout=20)


async def test_connection_without_handshake_is_closed(tmp_path: Path) -> None:
    async with serve(tmp_path, server_limits=ServerLimits(handshake_s=0.3)) as host:
        loop = asyncio.get_running_loop()
        silent = connect(host)
        silent.setblocking(False)
        assert await asyncio.wait_for(loop.sock_recv(silent, 1), 20) == b""
        silent.close()


async def test_garbage_on_the_port_does_not_affect_members(tmp_path: Path) -> None:
    async with serve(tmp_path) as host:
        for size in (1, 5, 100, 70_000):
            for _ in range(10):
                connection = connect(host)
                connection.sendall(os.urandom(size))
                connection.close()
        async with member_client(BOB) as client:
            await client.have(host.contact(), [])


async def test_caller_that_does_not_read_is_aborted_with_bounded_memory(tmp_path: Path) -> None:
    async with serve(tmp_path, limits=CallLimits(stall_s=5.0, concurrent_calls=4)) as host:
        blob_hash = host.store.add(make_blob(64))
        request = encode(ChunkRequest(blob_hash, (ChunkRange(0, 64),)))
        before = memory_bytes()
        async with raw_channel(host) as channel, member_client(ALICE) as client:
            calls = [channel.unary_stream(f"/{MEMBER_SERVICE}/Fetch")(request) for _ in range(4)]
            for call in calls:
                await call.initial_metadata()
            with pytest.raises(Busy):
                await client.have(host.contact(), [])
            await asyncio.wait_for(until_served(client, host), 20)
            assert memory_bytes() - before < 64 * MIB + 4 * 8 * MIB  # the cache, and the calls


async def until_served(client: BulkClient, host: Host) -> None:
    """Wait until one of the caller's slots is free again."""
    results: Sequence[object] = [Busy("not asked yet")]
    while any(isinstance(result, Busy) for result in results):
        await asyncio.sleep(0.05)
        results = await asyncio.gather(client.have(host.contact(), []), return_exceptions=True)


async def test_caller_that_does_not_write_is_aborted(tmp_path: Path) -> None:
    async with (
        serve(tmp_path, limits=CallLimits(stall_s=0.3)) as host,
        raw_channel(host) as channel,
    ):
        call = channel.stream_unary(f"/{MEMBER_SERVICE}/Push")()
        with pytest.raises(grpc.aio.AioRpcError) as caught:
            await asyncio.wait_for(call, 20)
        assert code_of(caught) is grpc.StatusCode.DEADLINE_EXCEEDED


HASH = BlobHash(b"h" * 32)
BAD_REQUESTS = {
    "too many chunks": ("Fetch", encode(ChunkRequest(HASH, (ChunkRange(0, 2**32 - 1),)))),
    "no chunks": ("Fetch", encode(ChunkRequest(HASH, ()))),
    "one more": ("Fetch", encode(ChunkRequest(HASH, (ChunkRange(0, MAX_CHUNKS_PER_CALL + 1),)))),
    "a path": ("Manifest", b"\x0a\x10../../etc/passwd"),
    "a path of the right length": (
        "Manifest",
        b"\x0a\x20" + b"/../../../../../../../etc/passwd"[:32].ljust(32, b"\0"),
    ),
    "a false length": ("Manifest", b"\x0a\xff\xff\xff\xff\x0f" + b"x" * 32),
    "nothing": ("Manifest", b""),
    "junk": ("Pull", bytes(range(256))),
}


@pytest.mark.parametrize("name", BAD_REQUESTS)
async def test_bad_request_is_refused_with_status_code(name: str, tmp_path: Path) -> None:
    method, request = BAD_REQUESTS[name]

    async with serve(tmp_path) as host, raw_channel(host) as channel:
        with pytest.raises(grpc.aio.AioRpcError) as caught:
            async for _ in channel.unary_stream(f"/{MEMBER_SERVICE}/{method}")(request):
                pass
        expected = {grpc.StatusCode.INVALID_ARGUMENT, grpc.StatusCode.NOT_FOUND}
        assert code_of(caught) in expected


async def test_oversized_request_is_refused_before_reading(tmp_path: Path) -> None:
    async with serve(tmp_path) as host, raw_channel(host) as channel:
        with pytest.raises(grpc.aio.AioRpcError) as caught:
            await channel.unary_unary(f"/{MEMBER_SERVICE}/Have")(b"x" * (64 * MIB))
        assert code_of(caught) is grpc.StatusCode.RESOURCE_EXHAUSTED


async def test_unbounded_log_request_is_capped(tmp_path: Path) -> None:
    async with serve(tmp_path) as host, raw_channel(host) as channel:
        request = encode(LogRequest(Height(0), 2**32 - 1))
        blocks = [block async for block in channel.unary_stream(f"/{MEMBER_SERVICE}/Log")(request)]
        assert blocks == []


async def test_bandwidth_is_limited_per_caller(tmp_path: Path) -> None:
    async with serve(tmp_path, limits=CallLimits(bytes_per_s=10 * MIB)) as host:
        blob_hash = host.store.add(make_blob(5))
        async with member_client(ALICE) as client:
            began = time.monotonic()
            async for _ in client.fetch(host.contact(), blob_hash, range(4)):
                pass
            assert time.monotonic() - began >= 0.25  # 4 MiB at 10 MiB/s, the first from the burst


async def test_excess_concurrent_calls_are_refused(tmp_path: Path) -> None:
    async with (
        serve(tmp_path, limits=CallLimits(concurrent_calls=2, stall_s=NEVER_S)) as host,
        raw_channel(host) as channel,
    ):
        calls = [channel.stream_unary(f"/{MEMBER_SERVICE}/Push")() for _ in range(4)]
        codes = asyncio.as_completed([call.code() for call in calls])
        refused = [await code for code in islice(codes, 2)]
        assert refused == [grpc.StatusCode.RESOURCE_EXHAUSTED] * 2
        for call in calls:
            await call.done_writing()
        assert [await code for code in codes] == [grpc.StatusCode.OK] * 2


async def test_joiner_flood_from_one_address_does_not_block_another(tmp_path: Path) -> None:
    async with serve(tmp_path) as host:
        public = host.store.add(make_blob(1))
        async with serve_joiners(host, [public], limits=CallLimits(calls_per_s=10)) as port:
            contact, elsewhere = (
                host.contact(port),
                TcpClient(None, LONG_TIMEOUTS, source="127.0.0.2"),
            )
            async with joiner_client() as flooder, elsewhere as honest:
                began = time.monotonic()
                burst = [flooder.manifest(contact, public) for _ in range(500)]
                results = await asyncio.gather(*burst, return_exceptions=True)
                served = sum(not isinstance(result, Busy | Unreachable) for result in results)
                assert served <= 10 * (time.monotonic() - began + 2)
                for _ in range(5):
                    assert await honest.manifest(contact, public)


async def test_unreachable_peer_fails_immediately(tmp_path: Path) -> None:
    async with serve(tmp_path) as host, member_client(ALICE) as client:
        with pytest.raises(Unreachable, match="cannot be reached"):
            await client.have(host.contact(1), [])
        with pytest.raises(NotHeld):
            await client.manifest(host.contact(), HASH)


def test_requests_name_blobs_only_by_hash() -> None:
    with pytest.raises(ValueError, match="32 bytes"):
        encode(BlobRequest(BlobHash(b"../../etc/passwd")))
