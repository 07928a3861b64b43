"""DNS and web servers in memory, below the peer's own HTTP client and address policy."""

import io
import re
import socket
import ssl
import sys
from typing import Any
from urllib.parse import unquote

from tests.support.node.hostile.founder import HostileRun

PRIVATE_HOST, PRIVATE_ADDRESS = "nas.internal", "192.168.1.2"
_PUBLIC_ADDRESS = "93.184.216.34"
_NAMES = {"localhost": "127.0.0.1", "rebind.example": "10.0.0.1", PRIVATE_HOST: PRIVATE_ADDRESS}
_resolve_numeric = socket.getaddrinfo


class _Address(tuple[str, int]):  # noqa: SLOT001 - a tuple with slots can have no attribute
    """An address that remembers the name it was resolved from, for the monitor."""

    host: str


class Internet:
    """Resolves every name, and serves the current run's files at every address."""

    def __init__(self) -> None:
        self.run = HostileRun(b"", {}, "", {})
        self._names: dict[tuple[str, int], str] = {}

    def getaddrinfo(self, host: str, port: int, **_: Any) -> list[tuple[Any, ...]]:
        try:  # raises the real audit event, and sends no query
            return self._remember(host, _resolve_numeric(host, port, flags=socket.AI_NUMERICHOST))
        except socket.gaierror:
            return self._remember(host, [((_NAMES.get(host, _PUBLIC_ADDRESS), port),)])

    def _remember(self, host: str, found: list[Any]) -> list[tuple[Any, ...]]:
        self._names[found[0][-1][:2]] = host
        return found[:1]

    def create_connection(self, address: tuple[str, int], _timeout_s: float) -> _Socket:
        marked = _Address(address)
        marked.host = self._names.get(address, address[0])
        sys.audit("socket.connect", None, marked)
        return _Socket(self.run)


class PlainTls(ssl.SSLContext):
    """Leaves a connection as it is."""

    def wrap_socket(self, sock: Any, *_: Any, **__: Any) -> Any:
        return sock


class _Socket:
    def __init__(self, run: HostileRun) -> None:
        self._run = run
        self._response = io.BytesIO()

    def sendall(self, request: bytes) -> None:
        if not request:  # the empty body of a request
            return
        text = request.decode()
        name = unquote(text.split()[1]).rpartition("/")[2]
        body, status, header = self._run.web.get(name, b""), 200, "Server: founder"
        if self._run.redirect and re.search(r"Host: (mirror\.example|huggingface\.co)\r", text):
            body, status, header = b"", 302, f"Location: {self._run.redirect}{name}"
        elif not body:
            status = 404
        elif span := re.search(r"Range: bytes=(\d+)-(\d+)", text):
            header = f"Content-Range: bytes {span[1]}-{span[2]}/{len(body)}"
            body, status = body[int(span[1]) : int(span[2]) + 1], 206
        # The pool would poll a connection that stays open, and this one has no descriptor.
        header += "\r\nConnection: close"
        head = f"HTTP/1.1 {status} -\r\n{header}\r\nContent-Length: {len(body)}\r\n\r\n"
        self._response = io.BytesIO(head.encode(errors="replace") + body)

    def recv(self, max_bytes: int) -> bytes:
        return self._response.read(max_bytes)

    def settimeout(self, _timeout_s: float) -> None:
        pass

    def close(self) -> None:
        pass
