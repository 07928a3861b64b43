"""The launcher's end of the socket pair to its script; `script/channel.py` is the other."""

from __future__ import annotations

import asyncio
import json
import socket
from collections.abc import AsyncIterator, Mapping
from contextlib import suppress

from psyche_p2p.launch.script.channel import RECEIVED
from psyche_p2p.net.streams.stream import Stream


class Channel:
    """Passes messages and sockets to a script, while one task iterates over `read_requests`."""

    def __init__(self, connection: socket.socket) -> None:
        self._socket = connection
        self._stream = Stream(connection)
        self._turn = asyncio.Lock()
        self._is_received = asyncio.Event()

    async def send(self, message: Mapping[str, object], stream: Stream | None = None) -> None:
        """Wait until the script has taken a message, and with it a copy of a stream's socket.

        The caller must then close its own copy, or the other machine would miss the script's close.
        It must not do so earlier, since macOS discards a socket that exists only in a message.
        """
        data = json.dumps(message).encode()
        async with self._turn:
            self._is_received.clear()
            with suppress(OSError):  # the script has ended
                if stream is None:
                    await self._stream.write(data)
                else:
                    socket.send_fds(self._socket, [data], [stream.fileno()])
                await self._is_received.wait()

    async def read_requests(self) -> AsyncIterator[bytes]:
        """Yield the script's requests until it has ended."""
        while request := await self._stream.read(1):
            if request == RECEIVED:
                self._is_received.set()
            else:
                yield request
