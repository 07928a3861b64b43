"""Downloads through HTTPS_PROXY, on a machine whose own DNS knows almost no name."""

import os
import socket
import ssl
import subprocess
import sys
import traceback
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from psyche_p2p.common.errors import ConfigError, ExitCode
from psyche_p2p.common.ids import BatchInterval
from psyche_p2p.config import load_run_config
from psyche_p2p.config.load import with_changes
from psyche_p2p.data.hosts import HUB, HostPolicy
from psyche_p2p.data.http import Mirror, MirrorFailed
from psyche_p2p.data.load import Downloads, load_samples, pin_hub_files
from tests.support.data.connect_proxy import ConnectProxy
from tests.support.data.fineweb_hub import FineWebHub, name_file, write_tokens
from tests.support.data.web_server import WebServer, write_certificate

LOGIN = "SECRET-user:SECRET%2Fpassword"
PUBLIC = "93.184.216.34"
CDN = "cas-bridge.xethub.hf.co"
ROWS = b'{"text": "a note that is long enough for a sample"}\n' * 100
KNOWN_NAMES = {"data.example": PUBLIC, "router.example": "192.168.1.1", "127.0.0.1": "127.0.0.1"}


@pytest.fixture
def tls(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> ssl.SSLContext:
    names = ("huggingface.co", CDN, "data.example", "far.example")
    certificate = write_certificate(tmp_path / "server.pem", *names)
    monkeypatch.setenv("SSL_CERT_FILE", str(certificate))
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(certificate)
    return context


@pytest.fixture
def server(tmp_path: Path, tls: ssl.SSLContext) -> Iterator[WebServer]:
    (tmp_path / "notes.jsonl").write_bytes(ROWS)
    with closing(WebServer(tmp_path, tls=tls)) as served:
        yield served


@pytest.fixture(autouse=True)
def proxy(monkeypatch: pytest.MonkeyPatch) -> Iterator[ConnectProxy]:
    resolve = socket.getaddrinfo

    def resolve_known(host: str, port: int, *_: Any, **__: Any) -> Any:
        address = KNOWN_NAMES.get(host, host)
        return resolve(address, port, type=socket.SOCK_STREAM, flags=socket.AI_NUMERICHOST)

    monkeypatch.setattr(socket, "getaddrinfo", resolve_known)
    for name in ("https_proxy", "no_proxy", "NO_PROXY", "HF_ENDPOINT"):
        monkeypatch.delenv(name, raising=False)
    with closing(ConnectProxy(LOGIN.replace("%2F", "/"))) as started:
        monkeypatch.setenv("HTTPS_PROXY", f"http://{LOGIN}@{started.host}")
        yield started


def get(url: str, *allowed: str) -> bytes:
    """Download from a mirror that a run file names beside the Hub."""
    with closing(Mirror(url, HostPolicy.for_urls([url, HUB], allowed))) as mirror:
        return mirror.get_file("notes.jsonl", len(ROWS))


def test_fineweb_is_pinned_and_downloaded(
    tmp_path: Path, proxy: ConnectProxy, tls: ssl.SSLContext
) -> None:
    with closing(FineWebHub(tmp_path / "hub", tls=tls)) as hub:
        hub.cdn_address = f"https://{CDN}/"
        proxy.routes = {"huggingface.co:443": hub.site.host, f"{CDN}:443": hub.cdn.host}
        for number in range(2):
            write_tokens(hub.folder / name_file(number), np.arange(9))
        config = with_changes(load_run_config(Path("fineweb-124m")), {"data.sequence_length": 8})
        samples = load_samples(pin_hub_files(config, Downloads()))
        assert samples.train_samples(BatchInterval(0, 1)).tolist() == [list(range(9))]
    assert set(proxy.asked) == set(proxy.routes)


def test_proxy_is_asked_for_the_checked_address_of_a_runs_mirror(
    proxy: ConnectProxy, server: WebServer
) -> None:
    proxy.routes = {f"{PUBLIC}:443": server.host}
    assert get("https://data.example") == ROWS


def test_proxy_resolves_a_mirror_once_the_operator_follows_the_advice(
    proxy: ConnectProxy, server: WebServer
) -> None:
    proxy.routes = {"far.example:443": server.host}
    with pytest.raises(MirrorFailed, match=r"only the proxy .* --allow-host far\.example$"):
        get("https://far.example")
    assert proxy.asked == []
    assert get("https://far.example", "far.example") == ROWS


@pytest.mark.parametrize(
    "host",
    [
        *("127.0.0.1", "169.254.169.254", "[fd00::1]", "0x7f.1", "router.example", "intranet"),
        *("huggingface.co@10.0.0.1", "hf.co.intranet", "nothf.co", "huggingface.co:22"),
        *("10.0.0.1\\.hf.co", "10.0.0.1%00.hf.co", "10.0.0.1 .hf.co"),
    ],
)
def test_run_file_reaches_no_private_host(proxy: ConnectProxy, host: str) -> None:
    with pytest.raises(MirrorFailed, match="--allow-host"):
        get(f"https://{host}")
    assert proxy.asked == []


def test_hub_cannot_redirect_to_a_private_host(proxy: ConnectProxy, server: WebServer) -> None:
    proxy.routes = {"huggingface.co:443": server.host}
    server.behaviour = lambda request: request.answer(b"", 302, Location="https://intranet/")
    with pytest.raises(MirrorFailed, match="not in the run file"):
        get(HUB)
    assert proxy.asked == ["huggingface.co:443"]


def test_proxy_cannot_pose_as_the_server(proxy: ConnectProxy, server: WebServer) -> None:
    proxy.routes = {"other.hf.co:443": server.host}
    with pytest.raises(MirrorFailed, match="certificate"):
        get("https://other.hf.co")


def test_no_proxy_and_plain_http_connect_directly(
    tmp_path: Path, proxy: ConnectProxy, server: WebServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    with closing(WebServer(tmp_path)) as plain:  # like the peer's own mirror
        assert get(plain.address, plain.host) == ROWS
    monkeypatch.setenv("NO_PROXY", "intranet, 127.0.0.1")
    assert get(server.address, server.host) == ROWS
    assert proxy.asked == []


@pytest.mark.parametrize(
    ("setting", "cause"),
    [
        ("http://SECRET:wrong-SECRET@{host}", "HTTPS_PROXY answers with status 407"),
        ("http://{login}@{host}", "HTTPS_PROXY answers with status 502"),
        ("http://{login}@127.0.0.1:1", "HTTPS_PROXY fails: .*refused"),
        ("http://SECRET:SECRET/SECRET@{host}", "does not have the form"),
        ("http://SECRET:123#SECRET@{host}", "does not have the form"),
        ("http://SECRET:[SECRET]@{host}", "does not have the form|407"),
        ("{login}@{host}", "does not have the form"),
        ("socks5://{login}@{host}", "does not have the form"),
    ],
)
def test_failure_names_the_proxy_and_not_its_password(
    proxy: ConnectProxy, monkeypatch: pytest.MonkeyPatch, setting: str, cause: str
) -> None:
    monkeypatch.setenv("HTTPS_PROXY", setting.format(login=LOGIN, host=proxy.host))
    with pytest.raises((MirrorFailed, ConfigError), match=cause) as caught:
        get(HUB)
    assert "secret" not in "".join(traceback.format_exception(caught.value)).lower()


@pytest.mark.slow
@pytest.mark.parametrize(
    ("login", "exit_code"), [(LOGIN, 0), ("SECRET:SECRET", ExitCode.DATA)], ids=["right", "wrong"]
)
def test_data_prepare_reads_a_url_and_keeps_no_password(
    tmp_path: Path, proxy: ConnectProxy, server: WebServer, login: str, exit_code: int
) -> None:
    """It needs a process of its own, since aiohttp reads SSL_CERT_FILE when it is imported."""
    proxy.routes = {"far.example:443": server.host}
    out = tmp_path / "out"
    words = f"data prepare https://far.example/notes.jsonl --bytes --out {out}"
    result = subprocess.run(
        [sys.executable, "-m", "psyche_p2p.cli", *words.split()],
        env=os.environ | {"HTTPS_PROXY": f"http://{login}@{proxy.host}"},
        capture_output=True,
        check=False,
    )
    assert result.returncode == exit_code, result.stderr
    assert exit_code == 0 or b"407" in result.stderr
    written = b"".join(path.read_bytes() for path in out.glob("*"))
    assert b"SECRET" not in result.stdout + result.stderr + written
