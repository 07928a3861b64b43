"""A web dashboard for one peer or several on one machine, and its page as one file.

It reads the peers' event logs on demand, so it survives restarts and costs almost nothing when
idle. It listens on loopback only. Since a local browser also runs other sites' pages:

- Only loopback names are accepted as Host, against DNS rebinding.
- Cross-site requests are refused, even those whose response would be opaque.
- Peer-supplied strings are rendered as text only, and the CSP allows no other script.
- The one request with an effect, for a text sample, needs a header that no other site may send.
"""

import base64
import hashlib
import html
import json
import math
import sys
import threading
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from dataclasses import asdict
from email.message import Message
from functools import partial
from http import HTTPStatus
from http.server import BaseHTTPRequestHandler
from itertools import chain
from pathlib import Path
from socketserver import ThreadingTCPServer
from typing import Any, Self
from urllib.parse import urlsplit

from psyche_p2p.common.clock import Clock, SystemClock
from psyche_p2p.common.errors import ResourceError
from psyche_p2p.common.events import Recorded
from psyche_p2p.common.files import write_atomically
from psyche_p2p.common.log import get_logger
from psyche_p2p.observe.event_log import EventTail, follow_events, read_rotated
from psyche_p2p.observe.metrics import render_metrics
from psyche_p2p.observe.run_history import PeerHistory, fold_events
from psyche_p2p.observe.summary import Summary, summarize

_HOST = "127.0.0.1"
_OUR_NAMES = (_HOST, "localhost", "::1")
_TIMEOUT_S = 10.0
_READ_S = 1.0
_SAMPLE_HEADER = "X-Psyche-Request"
_SAMPLE_EVERY_S = 10.0
_POLL_S = 0.2
"""The server thread's poll interval, in seconds, and so the longest that shutdown waits for it."""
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
    """An on-demand, incremental reader of several peers' event logs.

    Each call reads for at most a second, so that a log of weeks appears gradually and does not
    starve the peer that shares this process.
    """

    def __init__(self, paths: Sequence[Path], clock: Clock) -> None:
        self._clock = clock
        self._tails = [EventTail(path) for path in paths]
        self._unread: list[Iterator[Recorded]] = [
            chain(read_rotated(path), tail.follow())
            for path, tail in zip(paths, self._tails, strict=True)
        ]
        self._histories = [PeerHistory() for _ in paths]
        self._lock = threading.Lock()

    def summarize_now(self) -> Summary:
        """Read new events and summarize all that have been read."""
        return self.read(partial(summarize, now_ms=self._clock.time_ms()))

    def read[T](self, extract: Callable[[Sequence[PeerHistory]], T]) -> T:
        """Read new events, and call `extract` while no other thread can change the histories."""
        with self._lock:
            until_s = self._clock.monotonic_s() + _READ_S
            for place, history in enumerate(self._histories):
                self._catch_up(place, history, until_s)
            return extract(self._histories)

    def _catch_up(self, place: int, history: PeerHistory, until_s: float) -> None:
        for recorded in self._unread[place]:
            history.on_event(recorded)
            if self._clock.monotonic_s() > until_s:
                return
        # Reached only when all is read. Otherwise the next call goes on with the same iterator.
        self._unread[place] = self._tails[place].follow()

    def close(self) -> None:
        """Close the event logs."""
        with self._lock:
            for tail in self._tails:
                tail.close()


class _SampleRequests:
    """A rate limiter of requests for text samples, each of which pauses training."""

    def __init__(self, on_sample: Callable[[], None]) -> None:
        self._on_sample = on_sample
        self._next_s = -math.inf
        self._lock = threading.Lock()

    def submit(self) -> bool:
        """Pass a request on, or return False if the last was too recent."""
        with self._lock:
            if (now_s := SystemClock().monotonic_s()) < self._next_s:
                return False
            self._next_s = now_s + _SAMPLE_EVERY_S
        self._on_sample()
        return True


class Dashboard:
    """A context manager that serves the dashboard from a background thread."""

    def __init__(
        self,
        paths: Sequence[Path],
        port: int = 0,
        port_file: Path | None = None,
        on_sample: Callable[[], None] | None = None,
    ) -> None:
        """Watch the event logs in `paths`, which need not exist yet.

        Port 0 reuses the port saved in `port_file`, so that the URL survives a restart, or takes
        any free one. `on_sample` is called, on a server thread, when the user asks for a sample.
        """
        self._watcher = Watcher(paths, SystemClock())
        self._samples = None if on_sample is None else _SampleRequests(on_sample)
        self._port = port
        self._port_file = port_file
        self._server: _Server | None = None

    @property
    def address(self) -> str:
        """The dashboard's URL."""
        assert self._server is not None, "not entered"
        return f"http://{_HOST}:{self._server.server_address[1]}/"

    def __enter__(self) -> Self:
        self._server = self._bind()
        serve = partial(self._server.serve_forever, poll_interval=_POLL_S)
        threading.Thread(target=serve, name="dashboard", daemon=True).start()
        return self

    def __exit__(self, *_: object) -> None:
        assert self._server is not None, "not entered"
        self._server.shutdown()
        self._server.server_close()
        self._watcher.close()

    def _bind(self) -> _Server:
        saved_port = None
        if self._port == 0 and self._port_file is not None:
            saved_port = _read_port(self._port_file)
        if saved_port is not None:
            with suppress(OSError):  # another process has the port now
                return _Server(saved_port, self._watcher, self._samples)
        try:
            server = _Server(self._port, self._watcher, self._samples)
        except OSError as error:
            raise ResourceError(
                f"cannot serve the dashboard on port {self._port}: {error.strerror}",
                "choose another port, or let the system pick a free one with --dashboard-port 0",
            ) from error
        if self._port_file is not None:
            write_atomically(self._port_file, f"{server.server_address[1]}\n".encode())
        return server


def write_report(paths: Sequence[Path], target: Path) -> None:
    """Write the dashboard of these event logs as one HTML file that loads nothing else.

    The report leaves out the invite code, local paths and samples of the data. Raises StorageError.
    """
    histories = [fold_events(follow_events(path)) for path in paths]
    summary = summarize(histories, max(history.seen_ms for history in histories), is_report=True)
    data = json.dumps(asdict(summary), allow_nan=False)
    page, style, chart, script = (
        (_FOLDER / name).read_text() for name in ("page.html", "page.css", "chart.js", "page.js")
    )
    # An inline script can import nothing, so the two modules become one.
    script = chart + script.replace('import { drawChart } from "./chart.js";', "")
    policy = f"default-src 'none'; script-src '{_digest(script)}'; style-src '{_digest(style)}'"
    # The data holds peers' text. With every `<` escaped, none of it can end its script element.
    inlined = (
        f'<meta http-equiv="Content-Security-Policy" content="{policy}; base-uri \'none\'">',
        *_make_link_preview(summary),
        f"<style>{style}</style>",
        '<script type="application/json" id="report">' + data.replace("<", "\\u003c") + "</script>",
        f'<script type="module">{script}</script>',
    )
    # The inlined elements replace the end of the page's head: its title, and the other files.
    head, rest = page.split("<title>")
    write_atomically(target, "\n".join([head, *inlined, rest[rest.index("</head>") :]]).encode())


def _make_link_preview(summary: Summary) -> Iterator[str]:
    """Yield what a chat app shows of a link. It quotes no member's name and no generated text."""
    title = html.escape(summary.name)
    description = html.escape(f"{summary.opening.model}. {summary.opening.story}")
    yield f"<title>{title}</title>"
    yield f'<meta property="og:title" content="{title}">'
    yield f'<meta property="og:description" content="{description}">'
    yield '<meta property="og:site_name" content="psyche-p2p">'


def _digest(source: str) -> str:
    """Return the hash by which a content security policy allows an inline element."""
    return "sha256-" + base64.b64encode(hashlib.sha256(source.encode()).digest()).decode()


def _read_port(port_file: Path) -> int | None:
    """Return the saved port, if there is a valid one."""
    try:
        port = int(port_file.read_text())
    except OSError, ValueError:
        return None
    return port if 0 < port <= 65535 else None


class _Server(ThreadingTCPServer):
    """An HTTP server with one thread per request."""

    allow_reuse_address = True
    daemon_threads = True

    def __init__(self, port: int, watcher: Watcher, samples: _SampleRequests | None) -> None:
        self.samples = samples
        self.watcher = watcher
        super().__init__((_HOST, port), _Handler)

    def handle_error(self, _request: Any, _client_address: Any) -> None:
        error = sys.exc_info()[1]
        if isinstance(error, OSError):
            _log.debug("dashboard client disconnected", cause=str(error))
        else:
            _log.exception("dashboard request failed")


class _Handler(BaseHTTPRequestHandler):
    """The handler of one request."""

    server: _Server
    timeout = _TIMEOUT_S

    def do_GET(self) -> None:
        refusal = find_refusal(self.headers)
        if refusal is not None:
            self._respond(HTTPStatus.FORBIDDEN, "text/plain", f"{refusal}\n".encode())
            return
        path = urlsplit(self.path).path
        if path == "/status.json":
            status = asdict(self.server.watcher.summarize_now())
            status["can_sample"] = self.server.samples is not None
            body = json.dumps(status, allow_nan=False)
            self._respond(HTTPStatus.OK, "application/json", body.encode())
        elif path == "/metrics":
            body = self.server.watcher.read(render_metrics)
            self._respond(HTTPStatus.OK, "text/plain; version=0.0.4", body.encode())
        elif path in _FILES:
            name, kind = _FILES[path]
            self._respond(HTTPStatus.OK, kind, (_FOLDER / name).read_bytes())
        else:
            self._respond(HTTPStatus.NOT_FOUND, "text/plain", b"not found\n")

    def do_POST(self) -> None:
        """Request a text sample.

        Another site cannot send the required header: that needs a CORS preflight, which fails here.
        """
        samples = self.server.samples
        if find_refusal(self.headers) or _SAMPLE_HEADER not in self.headers:
            status = HTTPStatus.FORBIDDEN
        elif samples is None or self.path != "/sample":
            status = HTTPStatus.NOT_FOUND
        else:
            status = HTTPStatus.ACCEPTED if samples.submit() else HTTPStatus.TOO_MANY_REQUESTS
        self._respond(status, "text/plain", f"{status.phrase}\n".encode())

    def _respond(self, status: HTTPStatus, kind: str, body: bytes) -> None:
        self.send_response(status)
        is_text = kind.startswith("text/")
        self.send_header("Content-Type", f"{kind}; charset=utf-8" if is_text else kind)
        self.send_header("Content-Length", str(len(body)))
        for name, value in _HEADERS.items():
            self.send_header(name, value)
        self.end_headers()
        self.wfile.write(body)

    def log_message(self, template: str, *args: Any) -> None:
        _log.debug("dashboard request", request=template % args)


def find_refusal(headers: Message) -> str | None:
    """Return the reason to refuse a request, or None to serve it."""
    host = headers.get("Host", "")
    try:
        name = urlsplit(f"//{host}").hostname
    except ValueError:
        name = None
    if name not in _OUR_NAMES:
        publish = "write a page to publish with: psyche-peer dashboard --report FILE"
        return f"invalid Host header; open http://{_HOST}, or {publish}"
    # Clients that are not browsers, such as Prometheus, send neither of these headers.
    is_cross_site = headers.get("Sec-Fetch-Site", "none") not in ("none", "same-origin")
    # A link on another site may open the page: that site cannot read it.
    is_navigation = headers.get("Sec-Fetch-Mode") == "navigate"
    if is_cross_site and not is_navigation:
        return "cross-site requests are not allowed"
    return None
