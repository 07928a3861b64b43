"""Measure blob transfer between two processes against raw gRPC over TLS, interleaved.

The bulk plane copies from store to store through two libp2p daemons, with pinned mutual TLS, a hash
per chunk and an fsync. The baseline copies from memory to memory and hashes nothing.
"""

from __future__ import annotations

import asyncio
import multiprocessing
import os
import statistics
import tempfile
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator, Sequence
from contextlib import AbstractAsyncContextManager, ExitStack, asynccontextmanager, contextmanager
from functools import partial
from multiprocessing.connection import Connection
from pathlib import Path
from typing import Any

import click
import grpc

from lab.bench.report import median_ratio, report, time_in_turns
from lab.bench.transfer.peer import TransferPeer, contact_of, make_certificates, seal_bytes
from lab.processes import sample
from psyche_p2p.common.errors import LocalError
from psyche_p2p.common.ids import BlobHash
from psyche_p2p.config import load_run_config
from psyche_p2p.crypto.certificate import TLS_SERVER_NAME
from psyche_p2p.net.allocator import keep_freed_memory
from psyche_p2p.net.bulk.client import Contact

Fetch = Callable[[], Awaitable[Any]]
Serve = Callable[[Path, bytes], AbstractAsyncContextManager[Any]]
Connect = Callable[[Path, Any], AbstractAsyncContextManager[Fetch]]

_PIECE_BYTES = 1 << 20
_MESSAGE_OPTIONS = [("grpc.max_receive_message_length", 2 * _PIECE_BYTES)]
_LOOPBACK = "127.0.0.1"
_ANSWER_S = 300.0
_STOP_S = 10.0


@asynccontextmanager
async def _serve_ours(folder: Path, blob: bytes, *, over_quic: bool = False) -> AsyncIterator[Any]:
    keep_freed_memory()
    config = load_run_config(Path("llama-100m"))
    server = TransferPeer(config, "server", _LOOPBACK, folder / "server", ["client"])
    blob_hash = server.store.add(seal_bytes(blob))
    async with server.online():
        yield str(server.address.as_quic if over_quic else server.address), blob_hash


@asynccontextmanager
async def _connect_ours(folder: Path, address: tuple[str, BlobHash]) -> AsyncIterator[Fetch]:
    keep_freed_memory()
    where, blob_hash = address
    config = load_run_config(Path("llama-100m"))
    client = TransferPeer(config, "client", _LOOPBACK, folder / "client", ["server"])
    contacts = [contact_of("server")]

    async def find_sources() -> Sequence[Contact]:
        return contacts

    async def forget() -> None:
        client.store.remove(blob_hash)

    async with client.online(("server", where)) as bulk:

        async def fetch() -> Callable[[], Awaitable[None]]:
            await bulk.swarm.fetch(blob_hash, find_sources)
            return forget

        yield fetch


@asynccontextmanager
async def _serve_raw_grpc(folder: Path, blob: bytes) -> AsyncIterator[Any]:
    del folder
    chunks = [blob[at : at + _PIECE_BYTES] for at in range(0, len(blob), _PIECE_BYTES)]

    async def get(_: bytes, __: Any) -> AsyncIterator[bytes]:
        for chunk in chunks:
            yield chunk

    tls, client = make_certificates("server")[0], make_certificates("client")[1]
    server = grpc.aio.server(options=_MESSAGE_OPTIONS)
    handlers = {"Get": grpc.unary_stream_rpc_method_handler(get)}
    server.add_generic_rpc_handlers((grpc.method_handlers_generic_handler("Raw", handlers),))
    credentials = grpc.ssl_server_credentials(
        [(tls.private_key_pem, tls.certificate_pem)], client.pem, require_client_auth=True
    )
    port = server.add_secure_port(f"{_LOOPBACK}:0", credentials)
    await server.start()
    yield f"{_LOOPBACK}:{port}", len(blob)
    await server.stop(None)


@asynccontextmanager
async def _connect_raw_grpc(folder: Path, address: tuple[str, int]) -> AsyncIterator[Fetch]:
    del folder
    where, size_bytes = address
    tls, server = make_certificates("client")[0], make_certificates("server")[1]
    credentials = grpc.ssl_channel_credentials(server.pem, tls.private_key_pem, tls.certificate_pem)
    options = [("grpc.ssl_target_name_override", TLS_SERVER_NAME), *_MESSAGE_OPTIONS]

    async with grpc.aio.secure_channel(where, credentials, options=options) as channel:

        async def fetch() -> None:
            chunks = [chunk async for chunk in channel.unary_stream("/Raw/Get")(b"")]
            if sum(map(len, chunks)) != size_bytes:
                raise ValueError("the blob did not arrive whole")

        yield fetch


CONTENDERS: dict[str, tuple[Serve, Connect]] = {
    "ours": (_serve_ours, _connect_ours),
    "ours_quic": (partial(_serve_ours, over_quic=True), _connect_ours),
    "raw_tls": (_serve_raw_grpc, _connect_raw_grpc),
}
"""`serve(folder, blob)` gives an address that any process can use, `connect(folder, address)` a
function that fetches the blob once."""


@contextmanager
def _compete(name: str, folder: Path, blob: bytes) -> Iterator[Callable[[], None]]:
    """Start a contender's server and client processes; yield a function that fetches once.

    Afterwards, report the CPU time of each side with its daemon.
    """
    with ExitStack() as stack:
        server, server_pid = _start(stack, _serve, name, folder / name, blob)
        client, client_pid = _start(stack, _fetch, name, folder / name, _receive(server))
        _receive(client)
        sides = {"sender": server_pid, "receiver": client_pid}
        cpu_s: dict[str, list[float]] = {side: [] for side in sides}

        def fetch() -> None:
            before = {side: _cpu_s(pid) for side, pid in sides.items()}
            client.send("fetch")
            _receive(client)
            for side, pid in sides.items():
                cpu_s[side].append(_cpu_s(pid) - before[side])

        yield fetch
        for side, spent in cpu_s.items():
            report(f"bulk.{name}.{side}_cpu", statistics.median(spent) / len(blob) * 1e9, "s/GB")


def _cpu_s(pid: int) -> float:
    usage = sample(pid)
    if usage is None:
        raise LocalError("a contender's process has ended")
    return usage.node_s + usage.daemon_s


def _start(stack: ExitStack, work: Callable[..., Any], *arguments: Any) -> tuple[Connection, int]:
    """Start a worker process that ends with `stack`, and return the pipe to it and its pid."""
    context = multiprocessing.get_context("spawn")
    pipe, other = context.Pipe()
    process = context.Process(target=_run, args=(work, other, *arguments), daemon=True)
    process.start()
    other.close()
    for last in (process.kill, partial(process.join, _STOP_S), pipe.close):
        stack.callback(last)
    assert process.pid is not None
    return pipe, process.pid


def _receive(pipe: Connection) -> Any:
    """Return the worker's next response. Raises EOFError if the worker crashed."""
    if not pipe.poll(_ANSWER_S):
        raise LocalError(f"no answer in {_ANSWER_S:g} s")
    return pipe.recv()


def _run(work: Callable[..., Any], pipe: Connection, *arguments: Any) -> None:
    asyncio.run(work(pipe, *arguments))


async def _serve(pipe: Connection, name: str, folder: Path, blob: bytes) -> None:
    async with CONTENDERS[name][0](folder, blob) as address:
        pipe.send(address)
        await asyncio.to_thread(_wait_for_command, pipe)


async def _fetch(pipe: Connection, name: str, folder: Path, address: Any) -> None:
    async with CONTENDERS[name][1](folder, address) as fetch:
        pipe.send("ready")
        while await asyncio.to_thread(_wait_for_command, pipe):
            clean_up = await fetch()
            pipe.send("fetched")
            if clean_up is not None:
                await clean_up()


def _wait_for_command(pipe: Connection) -> bool:
    """Wait for the next command; return False once the parent has closed the pipe."""
    try:
        return bool(pipe.recv())
    except (EOFError, OSError):
        return False


@click.command(help=__doc__, epilog="Example: tools/bench bulk --folder /dev/shm --only ours")
@click.option("--mib", default=64, show_default=True, help="Size of the blob.")
@click.option("--repeats", default=7, show_default=True, help="Runs per contender.")
@click.option("--folder", help="Directory of the stores: disk or RAM disk.  [default: temporary]")
@click.option("--only", multiple=True, type=click.Choice(list(CONTENDERS)), default=CONTENDERS)
def bench(mib: int, repeats: int, folder: str | None, only: tuple[str, ...]) -> None:
    blob = os.urandom(mib << 20)
    with ExitStack() as stack:
        stores = Path(stack.enter_context(tempfile.TemporaryDirectory(dir=folder)))
        contenders = {name: stack.enter_context(_compete(name, stores, blob)) for name in only}
        seconds = time_in_turns(contenders, repeats)
    for name, measured in seconds.items():
        rate = len(blob) / statistics.median(measured) / 1e6
        report(f"bulk.{name}", rate, "MB/s", runs=[round(len(blob) / s / 1e6) for s in measured])
    for name, measured in seconds.items():
        if name != "ours" and "ours" in seconds:
            report(f"bulk.vs_{name}", median_ratio(measured, seconds["ours"]), "times")
