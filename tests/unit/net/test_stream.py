"""A byte stream on a pair of sockets."""

import asyncio
import socket
from contextlib import closing

from psyche_p2p.net.streams.stream import Stream


async def test_stream_whose_bytes_are_waiting_lets_other_tasks_run() -> None:
    ours, theirs = socket.socketpair()
    with closing(Stream(ours)) as stream, theirs:
        theirs.sendall(bytes(100))
        has_run = asyncio.Event()
        asyncio.get_running_loop().call_soon(has_run.set)
        for _ in range(10):
            await stream.read(1)
        assert has_run.is_set()
