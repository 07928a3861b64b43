"""A loopback HTTP proxy through which the trainer downloads the run's files from peers.

The trainer's HTTP reader already verifies content, fails over between mirrors and bans those that
send bad data. The proxy therefore presents each of a few peers as one mirror URL, and forwards
requests over gRPC. The URLs contain a secret that only the trainer is given.

An invite code is out before its founder has loaded the model and serves files. Until then the proxy
answers "425 Too Early" for the founder, and the trainer waits. It waits so for no other peer: two
joiners would wait for each other.

If the run's teacher is a server, the proxy also passes the trainer's rollouts on to the founder.
"""

import asyncio
import re
import secrets
import sys
import threading
from collections.abc import Awaitable, Callable, Coroutine, Mapping, Sequence
from concurrent.futures import TimeoutError as FutureTimeoutError
from http import HTTPStatus
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any, NamedTuple, Self, TypeAlias
from urllib.parse import unquote

from psyche_p2p.annotators.forwarding import ANSWER_S
from psyche_p2p.common.errors import PsycheError, Unavailable
from psyche_p2p.common.ids import PeerId, RunId
from psyche_p2p.common.log import get_logger
from psyche_p2p.data.http import RESPONSE_TIMEOUT_S
from psyche_p2p.data.serving import PIECE_BYTES
from psyche_p2p.net.bulk.client import BulkClient, Contact
from psyche_p2p.net.bulk.protocol import MAX_REQUEST_BYTES, Busy
from psyche_p2p.net.tasks import cancel_all

FindContacts: TypeAlias = Callable[[], Awaitable[Sequence[Contact]]]
_PEERS = 4
"""The number of mirror URLs that the trainer gets for the data; each stands for one peer."""
_RANGE = re.compile(r"bytes=(\d{1,18})-\d{1,18}")
_MAX_READ_AHEAD = 6
"""The most concurrent requests for a large file. A single one leaves a high-latency link idle."""
_QUICK_S = 2.0
"""Seconds within which a response counts as fast: a tenth of the trainer's timeout."""
_log = get_logger(__name__)


class _FounderBusy(Unavailable):
    """The run's founder will serve its files later."""


class _Part(NamedTuple):
    """A range of a file from byte `start`, and the number of the mirror that is to serve it."""

    number: str
    name: str
    start: int


class DataMirror:
    """The proxy, as an async context manager. Requests wait until peers are known."""

    def __init__(self, run_id: RunId, founder: PeerId, sizes: Mapping[str, int]) -> None:
        """`sizes` has the size in bytes of each large file, by name. Only these get read-ahead."""
        self._run_id = run_id
        self._founder = founder
        self._has_waited = False
        self._sizes = sizes
        self._secret = secrets.token_urlsafe(16)
        self._opened = asyncio.Event()
        self._upstream: tuple[BulkClient, FindContacts] | None = None
        self._sources: dict[str, Contact] = {}
        """The peer behind each mirror number, until a request to it fails."""
        self._prefetched: dict[_Part, asyncio.Task[bytes | PsycheError]] = {}
        """Requests for the parts that the trainer will read next."""
        self._read_ahead = 1
        self._server: ThreadingHTTPServer | None = None

    @property
    def address(self) -> str:
        """The base URL. With a number appended, it is the mirror URL of one peer."""
        assert self._server is not None, "not entered"
        return f"http://127.0.0.1:{self._server.server_address[1]}/{self._secret}/"

    @property
    def addresses(self) -> tuple[str, ...]:
        """The mirror URLs for the training data."""
        return tuple(f"{self.address}{number}/" for number in range(_PEERS))

    @property
    def score_address(self) -> str:
        """The URL to which requests for the teacher's scores are posted."""
        return f"{self.address}score"

    def open(self, client: BulkClient, find_join_endpoints: FindContacts) -> None:
        """Start forwarding requests to the peers that `find_join_endpoints` returns."""
        self._upstream = client, find_join_endpoints
        self._opened.set()

    async def __aenter__(self) -> Self:
        loop = asyncio.get_running_loop()

        def wait(work: Coroutine[Any, Any, bytes], limit_s: float) -> bytes:
            """Wait in a server thread; raise PsycheError on failure or timeout."""
            future = asyncio.run_coroutine_threadsafe(work, loop)
            try:
                return future.result(limit_s)
            except FutureTimeoutError as error:
                future.cancel()
                raise Unavailable(f"no answer within {limit_s:g} s") from error

        def fetch(path: str, start: int) -> bytes:
            return wait(self._fetch(path, start), RESPONSE_TIMEOUT_S)

        def score(path: str, request: bytes) -> bytes:
            return wait(self._score(path, request), ANSWER_S)

        routes = {"fetch": staticmethod(fetch), "score": staticmethod(score)}
        handler = type("Handler", (_Handler,), routes)
        self._server = _Server(("127.0.0.1", 0), handler)
        threading.Thread(target=self._server.serve_forever, name="data", daemon=True).start()
        return self

    async def __aexit__(self, *_: object) -> None:
        assert self._server is not None, "not entered"
        await cancel_all(self._prefetched.values())
        await asyncio.to_thread(self._server.shutdown)
        self._server.server_close()

    async def _score(self, path: str, request: bytes) -> bytes:
        if path != f"/{self._secret}/score":
            raise Unavailable("wrong secret in the URL")
        await self._opened.wait()
        assert self._upstream is not None, "opened"
        client, find_contacts = self._upstream
        for contact in await find_contacts():
            if contact.peer == self._founder:
                return await client.score(contact, request, ANSWER_S)
        raise Unavailable("the founder's peer is offline")

    async def _fetch(self, path: str, start: int) -> bytes:
        _, secret, number, name = path.split("/", 3)
        if secret != self._secret:
            raise Unavailable("wrong secret in the URL")
        await self._opened.wait()
        # A file of unknown size gets no read-ahead.
        remaining = range(start, self._sizes.get(name, 0), PIECE_BYTES)
        starts = remaining[: self._read_ahead] or (start,)
        parts = [_Part(number, name, offset) for offset in starts]
        for part in parts:
            if part not in self._prefetched:
                self._prefetched[part] = asyncio.create_task(self._fetch_part(part))
        data = await self._prefetched.pop(parts[0])
        if isinstance(data, PsycheError):
            # The later parts of this file were asked of the same peer, so they fail as well.
            others = [
                other for other in self._prefetched if (other.number, other.name) == (number, name)
            ]
            await cancel_all([self._prefetched.pop(other) for other in others])
            raise data
        return data

    async def _fetch_part(self, part: _Part) -> bytes | PsycheError:
        """Fetch a part from its mirror's peer, and widen the read-ahead while that is fast.

        An error is returned and not raised, because a prefetched part may never be awaited.
        """
        assert self._upstream is not None, "`_fetch` waits for `open`"
        client, find_contacts = self._upstream
        # The founder comes first, since all others may be joiners that have no files yet.
        contacts = sorted(await find_contacts(), key=lambda contact: contact.peer != self._founder)
        clock = asyncio.get_running_loop().time
        source = self._sources.setdefault(part.number, contacts[int(part.number) % len(contacts)])
        began_s = clock()
        try:
            data = await client.data(source, self._run_id, part.name, part.start)
        except (PsycheError, asyncio.CancelledError) as error:
            self._sources.pop(part.number, None)
            self._read_ahead = 1
            if isinstance(error, asyncio.CancelledError):
                raise
            if isinstance(error, Busy) and source.peer == self._founder:
                return self._wait_for_founder(error)
            return error
        is_quick = clock() - began_s < _QUICK_S
        self._read_ahead = min(self._read_ahead + 1, _MAX_READ_AHEAD) if is_quick else 1
        return data

    def _wait_for_founder(self, error: Busy) -> _FounderBusy:
        if not self._has_waited:
            self._has_waited = True
            _log.info("waiting for the run's founder to serve its files", cause=error.cause)
        return _FounderBusy(error.cause)


class _Server(ThreadingHTTPServer):
    """A thread-per-connection server that tolerates broken connections: trainers get killed."""

    daemon_threads = True
    request_queue_size = 64  # a trainer connects for several rollouts at once

    def handle_error(self, _request: Any, _client_address: Any) -> None:
        _log.debug("the trainer's connection broke", cause=str(sys.exc_info()[1]))


class _Handler(BaseHTTPRequestHandler):
    """Handler of the trainer's requests for ranges of files, and for scores."""

    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True  # or a short body would wait for the headers' acknowledgement
    fetch: Callable[[str, int], bytes]
    score: Callable[[str, bytes], bytes]

    def do_POST(self) -> None:
        size = min(abs(int(self.headers.get("Content-Length", 0))), MAX_REQUEST_BYTES)
        status = HTTPStatus.OK
        try:
            data = self.score(self.path, self.rfile.read(size))
        except PsycheError as error:
            is_busy = isinstance(error, Busy)
            status = HTTPStatus.TOO_MANY_REQUESTS if is_busy else HTTPStatus.SERVICE_UNAVAILABLE
            data = error.cause.encode()
        self.send_response(status)
        self._send_body(data)

    def do_GET(self) -> None:
        wanted = _RANGE.fullmatch(self.headers.get("Range", ""))
        start = int(wanted[1]) if wanted else 0
        try:
            data = self.fetch(unquote(self.path), start)
        except _FounderBusy:
            self.send_error(HTTPStatus.TOO_EARLY)
            return
        except (PsycheError, ValueError) as error:  # the trainer retries, or tries another mirror
            self.log_message("%s", error)
            self.send_error(HTTPStatus.SERVICE_UNAVAILABLE)
            return
        self.send_response(HTTPStatus.PARTIAL_CONTENT if wanted else HTTPStatus.OK)
        if wanted:
            self.send_header("Content-Range", f"bytes {start}-{start + len(data) - 1}/*")
        self._send_body(data)

    def _send_body(self, data: bytes) -> None:
        self.send_header("Content-Length", str(len(data)))
        self.end_headers()
        self.wfile.write(data)

    def log_message(self, template: str, *args: Any) -> None:
        _log.debug("data mirror request", request=template % args)
