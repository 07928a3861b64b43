"""What hivemind leaves behind when its daemon goes."""

from __future__ import annotations

import asyncio
import gc
import time
from itertools import count
from pathlib import Path

import pytest

from psyche_p2p.clock import SystemClock
from psyche_p2p.errors import Unavailable
from psyche_p2p.net.dht.node import DHTID, Dht, DHTProtocol, PeerID, dht_pb2
from psyche_p2p.net.dht.records import RecordValidator
from psyche_p2p.net.tasks import cancel_all
from psyche_p2p.wire.framing import encode_frame
from tests.net.real import daemon_of, identity_of


def test_no_socket_stays_open_if_the_daemon_goes_while_we_connect(tmp_path: Path) -> None:
    async def hang_up(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await reader.read(1)
        writer.close()

    async def play() -> None:
        validator = RecordValidator(identity_of("alice"), SystemClock())
        async with await asyncio.start_unix_server(hang_up, tmp_path / "control.sock"):
            with pytest.raises(Unavailable):
                await Dht.start(tmp_path / "control.sock", validator)

    gc.disable()  # or what was left behind might be closed while the loop still runs
    try:
        asyncio.run(play())
    finally:
        gc.enable()
    gc.collect()  # what is still open fails this test


async def test_no_socket_stays_open_whenever_the_start_is_broken_off(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """As at the end of a program, where all tasks are cancelled, also those that never ran."""
    connect, path = asyncio.open_unix_connection, tmp_path / "control.sock"
    writers, theirs = list[asyncio.StreamWriter](), list[asyncio.StreamWriter]()

    async def noting(where: str) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
        reader, writer = await connect(where)
        writers.append(writer)
        return reader, writer

    def answer(_: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        theirs.append(writer)
        name = PeerID.from_base58(identity_of("alice").peer_id).to_bytes()
        writer.write(encode_frame(bytes.fromhex("0800 2228 0a26") + name))  # all is well; who it is

    monkeypatch.setattr(asyncio, "open_unix_connection", noting)
    validator = RecordValidator(identity_of("alice"), SystemClock())
    async with await asyncio.start_unix_server(answer, path):
        for turns in count():
            before = asyncio.all_tasks()
            starting = asyncio.create_task(Dht.start(path, validator, is_client=True))
            for _ in range(turns):
                await asyncio.sleep(0)
            await cancel_all(
                [one for one in asyncio.all_tasks() - before if "accept" not in str(one)]
            )
            if not starting.cancelled():
                starting.result().abandon()
            assert all(one.is_closing() for one in writers), f"after {turns} turns of the loop"
            if not starting.cancelled():
                break
        for writer in theirs:
            writer.close()
    assert len(writers) > 2


@pytest.mark.slow  # a daemon
async def test_an_answer_that_comes_just_as_its_call_is_given_up_leaves_the_others_alone() -> None:
    ghost = identity_of("ghost").peer_id
    validator = RecordValidator(identity_of("alice"), SystemClock())
    async with daemon_of("alice") as daemon:
        dht = await Dht.start(daemon.control.path, validator)
        client = dht._p2p._client
        call = asyncio.create_task(client.call_unary_handler(PeerID.from_base58(ghost), "", b""))
        asyncio.get_running_loop().call_later(0.02, call.cancel)
        while client.control._pending_messages.empty():  # noqa: ASYNC110 - it has no event for it
            await asyncio.sleep(0)
        await asyncio.sleep(0)  # it is on its way
        time.sleep(0.1)  # noqa: ASYNC251 - this machine stands still, and the answer comes
        await asyncio.wait({call})
        with pytest.raises(Unavailable, match="failed to find any peer"):
            await dht.meet(ghost)
        dht.abandon()


async def test_strangers_take_little_room_among_the_nodes_and_one_of_them_a_single_place() -> None:
    places, bucket_size = 8, 4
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
    assert len(table.uid_to_peer_id) <= places * len(table.buckets)
    assert PeerID(b"honest") in table
    impossible = dht_pb2.PingRequest(peer=dht_pb2.NodeInfo(node_id=bytes(21)))
    assert not (await node.rpc_ping(impossible, None)).dht_time  # and no error in the log
