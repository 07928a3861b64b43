"""The page of a peer, or of several on one machine: what their events come to, in a browser.

It reads the peers' event files, and only when somebody looks: so it shows what was there before a
restart, and costs next to nothing otherwise. It changes nothing, and answers nobody but programs on
this machine. A browser is such a program, and may show other people's pages as well:

- A name of theirs that leads to this machine is not ours (DNS rebinding): only loopback names are.
- A page from elsewhere gets no answer, not even one that it could not read.
- Whatever peers say is text: the page's script never makes markup of it, and no other may run.
"""

from __future__ import annotations

import json
import sys
import threading
from collections.abc import Iterator, Sequence
from contextlib import suppress
from dataclasses import asdict
from email.message import Message
from functools import partial
from http import HTTPStatus
from http.server import BaseHTTPRequestHandler
from itertools import chain
from pathlib import Path
from socketserver import ThreadingTCPServer
from typing import Any
from urllib.parse import urlsplit

from typing_extensions import Self

from psyche_p2p.clock import Clock, SystemClock
from psyche_p2p.errors import ResourceError
from psyche_p2p.events import Recorded
from psyche_p2p.files import write_atomically
from psyche_p2p.log import get_logger
from psyche_p2p.observe.event_log import EventTail, read_rotated
from psyche_p2p.observe.metrics import render_metrics
from psyche_p2p.observe.run_history import PeerHistory
from psyche_p2p.observe.summary import Summary, summarize

_HOST = "127.0.0.1"
_OUR_NAMES = (_HOST, "localhost", "::1")
_PATIENCE_S = 10.0
_READ_S = 1.0
_POLL_S = 0.2
"""How long the end waits for the thread at the most."""
_FOLDER = Path(__file__).with_name("web")
_FILES = {
    "/": ("page.html", "text/html"),
    "/page.css": ("page.css", "text/css"),
    "/page.js": ("page.js", "text/javascript"),
    "/chart.js": ("chart.js", "text/javascript"),
    "/icon.svg": ("icon.svg", "image/svg+xml"),
}
_HEADERS = {
    "Cache-Control": "no-store",
    "Connection": "close",
    "Content-Security-Policy": "default-src 'none'; script-src 'self'; style-src 'self'; "
    "connect-src 'self'; img-src 'self'; base-uri 'none'; form-action 'none'; "
    "frame-ancestors 'none'",
    "Cross-Origin-Opener-Policy": "same-origin",
    "Cross-Origin-Resource-Policy": "same-origin",
    "Referrer-Policy": "no-referrer",
    "X-Content-Type-Options": "nosniff",
}
_log = get_logger(__name__)


class Watcher:
    """The events of some peers, read on whenever somebody looks.

    A look reads for a second at most: what weeks have written appears bit by bit, and the peer,
    whose process this is, has its turn.
    """

    def __init__(self, paths: Sequence[Path], clock: Clock) -> None:
        self._clock = clock
        self._tails = [EventTail(path) for path in paths]
        self._unread: list[Iterator[Recorded]] = [
            chain(read_rotated(path), tail.follow())
            for path, tail in zip(paths, self._tails, strict=True)
        ]
        self._chronicles = [PeerHistory() for _ in paths]
        self._lock = threading.Lock()

    def look(self) -> Summary:
        """What all that has been read comes to."""
        with self._lock:
            until_s = self._clock.monotonic_s() + _READ_S
            for place, chronicle in enumerate(self._chronicles):
                self._read_on(place, chronicle, until_s)
            return summarize(self._chronicles, self._clock.time_ms())

    def _read_on(self, place: int, chronicle: PeerHistory, until_s: float) -> None:
        for recorded in self._unread[place]:
            chronicle.on_event(recorded)
            if self._clock.monotonic_s() > until_s:
                return
        self._unread[place] = self._tails[place].follow()

    def close(self) -> None:
        """Let the files go."""
        with self._lock:
            for tail in self._tails:
                tail.close()


class Dashboard:
    """Serves the page while it is entered, from a thread of its own."""

    def __init__(self, paths: Sequence[Path], port: int = 0, note: Path | None = None) -> None:
        """`paths`: the peers' event files, there or still to come.

        Port 0 is the one that is written in `note`, so that an address stays good after a restart,
        or any that is free.
        """
        self._watcher = Watcher(paths, SystemClock())
        self._port = port
        self._note = note
        self._server: _Server | None = None

    @property
    def address(self) -> str:
        """What to open in a browser."""
        assert self._server is not None, "not entered"
        return f"http://{_HOST}:{self._server.server_address[1]}/"

    def __enter__(self) -> Self:
        self._server = self._bind()
        serve = partial(self._server.serve_forever, poll_interval=_POLL_S)
        threading.Thread(target=serve, name="page", daemon=True).start()
        return self

    def __exit__(self, *_: object) -> None:
        assert self._server is not None, "not entered"
        self._server.shutdown()
        self._server.server_close()
        self._watcher.close()

    def _bind(self) -> _Server:
        noted = _read_port(self._note) if self._note is not None and not self._port else 0
        if noted:
            with suppress(OSError):  # somebody else has it now
                return _Server(noted, self._watcher)
        try:
            server = _Server(self._port, self._watcher)
        except OSError as error:
            raise ResourceError(
                f"cannot serve the page on port {self._port}: {error.strerror}",
                "give another one with --dashboard-port, or --dashboard-port off",
            ) from error
        if self._note is not None:
            write_atomically(self._note, f"{server.server_address[1]}\n".encode())
        return server


def _read_port(note: Path) -> int:
    """0 if nothing sensible is written there."""
    try:
        port = int(note.read_text())
    except (OSError, ValueError):
        return 0
    return port if 0 < port < 1 << 16 else 0


class _Server(ThreadingTCPServer):
    """A thread a request; who is silent for too long loses it."""

    allow_reuse_address = True
    daemon_threads = True

    def __init__(self, port: int, watcher: Watcher) -> None:
        self.watcher = watcher
        super().__init__((_HOST, port), _Handler)

    def handle_error(self, _request: Any, _client_address: Any) -> None:
        error = sys.exc_info()[1]
        if isinstance(error, OSError):
            _log.debug("a browser went away", cause=str(error))
        else:
            _log.exception("the page failed")


class _Handler(BaseHTTPRequestHandler):
    """Answers one request."""

    server: _Server
    timeout = _PATIENCE_S

    def do_GET(self) -> None:
        refusal = find_refusal(self.headers)
        if refusal:
            self._answer(HTTPStatus.FORBIDDEN, "text/plain", f"{refusal}\n".encode())
            return
        path = urlsplit(self.path).path
        if path == "/status.json":
            body = json.dumps(asdict(self.server.watcher.look()), allow_nan=False)
            self._answer(HTTPStatus.OK, "application/json", body.encode())
        elif path == "/metrics":
            body = render_metrics(self.server.watcher.look())
            self._answer(HTTPStatus.OK, "text/plain; version=0.0.4", body.encode())
        elif path in _FILES:
            name, kind = _FILES[path]
            self._answer(HTTPStatus.OK, kind, (_FOLDER / name).read_bytes())
        else:
            self._answer(HTTPStatus.NOT_FOUND, "text/plain", b"there is nothing here\n")

    def _answer(self, status: HTTPStatus, kind: str, body: bytes) -> None:
        self.send_response(status)
        is_text = kind.startswith("text/")
        self.send_header("Content-Type", f"{kind}; charset=utf-8" if is_text else kind)
        self.send_header("Content-Length", str(len(body)))
        for name, value in _HEADERS.items():
            self.send_header(name, value)
        self.end_headers()
        self.wfile.write(body)

    def log_message(self, template: str, *args: Any) -> None:
        _log.debug("the page was asked", said=template % args)


def find_refusal(headers: Message) -> str:
    """Why a request is not answered; empty if it may be."""
    host = headers.get("Host", "")
    try:
        name = urlsplit(f"//{host}").hostname
    except ValueError:
        name = None
    if name not in _OUR_NAMES:
        return f"this page is at http://{_HOST}, not at another name"
    is_opened = headers.get("Sec-Fetch-Mode") == "navigate"
    if headers.get("Sec-Fetch-Site", "none") not in ("none", "same-origin") and not is_opened:
        return "this page is not for other pages"
    return ""
