"""Parts of files from several web servers that need not be honest, in a bounded time.

Only what is certainly the answer to the question is taken: the right range of a file of the right
size, all of it, before the deadline. Whether the bytes are the right ones is for whoever asked.

Whoever gives a wrong answer is followed by the next server. One that lies about a file is not asked
for that file again; one that does not answer is, later and after the others. Among those that work,
the fastest is asked first.
"""

from __future__ import annotations

import http.client
import io
import math
import re
import ssl
import threading
import time
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from dataclasses import dataclass, field
from functools import cache
from typing import Any
from urllib.parse import quote, urljoin, urlsplit

from psyche_p2p.data.hosts import HostPolicy, HostRefused
from psyche_p2p.errors import DataError, PsycheError, Unavailable
from psyche_p2p.log import get_logger

CONNECT_S = 10.0
ANSWER_S = 20.0
_MAX_REDIRECTS = 4
_NAMED_MIRRORS = 4  # in an error message
_TRY_AGAIN_LATER = frozenset({408, 425, 429})
_CONTENT_RANGE = re.compile(r"bytes (\d{1,18})-(\d{1,18})/(\d{1,18}|\*)")
_PAUSES_S = (0.0, 0.5, 1.0, 2.0, 4.0, 8.0)
_GRUDGE_S = 10.0
"""So long a mirror that failed comes last: a slow one that never fails is no better."""
_PATIENCE_S = 60.0  # no new try for the same bytes after this: the round would be over
_NEWEST_WEIGHT = 0.2
_log = get_logger(__name__)


class MirrorFailed(Exception):
    """Why a server's answer is none. `is_lasting`: asking again would not help."""

    def __init__(self, reason: str, *, is_lasting: bool) -> None:
        super().__init__(reason)
        self.reason = reason
        self.is_lasting = is_lasting


class Mirror:
    """One folder on a web server; connections are kept and used again, from any thread."""

    def __init__(self, address: str, policy: HostPolicy, answer_s: float = ANSWER_S) -> None:
        self.address = address.rstrip("/") + "/"
        self._policy = policy
        self._answer_s = answer_s
        self._idle: list[_Connection] = []
        self._lock = threading.Lock()

    def get_range(self, name: str, start: int, size: int, file_bytes: int) -> bytes:
        """Bytes `start` to `start + size` of a file that has `file_bytes`."""
        answer = self._ask(name, {"Range": f"bytes={start}-{start + size - 1}"}, size)
        if answer.status == http.client.OK:
            if size != file_bytes:
                raise MirrorFailed("it does not serve parts of files", is_lasting=True)
        else:
            _require_range(answer.header("Content-Range"), start, size, file_bytes)
        if len(answer.body) != size:
            cause = f"it broke off after {len(answer.body)} of {size} bytes"
            raise MirrorFailed(cause, is_lasting=False)
        return answer.body

    def get_file(self, name: str, max_bytes: int) -> bytes:
        """A whole file of at most so many bytes."""
        return self._ask(name, {}, max_bytes).body

    def _ask(self, name: str, headers: dict[str, str], max_bytes: int) -> _Answer:
        deadline_s = time.monotonic() + self._answer_s
        url = urljoin(self.address, quote(name))
        try:
            for _ in range(_MAX_REDIRECTS + 1):
                answer = self._ask_once(url, headers, max_bytes, deadline_s)
                if answer.status in (http.client.OK, http.client.PARTIAL_CONTENT):
                    return answer
                url = _redirected(url, answer)
        except HostRefused as error:
            raise MirrorFailed(str(error), is_lasting=True) from error
        except TimeoutError as error:
            raise MirrorFailed(
                f"no whole answer within {self._answer_s:g} s", is_lasting=False
            ) from error
        except (OSError, http.client.HTTPException, ValueError) as error:
            reason = str(error) or type(error).__name__
            raise MirrorFailed(reason.splitlines()[0][:120], is_lasting=False) from error
        raise MirrorFailed(f"it redirects more than {_MAX_REDIRECTS} times", is_lasting=True)

    def _ask_once(
        self, url: str, headers: dict[str, str], max_bytes: int, deadline_s: float
    ) -> _Answer:
        while True:
            connection = self._take(url)
            with ExitStack() as undo:
                undo.callback(connection.close)
                try:
                    answer = connection.ask(url, headers, max_bytes, deadline_s)
                except ConnectionError:
                    if connection.was_used:  # the other side may have closed it long ago
                        continue
                    raise
                undo.pop_all()
            self._put_back(connection, answer)
            return answer

    def _put_back(self, connection: _Connection, answer: _Answer) -> None:
        if not answer.is_finished:
            connection.close()
            return
        with self._lock:
            self._idle.append(connection)

    def _take(self, url: str) -> _Connection:
        origin = _origin(url)
        with self._lock:
            for connection in self._idle:
                if connection.origin == origin:
                    self._idle.remove(connection)
                    return connection
        return _Connection(url, self._policy)

    def close(self) -> None:
        with self._lock:
            for connection in self._idle:
                connection.close()
            self._idle.clear()

    def __del__(self) -> None:
        self.close()


Ask = Callable[[Mirror], bytes]
Check = Callable[[bytes], str]
"""What is wrong with an answer; empty if it is the right one."""


@dataclass
class _Record:
    """What is known of a mirror."""

    mirror: Mirror
    failures: int = 0
    """Since its last good answer."""
    failed_at_s: float = -math.inf
    seconds: float = 0.0
    """For an answer, lately; 0 before the first."""
    refused: dict[str, str] = field(default_factory=dict)
    """Files it lied about, and how."""


class Mirrors:
    """Asks one mirror after the other, round after round, until one has the right answer."""

    def __init__(
        self,
        addresses: Sequence[str],
        policy: HostPolicy,
        answer_s: float = ANSWER_S,
        pause: Callable[[float], None] = time.sleep,
        first: int = 0,
    ) -> None:
        turned = [addresses[(first + i) % len(addresses)] for i in range(len(addresses))]
        self._records = [_Record(Mirror(address, policy, answer_s)) for address in turned]
        self._pause = pause
        self._lock = threading.Lock()

    def get_range(self, name: str, start: int, size: int, file_bytes: int, check: Check) -> bytes:
        """A part of a file, whoever has it."""
        what = f"{name} at byte {start}"
        return self._get(
            name, what, lambda mirror: mirror.get_range(name, start, size, file_bytes), check
        )

    def get_file(self, name: str, max_bytes: int, check: Check) -> bytes:
        """A whole file, whoever has it."""
        return self._get(name, name, lambda mirror: mirror.get_file(name, max_bytes), check)

    def close(self) -> None:
        for record in self._records:
            record.mirror.close()

    def _get(self, name: str, what: str, ask: Ask, check: Check) -> bytes:
        reasons: dict[str, str] = {}
        give_up_s = time.monotonic() + _PATIENCE_S
        for pause_s in _PAUSES_S:
            if pause_s:
                self._pause(pause_s)
            for record in self._candidates(name):
                data, failure = self._try(record, ask, check)
                if failure is None:
                    return data
                reasons[record.mirror.address] = failure.reason
                self._note_failure(record, name, what, failure)
            if not self._candidates(name) or time.monotonic() > give_up_s:
                break
        raise self._nobody(name, what, reasons)

    def _try(self, record: _Record, ask: Ask, check: Check) -> tuple[bytes, MirrorFailed | None]:
        began_s = time.monotonic()
        try:
            data = ask(record.mirror)
        except MirrorFailed as failure:
            return b"", failure
        problem = check(data)
        if problem:
            return b"", MirrorFailed(problem, is_lasting=True)
        took_s = time.monotonic() - began_s
        with self._lock:
            before_s = record.seconds or took_s
            record.seconds = before_s + _NEWEST_WEIGHT * (took_s - before_s)
            record.failures = 0
        return data, None

    def _candidates(self, name: str) -> list[_Record]:
        """Those that did not lie about this file, the most promising first."""
        with self._lock:
            honest = (one for one in self._records if name not in one.refused)
            lately_s = time.monotonic() - _GRUDGE_S
            return sorted(
                honest,
                key=lambda one: (one.failures if one.failed_at_s > lately_s else 0, one.seconds),
            )

    def _note_failure(self, record: _Record, name: str, what: str, failure: MirrorFailed) -> None:
        with self._lock:
            record.failures += 1
            record.failed_at_s = time.monotonic()
            if failure.is_lasting:
                record.refused[name] = failure.reason
        # who lies is told of; whoever is away or lacks a part is not missed while others are there
        tell = _log.warning if failure.is_lasting else _log.debug
        tell("mirror failed", mirror=record.mirror.address, file=what, reason=failure.reason)

    def _nobody(self, name: str, what: str, reasons: dict[str, str]) -> PsycheError:
        all_refused = all(name in one.refused for one in self._records)
        for one in self._records:
            reasons.setdefault(one.mirror.address, one.refused.get(name, ""))
        named = list(reasons.items())[:_NAMED_MIRRORS]
        listed = "; ".join(f"{address}: {reason}" for address, reason in named)
        if len(reasons) > len(named):
            listed += f"; and {len(reasons) - len(named)} more"
        cause = f"no mirror gives {what} ({listed})"
        if all_refused:
            return DataError(cause, "ask whoever made the run for the right files and mirrors")
        return Unavailable(cause, "check the network, and whether the mirrors are there")


class _Answer:
    """What came back. `is_finished`: nothing of it is left in the connection."""

    def __init__(self, response: http.client.HTTPResponse, body: bytes) -> None:
        self.status = response.status
        self.body = body
        self.is_finished = response.isclosed() and not response.will_close
        self._headers = response.headers

    def header(self, name: str) -> str:
        return self._headers.get(name) or ""


class _Connection:
    """One connection, on which every byte must come before a deadline."""

    def __init__(self, url: str, policy: HostPolicy) -> None:
        self.origin = _origin(url)
        self._policy = policy
        self.was_used = False
        self._socket: _TimedSocket | None = None
        scheme, host, port = self.origin
        self._connection: http.client.HTTPConnection
        if scheme == "https":
            self._connection = http.client.HTTPSConnection(host, port, context=_trusted())
        else:
            self._connection = http.client.HTTPConnection(host, port)
        self._connection.auto_open = False  # only the policy opens sockets

    def ask(self, url: str, headers: dict[str, str], max_bytes: int, deadline_s: float) -> _Answer:
        connection = self._connection
        if self._socket is None:
            timeout_s = max(0.001, min(CONNECT_S, deadline_s - time.monotonic()))
            scheme, host, _ = self.origin
            connection.sock = self._policy.connect(url, timeout_s)
            if scheme == "https":
                connection.sock = _trusted().wrap_socket(connection.sock, server_hostname=host)
            self._socket = _TimedSocket(connection.sock)
            connection.sock = self._socket
        else:
            self.was_used = True
        self._socket.deadline_s = deadline_s
        parts = urlsplit(url)
        path = parts.path + (f"?{parts.query}" if parts.query else "")
        connection.request("GET", path or "/", headers={"Accept-Encoding": "identity", **headers})
        response = connection.getresponse()
        try:
            if response.headers.get("Content-Encoding", "identity") != "identity":
                raise MirrorFailed("it sends the file compressed", is_lasting=True)
            if response.status not in (http.client.OK, http.client.PARTIAL_CONTENT):
                return _Answer(response, b"")
            return _Answer(response, _read(response, max_bytes))
        finally:
            response.close()

    def close(self) -> None:
        self._connection.close()


class _TimedSocket:
    """As much of a socket as http.client uses, with one deadline for all that is read.

    Like a real one it stays open while something reads from it: http.client closes the socket of an
    answer that ends with the connection before it reads that answer.
    """

    def __init__(self, sock: Any) -> None:
        self._sock = sock
        self._users = 1
        self.deadline_s = 0.0

    def makefile(self, _mode: str) -> io.BufferedReader:
        self._users += 1
        return io.BufferedReader(_TimedReader(self))

    def sendall(self, data: bytes) -> None:
        self._sock.settimeout(self._left_s())
        self._sock.sendall(data)

    def receive_into(self, buffer: Any) -> int:
        self._sock.settimeout(self._left_s())
        return int(self._sock.recv_into(buffer))

    def close(self) -> None:
        self._users -= 1
        if self._users == 0:
            self._sock.close()

    def _left_s(self) -> float:
        left_s = self.deadline_s - time.monotonic()
        if left_s <= 0:
            raise TimeoutError
        return left_s


class _TimedReader(io.RawIOBase):
    def __init__(self, sock: _TimedSocket) -> None:
        self._sock = sock

    def readable(self) -> bool:
        return True

    def readinto(self, buffer: Any) -> int:
        return self._sock.receive_into(buffer)

    def close(self) -> None:
        if not self.closed:
            self._sock.close()
        super().close()


def _read(response: http.client.HTTPResponse, max_bytes: int) -> bytes:
    """The body; more than was asked for is refused before it is read."""
    promised = response.length
    if promised is not None and promised > max_bytes:
        cause = f"it promises {promised} bytes, at most {max_bytes} were asked for"
        raise MirrorFailed(cause, is_lasting=True)
    try:
        body = response.read(max_bytes + 1 if promised is None else promised)
    except http.client.IncompleteRead as error:
        body = error.partial
    if len(body) > max_bytes:
        cause = f"it sends more than the {max_bytes} bytes that were asked for"
        raise MirrorFailed(cause, is_lasting=True)
    if promised is not None and len(body) < promised:
        cause = f"it broke off after {len(body)} of {promised} bytes"
        raise MirrorFailed(cause, is_lasting=False)
    return body


def _redirected(url: str, answer: _Answer) -> str:
    """Where a redirection leads; MirrorFailed for anything else that is no answer."""
    target = answer.header("Location")
    if not 300 <= answer.status < 400 or not target:
        is_lasting = 400 <= answer.status < 500 and answer.status not in _TRY_AGAIN_LATER
        raise MirrorFailed(f"status {answer.status}", is_lasting=is_lasting)
    target = urljoin(url, target)
    schemes = ("https",) if urlsplit(url).scheme == "https" else ("http", "https")
    if urlsplit(target).scheme not in schemes:
        shown = "".join(c if c.isprintable() else "?" for c in target[:80])
        raise MirrorFailed(f"it redirects to {shown}", is_lasting=True)
    return target


def _require_range(header: str, start: int, size: int, file_bytes: int) -> None:
    match = _CONTENT_RANGE.fullmatch(header)
    if not match:
        raise MirrorFailed("it does not say which part of the file it sends", is_lasting=True)
    first, last, total = match.groups()
    if total != "*" and int(total) != file_bytes:
        cause = f"its file has {total} bytes, the manifest says {file_bytes}"
        raise MirrorFailed(cause, is_lasting=True)
    if (int(first), int(last)) != (start, start + size - 1):
        cause = f"it sends bytes {first} to {last}, asked for {start} to {start + size - 1}"
        raise MirrorFailed(cause, is_lasting=True)


@cache
def _trusted() -> ssl.SSLContext:
    return ssl.create_default_context()


def _origin(url: str) -> tuple[str, str, int | None]:
    parts = urlsplit(url)
    return parts.scheme, parts.hostname or "", parts.port
