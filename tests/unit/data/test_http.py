"""One mirror: its headers and connections, trusted certificates, and the deadline over TLS."""

import os
import resource
import socket
import ssl
from collections.abc import Iterator
from contextlib import ExitStack, closing
from pathlib import Path

import pytest

from psyche_p2p import __version__
from psyche_p2p.data import http as web
from psyche_p2p.data.hosts import HostPolicy
from psyche_p2p.data.http import Mirror, MirrorFailed
from tests.support.data.web_server import Request, WebServer, write_certificate

DATA = bytes(range(256)) * 8


def open_mirror(address: str, timeout_s: float = web.RESPONSE_TIMEOUT_S) -> Mirror:
    return Mirror(address, HostPolicy.trusting(address), timeout_s)


@pytest.fixture
def certificate(tmp_path: Path) -> Path:
    return write_certificate(tmp_path / "mirror.pem")


@pytest.fixture
def server(tmp_path: Path, certificate: Path) -> Iterator[WebServer]:
    (tmp_path / "a.bin").write_bytes(DATA)
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(certificate)
    server = WebServer(tmp_path, tls=context)
    yield server
    server.close()


@pytest.fixture
def plain_server(tmp_path: Path) -> Iterator[WebServer]:
    (tmp_path / "a.bin").write_bytes(DATA)
    with closing(WebServer(tmp_path)) as server:
        yield server


def record_requests(server: WebServer) -> list[Request]:
    """Return a list to which the server adds each request, before it answers honestly."""
    requests: list[Request] = []

    def record(request: Request) -> None:
        requests.append(request)
        request.answer_honestly()

    server.behaviour = record
    return requests


def test_request_names_the_client_and_the_host(plain_server: WebServer) -> None:
    requests = record_requests(plain_server)
    with closing(open_mirror(plain_server.address)) as mirror:
        mirror.get_file("a.bin", len(DATA))
    (request,) = requests
    assert request.headers["User-Agent"] == f"psyche-p2p/{__version__}"
    assert request.headers.get_all("Host") == [plain_server.host]


def test_connection_is_reused_until_the_server_closes_it(plain_server: WebServer) -> None:
    requests = record_requests(plain_server)
    with closing(open_mirror(plain_server.address)) as mirror:
        mirror.get_file("a.bin", len(DATA))
        mirror.get_file("a.bin", len(DATA))
        requests[-1].connection.shutdown(socket.SHUT_RDWR)
        assert mirror.get_file("a.bin", len(DATA)) == DATA
    first, second, third = (request.connection for request in requests)
    assert first is second
    assert third is not second


def test_connection_is_reused_in_a_process_with_many_open_files(plain_server: WebServer) -> None:
    limits = resource.getrlimit(resource.RLIMIT_NOFILE)
    with ExitStack() as stack:
        resource.setrlimit(resource.RLIMIT_NOFILE, (max(limits[0], 2048), limits[1]))
        stack.callback(resource.setrlimit, resource.RLIMIT_NOFILE, limits)
        for _ in range(1024):  # all the descriptors that `select.select` can watch
            stack.callback(os.close, os.open(os.devnull, os.O_RDONLY))
        mirror = stack.enter_context(closing(open_mirror(plain_server.address)))
        assert mirror.get_file("a.bin", len(DATA)) == DATA
        assert mirror.get_file("a.bin", len(DATA)) == DATA


def test_redirect_keeps_the_whole_target(plain_server: WebServer) -> None:
    plain_server.behaviour = lambda request: request.answer(b"", 302, Location="/b;v=1?key=2")
    with closing(open_mirror(plain_server.address)) as mirror, pytest.raises(MirrorFailed):
        mirror.get_file("a.bin", len(DATA))
    assert plain_server.asked[1] == "b;v=1?key=2"


@pytest.mark.parametrize("target", ["/caf\xe9", "/a b", "http://127.0.0.1:99999/", "http://[/"])
def test_malformed_redirect_fails_only_the_mirror(plain_server: WebServer, target: str) -> None:
    plain_server.behaviour = lambda request: request.answer(b"", 302, Location=target)
    with closing(open_mirror(plain_server.address)) as mirror, pytest.raises(MirrorFailed):
        mirror.get_file("a.bin", len(DATA))
    assert plain_server.asked == ["a.bin"]


def test_self_signed_certificate_is_refused(server: WebServer) -> None:
    mirror = open_mirror(server.address)
    with pytest.raises(MirrorFailed, match="certificate verify failed"):
        mirror.get_range("a.bin", 0, 10, len(DATA))
    assert server.asked == []
    mirror.close()


@pytest.mark.parametrize("host", ["127.0.0.1", "localhost"])
def test_trusted_certificate_is_for_one_host(
    server: WebServer, certificate: Path, monkeypatch: pytest.MonkeyPatch, host: str
) -> None:
    monkeypatch.setenv("SSL_CERT_FILE", str(certificate))
    mirror = open_mirror(server.address.replace("127.0.0.1", host))
    if host == "localhost":
        with pytest.raises(MirrorFailed, match=r"certificate verify failed|refused"):
            mirror.get_range("a.bin", 0, 10, len(DATA))
    else:
        for start in (0, 100, 1000):
            assert mirror.get_range("a.bin", start, 10, len(DATA)) == DATA[start : start + 10]
        assert mirror.get_file("a.bin", 1 << 20) == DATA
    mirror.close()


def test_redirect_from_https_to_http_is_refused(
    server: WebServer, certificate: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("SSL_CERT_FILE", str(certificate))

    def downgrade(request: Request) -> None:
        request.answer(b"", 301, Location="http://127.0.0.1:9/a.bin")

    server.behaviour = downgrade
    mirror = open_mirror(server.address)
    with pytest.raises(MirrorFailed, match=r"it redirects to http://127\.0") as caught:
        mirror.get_range("a.bin", 0, 10, len(DATA))
    assert caught.value.is_lasting
    mirror.close()


def test_slow_server_meets_the_deadline_over_tls_too(
    server: WebServer, certificate: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("SSL_CERT_FILE", str(certificate))
    server.behaviour = lambda request: request.send_slowly(request.part)
    mirror = open_mirror(server.address, timeout_s=0.5)
    with pytest.raises(
        MirrorFailed, match=r"no complete response within 0\.5 s|timed out"
    ) as caught:
        mirror.get_range("a.bin", 0, 10, len(DATA))
    assert not caught.value.is_lasting
    mirror.close()
