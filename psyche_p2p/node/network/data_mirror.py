"""Where a trainer finds the run's data that is not on this machine: with the run's peers.

The trainer's reader knows web servers, checks whatever they send, turns to another where one fails,
and remembers who lied. So a few peers are a web server each to it, all of them this one, which only
passes its requests on. Its addresses are a secret of the two.
"""

from __future__ import annotations

import asyncio
import re
import secrets
import sys
import threading
from collections.abc import Awaitable, Callable, Mapping, Sequence
from concurrent.futures import TimeoutError as TookTooLong
from http import HTTPStatus
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any, NamedTuple
from urllib.parse import unquote

from typing_extensions import Self

from psyche_p2p.data.http import ANSWER_S
from psyche_p2p.data.serving import PIECE_BYTES
from psyche_p2p.errors import PsycheError, Unavailable
from psyche_p2p.ids import RunId
from psyche_p2p.log import get_logger
from psyche_p2p.net.bulk.client import BulkClient, Contact
from psyche_p2p.net.tasks import cancel_all

_PEERS = 4
_TOLD_PARTS = 20
_RANGE = re.compile(r"bytes=(\d{1,18})-\d{1,18}")
_MOST_AT_ONCE = 6
"""Parts of a large file: one after the other, a long way would be idle most of the time."""
_QUICK_S = 2.0  # each of them has to come in a tenth of the time that the trainer waits
_log = get_logger(__name__)


class _Part(NamedTuple):
    """What begins at some byte of a file, and who is to give it."""

    number: str
    name: str
    start: int


class DataMirror:
    """Serves the trainer of this peer while it is entered; it waits until there are peers."""

    def __init__(self, run_id: RunId, sizes: Mapping[str, int]) -> None:
        """Of files with these sizes, which are large, it says how much is here."""
        self._run_id = run_id
        self._sizes = sizes
        self._secret = secrets.token_urlsafe(16)
        self._opened = asyncio.Event()
        self._client: BulkClient
        self._find_doors: Callable[[], Awaitable[Sequence[Contact]]]
        self._givers: dict[str, Contact] = {}
        """Who each number is, for as long as that peer gives what it is asked for."""
        self._coming: dict[_Part, asyncio.Task[bytes | PsycheError]] = {}
        """What the trainer will ask for next."""
        self._at_once = 1
        self._server: ThreadingHTTPServer | None = None

    @property
    def address(self) -> str:
        """Below it each number is a peer, and to the trainer a web server."""
        assert self._server is not None, "not entered"
        return f"http://127.0.0.1:{self._server.server_address[1]}/{self._secret}/"

    @property
    def addresses(self) -> tuple[str, ...]:
        """Enough of these for the data."""
        return tuple(f"{self.address}{number}/" for number in range(_PEERS))

    def open(
        self, client: BulkClient, find_join_endpoints: Callable[[], Awaitable[Sequence[Contact]]]
    ) -> None:
        """From now on these can be asked, once there are any."""
        self._client, self._find_doors = client, find_join_endpoints
        self._opened.set()

    async def __aenter__(self) -> Self:
        loop = asyncio.get_running_loop()

        def fetch(path: str, start: int) -> bytes:
            """In a thread of the server; a PsycheError if nobody gives it in time."""
            asked = asyncio.run_coroutine_threadsafe(self._fetch(path, start), loop)
            try:
                return asked.result(ANSWER_S)
            except TookTooLong as error:
                asked.cancel()
                raise Unavailable(f"no answer within {ANSWER_S:g} s") from error

        handler = type("Handler", (_Handler,), {"fetch": staticmethod(fetch)})
        self._server = _Server(("127.0.0.1", 0), handler)
        threading.Thread(target=self._server.serve_forever, name="data", daemon=True).start()
        return self

    async def __aexit__(self, *_: object) -> None:
        assert self._server is not None, "not entered"
        await cancel_all(self._coming.values())
        await asyncio.to_thread(self._server.shutdown)
        self._server.server_close()

    async def _fetch(self, path: str, start: int) -> bytes:
        _, secret, number, name = path.split("/", 3)
        if secret != self._secret:
            raise Unavailable("this is not for you")
        await self._opened.wait()
        starts = range(start, self._sizes.get(name, 0), PIECE_BYTES)[: self._at_once] or (start,)
        parts = [_Part(number, name, one) for one in starts]
        for part in parts:
            if part not in self._coming:
                self._coming[part] = asyncio.create_task(self._ask(part))
        data = await self._coming.pop(parts[0])
        if isinstance(data, PsycheError):
            others = [one for one in self._coming if (one.number, one.name) == (number, name)]
            await cancel_all([self._coming.pop(one) for one in others])  # they failed as well
            raise data
        self._tell_progress(name, start, start + len(data))
        return data

    async def _ask(self, part: _Part) -> bytes | PsycheError:
        """A part, from the peer that the number is; more at once as long as that is quick."""
        doors, clock = await self._find_doors(), asyncio.get_running_loop().time
        giver = self._givers.setdefault(part.number, doors[int(part.number) % len(doors)])
        began_s = clock()
        try:
            data = await self._client.data(giver, self._run_id, part.name, part.start)
        except (PsycheError, asyncio.CancelledError) as error:
            self._givers.pop(part.number, None)
            self._at_once = 1
            if isinstance(error, asyncio.CancelledError):
                raise
            return error
        is_quick = clock() - began_s < _QUICK_S
        self._at_once = min(self._at_once + 1, _MOST_AT_ONCE) if is_quick else 1
        return data

    def _tell_progress(self, name: str, start: int, end: int) -> None:
        size = self._sizes.get(name, 0)
        if end < size and end * _TOLD_PARTS // size > start * _TOLD_PARTS // size:
            _log.info("the run's model arrives", file=name, percent=end * 100 // size)


class _Server(ThreadingHTTPServer):
    """A thread a connection, which may end at any moment: trainers are killed."""

    daemon_threads = True

    def handle_error(self, _request: Any, _client_address: Any) -> None:
        _log.debug("the trainer's connection broke", cause=str(sys.exc_info()[1]))


class _Handler(BaseHTTPRequestHandler):
    """Answers one request of the trainer."""

    protocol_version = "HTTP/1.1"
    fetch: Callable[[str, int], bytes]

    def do_GET(self) -> None:
        wanted = _RANGE.fullmatch(self.headers.get("Range", ""))
        start = int(wanted[1]) if wanted else 0
        try:
            data = self.fetch(unquote(self.path), start)
        except (PsycheError, ValueError) as error:  # somebody else may have it, or the same later
            self.log_message("%s", error)
            self.send_error(HTTPStatus.SERVICE_UNAVAILABLE)
            return
        self.send_response(HTTPStatus.PARTIAL_CONTENT if wanted else HTTPStatus.OK)
        if wanted:
            self.send_header("Content-Range", f"bytes {start}-{start + len(data) - 1}/*")
        self.send_header("Content-Length", str(len(data)))
        self.end_headers()
        self.wfile.write(data)

    def log_message(self, template: str, *args: Any) -> None:
        _log.debug("data for the trainer", said=template % args)
