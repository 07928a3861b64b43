"""HTTP range requests to untrusted mirrors, with deadlines and failover.

A response is accepted only if it is the complete requested range of a file of the expected size and
arrives before the deadline. The caller supplies the check of its content.

On any failure the next mirror is tried. A mirror that serves a file wrongly is never asked for it
again; an unresponsive one is retried later, after the others. Working mirrors are tried fastest
first.

httpcore2 speaks HTTP, pools the connections and verifies certificates against the system's store.
Its sockets are ours, because it knows neither the host policy nor a deadline for a whole request.
"""

import http.client
import math
import os
import re
import select
import ssl
import threading
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextvars import ContextVar
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any
from urllib.parse import quote, urljoin, urlsplit

import httpcore2

from psyche_p2p import __version__
from psyche_p2p.common.errors import DataError, PsycheError, Unavailable
from psyche_p2p.common.files import translate_os_errors
from psyche_p2p.common.log import get_logger
from psyche_p2p.data.hosts import HostPolicy, HostRefused, host_of

CONNECT_TIMEOUT_S = 10.0
RESPONSE_TIMEOUT_S = 20.0
HUB_PIECE_BYTES = 32 << 20  # large, since hubs limit the rate of requests
HUB_TIMEOUT_S = 300.0
_RATE_WINDOW_S = 300  # the Hub's, and the longest that one response makes us wait
_MAX_REDIRECTS = 4
_MAX_PAGES = 100  # the Hub lists 1,000 files on a page, and allows 10,000 in a directory
_NAMED_MIRRORS = 4  # in an error message
_RETRYABLE_STATUSES = frozenset({403, 408, 425, 429})
"""Client errors that may pass. A CDN sometimes refuses the URLs that it has signed, with 403."""
_CONTENT_RANGE = re.compile(r"bytes (\d{1,18})-(\d{1,18})/(\d{1,18}|\*)")
_NEXT_QUERY = re.compile(r'<[^>?]*\?([\w%&=.~+/-]+)>\s*;\s*rel="?next\b', re.ASCII)
"""The query of the next page's URL in a Link header (RFC 8288)."""
_PAUSES_S = (0.0, 0.5, 1.0, 2.0, 4.0)
"""The pause, in seconds, before each pass over all the eligible mirrors."""
_FAILURE_PENALTY_S = 10.0
"""Seconds for which a failed mirror is tried last. The penalty ends so that one failure does not
leave the work to a slower mirror for good.
"""
_RETRY_TIMEOUT_S = 15.0
"""Seconds after the first failure in which a pass may begin. Without a network, a request thus
fails within a minute.
"""
_EMA_WEIGHT = 0.2
"""The weight of the newest response time in a mirror's moving average."""
_ASK_FOUNDER = "ask the run's founder for the right files and mirrors"
_HEADERS = {"Accept-Encoding": "identity", "User-Agent": f"psyche-p2p/{__version__}"}
_log = get_logger(__name__)


class MirrorFailed(Exception):
    """A request to a mirror failed. `is_lasting` means that a retry would not help."""

    def __init__(self, reason: str, *, is_lasting: bool, wait_s: float | None = None) -> None:
        super().__init__(reason)
        self.reason = reason
        self.is_lasting = is_lasting
        self.wait_s = wait_s
        """The time after which to ask again, if the mirror is only busy."""


class MirrorsUnavailable(Unavailable):
    """No mirror answers now. `wait_s` is the pause after which to ask again."""

    def __init__(self, cause: str, wait_s: float) -> None:
        super().__init__(cause, "check the network, and that the mirrors are up")
        self.wait_s = wait_s


class Mirror:
    """A directory on a web server, with a thread-safe pool of keep-alive connections."""

    def __init__(
        self, address: str, policy: HostPolicy, timeout_s: float = RESPONSE_TIMEOUT_S
    ) -> None:
        self.address = address.rstrip("/") + "/"
        self._timeout_s = timeout_s
        # The callers' threads limit the connections. A wait for one would escape the deadline.
        self._pool = httpcore2.ConnectionPool(
            max_connections=None, network_backend=_PolicyBackend(policy)
        )

    def get_range(self, name: str, start: int, size: int, file_bytes: int) -> bytes:
        """Download bytes `start` to `start + size` of a file whose size is `file_bytes`."""
        response = self._request(name, {"Range": f"bytes={start}-{start + size - 1}"}, size)
        if response.status == http.client.OK:  # the whole file, in spite of the header
            if size != file_bytes:
                raise MirrorFailed("it does not support range requests", is_lasting=True)
        else:
            _require_range(response.header("Content-Range"), start, size, file_bytes)
        if len(response.body) != size:
            cause = f"the response ended after {len(response.body)} of {size} bytes"
            raise MirrorFailed(cause, is_lasting=False)
        return response.body

    def get_file(self, name: str, max_bytes: int) -> bytes:
        """Download a whole file of at most `max_bytes`."""
        return self._request(name, {}, max_bytes).body

    def get_page(self, name: str, query: str | None, max_bytes: int) -> tuple[bytes, str | None]:
        """Download one page of a listing. Return it, and the query of the next page if any.

        Only the query of the server's link is used, so a link cannot lead to another host. This
        also suits a proxy of the Hub, whose links name the Hub itself.
        """
        response = self._request(name, {}, max_bytes, query)
        link = _NEXT_QUERY.search(response.header("Link"))
        return response.body, None if link is None else link[1]

    def _request(
        self, name: str, headers: dict[str, str], max_bytes: int, query: str | None = None
    ) -> _Response:
        deadline_s = time.monotonic() + self._timeout_s
        url = urljoin(self.address, quote(name))
        if query is not None:
            url += f"?{query}"
        try:
            for _ in range(_MAX_REDIRECTS + 1):
                response = self._request_once(url, headers, max_bytes, deadline_s)
                if response.status in (http.client.OK, http.client.PARTIAL_CONTENT):
                    return response
                url = _redirected(url, response)
        except HostRefused as error:
            raise MirrorFailed(str(error), is_lasting=True) from error
        except TimeoutError as error:
            reason = "it does not respond"
            if time.monotonic() >= deadline_s:
                reason = f"no complete response within {self._timeout_s:g} s"
            raise MirrorFailed(reason, is_lasting=False) from error
        except (OSError, httpcore2.ProtocolError, ValueError) as error:
            reason = str(error) or type(error).__name__
            raise MirrorFailed(reason.splitlines()[0][:120], is_lasting=False) from error
        raise MirrorFailed(f"it redirects more than {_MAX_REDIRECTS} times", is_lasting=True)

    def _request_once(
        self, url: str, headers: dict[str, str], max_bytes: int, deadline_s: float
    ) -> _Response:
        _current_request.set(_PendingRequest(url, deadline_s))
        # httpcore2 2.14 would leave the brackets of an IPv6 address out of the Host header.
        headers = {"Host": host_of(url), **_HEADERS, **headers}
        with self._pool.stream("GET", _parse_url(url), headers=list(headers.items())) as stream:
            received = {name.lower(): value for name, value in stream.headers}
            response = _Response(stream.status, received)
            if response.header("Content-Encoding") not in ("", "identity"):
                raise MirrorFailed("it sends the file compressed", is_lasting=True)
            if response.status in (http.client.OK, http.client.PARTIAL_CONTENT):
                response.body = _read_body(stream, response.header("Content-Length"), max_bytes)
            return response

    def close(self) -> None:
        self._pool.close()

    def __del__(self) -> None:
        self.close()


Request = Callable[[Mirror], bytes]
Check = Callable[[bytes], str | None]
"""A content check: returns the problem with a response body, or None if it is valid."""


@dataclass
class _Record:
    """The health statistics of a mirror."""

    mirror: Mirror
    failures: int = 0
    """Failures since the last valid response."""
    failed_at_s: float = -math.inf
    seconds: float | None = None
    """The moving average of the response time; None before the first response."""
    refused: dict[str, str] = field(default_factory=dict)
    """The files that this mirror must not be asked for again, each with the reason."""


class Mirrors:
    """Failover across mirrors, retried with backoff until a response passes the check."""

    def __init__(
        self,
        addresses: Sequence[str],
        policy: HostPolicy,
        timeout_s: float = RESPONSE_TIMEOUT_S,
        pause: Callable[[float], None] = time.sleep,
        first: int = 0,
        *,
        is_patient: bool = False,
        on_failure: Callable[[str], None] | None = None,
    ) -> None:
        """`first` rotates the addresses, so that peers do not all begin with the same one.

        With `is_patient`, retries go on for as long as a mirror is not ready, or throttles us.
        `on_failure` receives the cause of each failed request that is worth a retry.
        """
        rotated = [addresses[(first + i) % len(addresses)] for i in range(len(addresses))]
        self._records = [_Record(Mirror(address, policy, timeout_s)) for address in rotated]
        self._pause = pause
        self._is_patient = is_patient
        self._on_failure = on_failure
        self._lock = threading.Lock()

    def get_range(self, name: str, start: int, size: int, file_bytes: int, check: Check) -> bytes:
        """Download a byte range from the first mirror whose response passes `check`."""
        what = f"{name} at byte {start}"
        return self._get(
            name, what, lambda mirror: mirror.get_range(name, start, size, file_bytes), check
        )

    def get_file(self, name: str, max_bytes: int, check: Check = lambda _: None) -> bytes:
        """Download a file from the first mirror whose response passes `check`."""
        return self._get(name, name, lambda mirror: mirror.get_file(name, max_bytes), check)

    def get_pages(self, name: str, max_bytes: int) -> Iterator[bytes]:
        """Yield the pages of a listing. Raises DataError if they do not end."""
        query: str | None = None

        def request(mirror: Mirror) -> bytes:
            nonlocal query
            page, query = mirror.get_page(name, query, max_bytes)
            return page

        for _ in range(_MAX_PAGES):
            yield self._get(name, name, request, lambda _: None)
            if query is None:
                return
        raise DataError(f"{name} has more than {_MAX_PAGES} pages", "use another server")

    def download(
        self, path: Path, size: int, piece_bytes: int, is_intact: Callable[[Path], bool]
    ) -> None:
        """Download or resume a whole file. It gets its name only once its hash is verified."""
        partial = locate_partial(path)
        is_resumed = partial.exists() and partial.stat().st_size > 0
        with translate_os_errors("cannot store the download in", partial):
            path.parent.mkdir(exist_ok=True)
            with partial.open("ab") as file:
                while (start := file.tell()) < size:
                    # A resumed download first completes its piece, and is aligned from then on.
                    length = min(piece_bytes - start % piece_bytes, size - start)
                    # The check reports no problem with any range: only the whole file has a hash.
                    file.write(self.get_range(path.name, start, length, size, lambda _: None))
                os.fsync(file.fileno())
            if is_intact(partial):
                partial.replace(path)
                return
            partial.unlink()
        _log.warning("a downloaded file has the wrong hash", file=path.name)
        if not is_resumed:
            raise DataError(f"{path.name} does not have the hash that the run pins", _ASK_FOUNDER)
        # A crash or another mirror may have spoiled the first part.
        self.download(path, size, piece_bytes, is_intact)

    def close(self) -> None:
        for record in self._records:
            record.mirror.close()

    def _get(self, name: str, what: str, request: Request, check: Check) -> bytes:
        failures: dict[str, MirrorFailed] = {}
        give_up_s = math.inf
        pauses_s = list(_PAUSES_S)
        while pauses_s:
            if pause_s := pauses_s.pop(0):
                self._pause(pause_s)
            for record in self._candidates(name):
                try:
                    return self._try(record, request, check)
                except MirrorFailed as failure:
                    failures[record.mirror.address] = failure
                    self._note_failure(record, name, what, failure)
                    give_up_s = min(give_up_s, time.monotonic() + _RETRY_TIMEOUT_S)
                    if self._is_patient and failure.wait_s is not None:
                        give_up_s = time.monotonic() + failure.wait_s + _RETRY_TIMEOUT_S
                        pauses_s = [failure.wait_s, *_PAUSES_S[2:]]
            if not self._candidates(name) or time.monotonic() > give_up_s:
                break
            # Early retries would ignore servers that have all asked for a longer pause.
            if not self._is_patient and _choose_wait_s(failures.values()) > _PAUSES_S[-1]:
                break
        raise self._exhausted_error(name, what, failures)

    def _try(self, record: _Record, request: Request, check: Check) -> bytes:
        """Return one mirror's checked response, and note its speed. Raises MirrorFailed."""
        began_s = time.monotonic()
        data = request(record.mirror)
        problem = check(data)
        if problem:
            raise MirrorFailed(problem, is_lasting=True)
        took_s = time.monotonic() - began_s
        with self._lock:
            before_s = took_s if record.seconds is None else record.seconds
            record.seconds = before_s + _EMA_WEIGHT * (took_s - before_s)
            record.failures = 0
        return data

    def _candidates(self, name: str) -> list[_Record]:
        """Return the mirrors still eligible for this file, the most promising first."""
        lately_s = time.monotonic() - _FAILURE_PENALTY_S

        def rank(record: _Record) -> tuple[int, float]:
            recent_failures = record.failures if record.failed_at_s > lately_s else 0
            return recent_failures, record.seconds or 0.0  # an untried mirror gets its turn first

        with self._lock:
            eligible = (record for record in self._records if name not in record.refused)
            return sorted(eligible, key=rank)

    def _note_failure(self, record: _Record, name: str, what: str, failure: MirrorFailed) -> None:
        with self._lock:
            record.failures += 1
            record.failed_at_s = time.monotonic()
            if failure.is_lasting:
                record.refused[name] = failure.reason
        # bad data deserves a warning; a transient failure is routine while other mirrors work
        log = _log.warning if failure.is_lasting else _log.debug
        log("mirror failed", mirror=record.mirror.address, file=what, reason=failure.reason)
        if self._on_failure is not None and not failure.is_lasting:
            self._on_failure(f"cannot download {what} ({record.mirror.address}: {failure.reason})")

    def _exhausted_error(
        self, name: str, what: str, failures: dict[str, MirrorFailed]
    ) -> PsycheError:
        reasons = {address: failure.reason for address, failure in failures.items()}
        all_refused = all(name in record.refused for record in self._records)
        for record in self._records:
            reasons.setdefault(record.mirror.address, record.refused.get(name, ""))
        named = list(reasons.items())[:_NAMED_MIRRORS]
        listed = "; ".join(f"{address}: {reason}" for address, reason in named)
        if len(reasons) > len(named):
            listed += f"; and {len(reasons) - len(named)} more"
        cause = f"no mirror could serve {what} ({listed})"
        if all_refused:
            return DataError(cause, _ASK_FOUNDER)
        return MirrorsUnavailable(cause, _choose_wait_s(failures.values()))


def locate_partial(path: Path) -> Path:
    """Return the file in which a download grows until it is verified."""
    return path.with_name(f"{path.name}.partial")


def _choose_wait_s(failures: Iterable[MirrorFailed]) -> float:
    """Return the pause after which the first of these mirrors may answer again."""
    usual_s = _PAUSES_S[-1]
    waits_s = [failure.wait_s or usual_s for failure in failures if not failure.is_lasting]
    return min(waits_s, default=usual_s)


@dataclass
class _Response:
    """An HTTP response, with the names of its headers in lower case."""

    status: int
    headers: dict[bytes, bytes]
    body: bytes = b""

    def header(self, name: str) -> str:
        return self.headers.get(name.lower().encode(), b"").decode("latin-1")


@dataclass(frozen=True, slots=True)
class _PendingRequest:
    """What the sockets must know of a request, and the pool does not pass on to them."""

    url: str
    deadline_s: float


_current_request: ContextVar[_PendingRequest] = ContextVar("request")
"""This thread's request. The pool does all of a request's IO on the thread that made it."""


class _PolicyBackend(httpcore2.NetworkBackend):
    """Opens the pool's connections, to the addresses that the host policy has checked."""

    def __init__(self, policy: HostPolicy) -> None:
        self._policy = policy

    def connect_tcp(self, *_: Any, **__: Any) -> _TimedStream:
        timeout_s = min(CONNECT_TIMEOUT_S, _find_time_left_s())
        return _TimedStream(self._policy.connect(_current_request.get().url, timeout_s))


class _TimedStream(httpcore2.NetworkStream):
    """A socket whose reads and writes all end by the deadline of the current request.

    A timeout for each read would let a server hold a request for ever, by sending single bytes.
    """

    def __init__(self, sock: Any) -> None:
        self._sock = sock

    def read(self, max_bytes: int, *_: Any, **__: Any) -> bytes:
        # A large piece has minutes, which a lost connection must not use up.
        self._sock.settimeout(min(RESPONSE_TIMEOUT_S, _find_time_left_s()))
        return bytes(self._sock.recv(max_bytes))

    def write(self, buffer: bytes, *_: Any, **__: Any) -> None:
        self._sock.settimeout(_find_time_left_s())
        self._sock.sendall(buffer)

    def start_tls(
        self, ssl_context: ssl.SSLContext, server_hostname: str | None = None, *_: Any, **__: Any
    ) -> _TimedStream:
        try:
            self._sock.settimeout(min(CONNECT_TIMEOUT_S, _find_time_left_s()))
            self._sock = ssl_context.wrap_socket(self._sock, server_hostname=server_hostname)
        except OSError, ValueError:
            self.close()  # the pool closes only the connections that were established
            raise
        return self

    def get_extra_info(self, info: str) -> bool | None:
        """Tell the pool whether an idle connection is readable, and so closed by the server."""
        if info != "is_readable":
            return None
        if self._sock.fileno() < 0:  # another thread has closed it
            return True
        poller = select.poll()  # `select.select` fails for descriptors above 1,023
        poller.register(self._sock, select.POLLIN)
        return bool(poller.poll(0))

    def close(self) -> None:
        self._sock.close()


def _find_time_left_s() -> float:
    """Return the time until the current request's deadline. Raises TimeoutError after it."""
    left_s = _current_request.get().deadline_s - time.monotonic()
    if left_s <= 0:
        raise TimeoutError
    return left_s


def _parse_url(url: str) -> httpcore2.URL:
    """Split a URL as the host policy does. Raises ValueError for one that is not ASCII."""
    parts = urlsplit(url.encode("ascii"))
    target = parts.path or b"/"
    if parts.query:
        target += b"?" + parts.query
    host = parts.hostname or b""
    return httpcore2.URL(scheme=parts.scheme, host=host, port=parts.port, target=target)


def _read_body(stream: httpcore2.Response, declared: str, max_bytes: int) -> bytes:
    """Read a response body; one that declares more than `max_bytes` is refused unread."""
    if declared and int(declared) > max_bytes:
        cause = f"it declares {declared} bytes, at most {max_bytes} were requested"
        raise MirrorFailed(cause, is_lasting=True)
    body = bytearray()
    try:
        for part in stream.iter_stream():
            body += part
            if len(body) > max_bytes:
                cause = f"it sends more than the {max_bytes} bytes that were requested"
                raise MirrorFailed(cause, is_lasting=True)
    except httpcore2.RemoteProtocolError as error:
        if not declared:
            raise
        cause = f"the response ended after {len(body)} of {declared} bytes"
        raise MirrorFailed(cause, is_lasting=False) from error
    return bytes(body)


def _redirected(url: str, response: _Response) -> str:
    """Return the target of a redirect. Raises MirrorFailed for any other status."""
    target = response.header("Location")
    if not 300 <= response.status < 400 or not target:
        is_lasting = 400 <= response.status < 500 and response.status not in _RETRYABLE_STATUSES
        reason = f"status {response.status}"
        raise MirrorFailed(reason, is_lasting=is_lasting, wait_s=_find_wait_s(response))
    target = urljoin(url, target)
    # A redirect may leave plain HTTP for TLS, but never the other way.
    schemes = ("https",) if urlsplit(url).scheme == "https" else ("http", "https")
    if urlsplit(target).scheme not in schemes:
        shown = "".join(c if c.isprintable() else "?" for c in target[:80])
        raise MirrorFailed(f"it redirects to {shown}", is_lasting=True)
    return target


def _find_wait_s(response: _Response) -> float | None:
    """Return the time for which a busy server asks us to wait; None for any other failure."""
    if response.status == http.client.TOO_EARLY:
        return _PAUSES_S[1]
    if response.status != http.client.TOO_MANY_REQUESTS:
        return None
    # The Hub sends `RateLimit: "resolvers";r=0;t=55`, where t counts the seconds until the reset.
    stated = re.fullmatch(r"(\d{1,9})", response.header("Retry-After"))
    stated = stated or re.search(r";\s*t=(\d{1,9})", response.header("RateLimit"))
    wait_s = min(int(stated[1]) + 1, _RATE_WINDOW_S) if stated else _PAUSES_S[-1]
    _log.info("a server limits the rate of our downloads", seconds=wait_s)
    return wait_s


def _require_range(header: str, start: int, size: int, file_bytes: int) -> None:
    match = _CONTENT_RANGE.fullmatch(header)
    if not match:
        raise MirrorFailed("it sends no valid Content-Range", is_lasting=True)
    first, last, total = match.groups()
    if total != "*" and int(total) != file_bytes:
        cause = f"its file has {total} bytes, the manifest says {file_bytes}"
        raise MirrorFailed(cause, is_lasting=True)
    if (int(first), int(last)) != (start, start + size - 1):
        cause = f"it sends bytes {first} to {last}, expected {start} to {start + size - 1}"
        raise MirrorFailed(cause, is_lasting=True)
