"""Workarounds for hivemind: socket leaks, cancelled calls and routing table floods."""

import asyncio
import gc
import time
from itertools import count
from pathlib import Path
from unittest.mock import AsyncMock

import pytest

from psyche_p2p.common.clock import SystemClock
from psyche_p2p.common.errors import Unavailable
from psyche_p2p.net.dht.node import DHTID, Dht, DHTNode, DHTProtocol, PeerID, dht_pb2
from psyche_p2p.net.dht.records import RecordValidator
from psyche_p2p.net.tasks import cancel_all
from psyche_p2p.wire.framing import encode_frame
from tests.support.net.real import daemon_of, identity_of


def test_no_socket_leaks_if_daemon_dies_during_start(tmp_path: Path) -> None:
    async def hang_up(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await reader.read(1)
        writer.close()

    async def play() -> None:
        validator = RecordValidator(identity_of("alice"), SystemClock())
        async with await asyncio.start_unix_server(hang_up, tmp_path / "control.sock"):
            with pytest.raises(Unavailable):
                await Dht.start(tmp_path / "control.sock", validator)

    gc.disable()  # otherwise a leaked socket might be collected while the loop runs
    try:
        asyncio.run(play())
    finally:
        gc.enable()
    gc.collect()  # a leaked socket fails the test with a ResourceWarning


async def test_no_socket_leaks_if_start_is_cancelled_at_any_point(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """As at program exit, all tasks are cancelled, including those that never ran."""
    connect, path = asyncio.open_unix_connection, tmp_path / "control.sock"
    writers, theirs = list[asyncio.StreamWriter](), list[asyncio.StreamWriter]()

    async def recording(where: str) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
        reader, writer = await connect(where)
        writers.append(writer)
        return reader, writer

    def answer(_: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        theirs.append(writer)
        name = PeerID.from_base58(identity_of("alice").peer_id).to_bytes()
        writer.write(encode_frame(bytes.fromhex("0800 2228 0a26") + name))  # OK, and the peer id

    monkeypatch.setattr(asyncio, "open_unix_connection", recording)
    monkeypatch.setattr(DHTProtocol, "add_p2p_handlers", AsyncMock())  # the stand-in takes none
    validator = RecordValidator(identity_of("alice"), SystemClock())
    async with await asyncio.start_unix_server(answer, path):
        for turns in count():
            before = asyncio.all_tasks()
            starting = asyncio.create_task(Dht.start(path, validator))
            for _ in range(turns):
                await asyncio.sleep(0)
            await cancel_all(
                [task for task in asyncio.all_tasks() - before if "accept" not in str(task)]
            )
            if not starting.cancelled():
                starting.result().abandon()
            assert all(opened.is_closing() for opened in writers), (
                f"after {turns} turns of the loop"
            )
            if not starting.cancelled():
                break
        for writer in theirs:
            writer.close()
    assert len(writers) > 2


async def test_response_racing_with_cancellation_does_not_break_other_calls() -> None:
    ghost = identity_of("ghost").peer_id
    validator = RecordValidator(identity_of("alice"), SystemClock())
    async with daemon_of("alice") as daemon:
        dht = await Dht.start(daemon.control.path, validator)
        client = dht._p2p._client
        call = asyncio.create_task(client.call_unary_handler(PeerID.from_base58(ghost), "", b""))
        asyncio.get_running_loop().call_later(0.02, call.cancel)
        while client.control._pending_messages.empty():  # noqa: ASYNC110 - it has no event for it
            await asyncio.sleep(0)
        await asyncio.sleep(0)  # the request is sent
        time.sleep(0.1)  # noqa: ASYNC251 - block the loop until the response is due
        await asyncio.wait({call})
        with pytest.raises(Unavailable, match="failed to find any peer"):
            await dht.meet(ghost)
        dht.abandon()


async def test_call_that_fails_as_its_caller_gives_up_is_not_logged(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """asyncio would print a traceback for each bootstrap peer whose answer is no longer awaited."""
    reports: list[object] = []
    asyncio.get_running_loop().set_exception_handler(lambda _, context: reports.append(context))
    callers: list[asyncio.Task[None]] = []

    async def fail_when_cancelled(*_: object) -> None:
        callers.pop().cancel()
        try:
            await asyncio.Event().wait()
        finally:  # it swallows the cancellation
            raise ConnectionError

    validator = RecordValidator(identity_of("alice"), SystemClock())
    async with daemon_of("alice") as daemon:
        dht = await Dht.start(daemon.control.path, validator)
        monkeypatch.setattr(DHTNode, "find_nearest_nodes", fail_when_cancelled)
        callers.append(asyncio.create_task(dht.explore()))
        await asyncio.gather(*callers, return_exceptions=True)
        dht.abandon()
    gc.collect()
    assert not reports


async def test_routing_table_is_bounded_with_one_entry_per_peer() -> None:
    slots, bucket_size = 8, 4
    node = await DHTProtocol.create(None, DHTID(0), bucket_size, 5, 5, 1.0, client_mode=True)
    table = node.routing_table

    async def meet(peer: bytes, node_id: int) -> None:
        await node.update_routing_table(DHTID(node_id), PeerID(peer))

    await meet(b"honest", DHTID.MAX - 1)
    for number in range(1, 100):
        await meet(b"eve", DHTID.MAX - 1 - number)
        assert len(table.uid_to_peer_id) == len(table.peer_id_to_uid) == 2
    for number in range(100, 1000):
        await meet(b"%d" % number, DHTID.MAX - 1 - number)
    assert len(table.uid_to_peer_id) <= slots * len(table.buckets)
    assert PeerID(b"honest") in table
    impossible = dht_pb2.PingRequest(peer=dht_pb2.NodeInfo(node_id=bytes(21)))
    assert not (await node.rpc_ping(impossible, None)).dht_time  # and no error in the log
