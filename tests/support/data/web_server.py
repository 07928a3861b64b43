"""A web server on a real socket that serves a directory, with injectable faults."""

import ipaddress
import re
import ssl
import threading
from collections.abc import Callable
from contextlib import suppress
from datetime import UTC, datetime, timedelta
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.x509.oid import NameOID

_RANGE = re.compile(r"bytes=(\d+)-(\d+)")


def write_certificate(path: Path, *names: str) -> Path:
    """Write a self-signed certificate for 127.0.0.1 and these names, with its key."""
    key = ec.generate_private_key(ec.SECP256R1())
    name = x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, "mirror")])
    loopback = x509.IPAddress(ipaddress.ip_address("127.0.0.1"))
    now = datetime.now(UTC)
    certificate = (
        x509.CertificateBuilder(name, name, key.public_key(), x509.random_serial_number())
        .not_valid_before(now - timedelta(days=1))
        .not_valid_after(now + timedelta(days=1))
        .add_extension(x509.BasicConstraints(ca=True, path_length=0), critical=True)
        .add_extension(
            x509.SubjectAlternativeName([loopback, *map(x509.DNSName, names)]),
            critical=False,
        )
        .sign(key, hashes.SHA256())
    )
    path.write_bytes(
        key.private_bytes(
            serialization.Encoding.PEM,
            serialization.PrivateFormat.PKCS8,
            serialization.NoEncryption(),
        )
        + certificate.public_bytes(serialization.Encoding.PEM)
    )
    return path


class Request:
    """One HTTP request, with methods for correct and faulty responses."""

    def __init__(
        self, handler: BaseHTTPRequestHandler, folder: Path, over: threading.Event
    ) -> None:
        self.name = handler.path.lstrip("/")
        self.headers = handler.headers
        self.connection = handler.connection
        self.over = over
        self._handler = handler
        path = folder / self.name
        self.data = path.read_bytes() if path.is_file() else b""
        match = _RANGE.fullmatch(handler.headers.get("Range", ""))
        self.span = (int(match[1]), int(match[2]) + 1) if match else None

    @property
    def part(self) -> bytes:
        return self.data[slice(*self.span)] if self.span else self.data

    def answer(
        self, body: bytes, status: int = 0, *, length: int | None = -1, **headers: str
    ) -> None:
        """Send a response; headers that are not given get their correct values."""
        handler = self._handler
        handler.send_response(status or (206 if self.span else 200))
        if self.span and not status:
            first, stop = self.span
            known = f"bytes {first}-{stop - 1}/{len(self.data)}"
            headers.setdefault("Content_Range", known)
        if length is not None:
            handler.send_header("Content-Length", str(len(body) if length < 0 else length))
        else:
            handler.close_connection = True
        for name, value in headers.items():
            handler.send_header(name.replace("_", "-"), value)
        handler.end_headers()
        if handler.command != "HEAD":
            handler.wfile.write(body)
        if length is not None and 0 <= length != len(body):
            handler.close_connection = True

    def answer_honestly(self) -> None:
        if self.data:
            self.answer(self.part)
        else:
            self.answer(b"", 404)

    def send_slowly(self, body: bytes) -> None:
        """Send one byte of the body, then stall until the server is closed."""
        self._handler.send_response(206)
        first, stop = self.span or (0, len(self.data))
        self._handler.send_header("Content-Range", f"bytes {first}-{stop - 1}/{len(self.data)}")
        self._handler.send_header("Content-Length", str(len(body)))
        self._handler.end_headers()
        self._handler.wfile.write(body[:1])
        self._handler.wfile.flush()
        self.over.wait()
        self._handler.close_connection = True

    def hang_up(self) -> None:
        self._handler.close_connection = True


Behaviour = Callable[[Request], None]


class WebServer:
    """Serves a directory until it is closed, and records every requested path."""

    def __init__(
        self,
        folder: Path,
        behaviour: Behaviour = Request.answer_honestly,
        tls: ssl.SSLContext | None = None,
        ip: str = "127.0.0.1",
    ) -> None:
        self._ip = ip
        self.asked: list[str] = []
        self.behaviour = behaviour
        self._over = threading.Event()
        served = self

        class Handler(BaseHTTPRequestHandler):
            protocol_version = "HTTP/1.1"
            timeout = 60

            def handle(self) -> None:
                with suppress(ConnectionError):  # the client may disconnect at any time
                    super().handle()

            def do_GET(self) -> None:
                request = Request(self, folder, served._over)
                served.asked.append(request.name)
                served.behaviour(request)

            do_HEAD = do_GET  # noqa: N815

            def log_message(self, *_: object) -> None:
                pass

        self._server = ThreadingHTTPServer((ip, 0), Handler)
        self._server.daemon_threads = True
        self._scheme = "http" if tls is None else "https"
        if tls is not None:
            self._server.socket = tls.wrap_socket(self._server.socket, server_side=True)
        self._thread = threading.Thread(target=self._server.serve_forever, args=(0.01,))
        self._thread.start()

    @property
    def address(self) -> str:
        return f"{self._scheme}://{self.host}/"

    @property
    def host(self) -> str:
        """The value of --allow-host for this server."""
        return f"{self._ip}:{self._server.server_port}"

    def close(self) -> None:
        self._over.set()
        self._server.shutdown()
        self._thread.join()
        self._server.server_close()
