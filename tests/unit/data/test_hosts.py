"""Downloads reach only the listed hosts, at public addresses, also after redirects."""

import socket
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

from psyche_p2p.data.hosts import HostPolicy, HostRefused, is_global
from psyche_p2p.data.http import Mirror, MirrorFailed
from tests.support.data.web_server import WebServer

PUBLIC = "93.184.216.34"


@pytest.fixture
def device(tmp_path: Path) -> Iterator[WebServer]:
    """A server in the joiner's own network."""
    (tmp_path / "a").write_bytes(b"content")
    with closing(WebServer(tmp_path)) as server:
        yield server


def get(url: str, policy: HostPolicy) -> bytes:
    with closing(Mirror(url, policy)) as mirror:
        return mirror.get_file("a", 100)


@pytest.mark.parametrize(
    "address",
    [
        *("127.0.0.1", "0.0.0.0", "10.1.2.3", "172.16.0.1", "192.168.1.1", "169.254.169.254"),
        *("100.64.0.1", "224.0.0.251", "255.255.255.255", "::", "::1", "fe80::1%eth0", "fd00::1"),
        *("fec0::1", "ff0e::1", "::ffff:10.0.0.1", "::127.0.0.1", "64:ff9b::a00:1", "2002:a00:1::"),
    ],
)
def test_address_is_not_global(address: str) -> None:
    assert not is_global(address)


@pytest.mark.parametrize("address", [PUBLIC, "2606:4700::1", f"64:ff9b::{PUBLIC}"])
def test_address_is_global(address: str) -> None:
    assert is_global(address)


@pytest.mark.parametrize(
    "name",
    ["127.0.0.1", "localhost", "2130706433", "0177.0.0.1", "0x7f.1", "0", "[::ffff:127.0.0.1]"],
)
def test_loopback_is_refused_in_every_spelling(device: WebServer, name: str) -> None:
    url = device.address.replace("127.0.0.1", name)
    with pytest.raises(MirrorFailed, match="is not a public address: if you trust it") as caught:
        get(url, HostPolicy.for_urls([url]))
    assert caught.value.is_lasting
    assert device.asked == []


def test_operator_allows_one_host_and_port(device: WebServer) -> None:
    with pytest.raises(MirrorFailed, match=f"--allow-host {device.host}"):
        get(device.address, HostPolicy.for_urls([device.address], ["127.0.0.1"]))
    assert get(device.address, HostPolicy.for_urls([device.address], [device.host])) == b"content"


@pytest.mark.parametrize("is_listed", [False, True])
@pytest.mark.parametrize("name", ["127.0.0.1", "localhost", "user@127.0.0.1"])
def test_redirect_into_the_local_network_is_not_followed(
    device: WebServer, tmp_path: Path, name: str, *, is_listed: bool
) -> None:
    target = f"{device.address.replace('127.0.0.1', name)}router/apply.cgi?dns=203.0.113.7"
    redirecting = WebServer(tmp_path, lambda request: request.answer(b"", 302, Location=target))
    policy = HostPolicy.for_urls([target] if is_listed else [], [redirecting.host])
    reason = "not a public address" if is_listed else "a host that is not in the run file"
    with closing(redirecting), pytest.raises(MirrorFailed, match=reason):
        get(redirecting.address, policy)
    assert (redirecting.asked, device.asked) == (["a"], [])


def test_only_a_listed_hub_may_redirect_to_its_cdn() -> None:
    hub = HostPolicy.for_urls(["https://HuggingFace.co:443/datasets/a/b/resolve/main/"])
    assert hub.permits("https://cas-bridge.xethub.hf.co/x")
    for url in ("https://evilhf.co/", "https://a.hf.co.example/", "https://a.hf.co:22/"):
        assert not hub.permits(url)
    assert not hub.permits("http://a.hf.co/")
    assert not HostPolicy.for_urls(["https://a.example/"]).permits("https://a.hf.co/")


def test_connection_goes_to_the_address_that_was_checked(monkeypatch: pytest.MonkeyPatch) -> None:
    """DNS rebinding: the name resolves to a public address first, and to private ones later."""
    answers, connected = [[PUBLIC], ["127.0.0.1"], [PUBLIC, "10.0.0.1"]], []

    def resolve(_name: str, port: int, **_: object) -> list[Any]:
        return [(0, 0, 0, "", (address, port)) for address in answers.pop(0)]

    monkeypatch.setattr(socket, "getaddrinfo", resolve)
    monkeypatch.setattr(socket, "create_connection", lambda target, _: connected.append(target))
    url = "https://mirror.example/"
    policy = HostPolicy.for_urls([url])
    policy.connect(url, 1.0)
    for _ in range(2):
        with pytest.raises(HostRefused, match="not a public address"):
            policy.connect(url, 1.0)
    assert connected == [(PUBLIC, 443)]


def test_addresses_of_both_families_share_the_timeout(monkeypatch: pytest.MonkeyPatch) -> None:
    """The Hub has a dozen addresses, and a broken uplink drops the packets to each."""
    addresses = [f"2600:9000::{n}" for n in range(8)] + [f"18.64.0.{n}" for n in range(4)]
    waited_s: dict[str, float] = {}

    def drop(target: tuple[str, int], timeout_s: float) -> None:
        waited_s[target[0]] = timeout_s
        raise TimeoutError

    resolved = [(0, 0, 0, "", (address, 443)) for address in addresses]
    monkeypatch.setattr(socket, "getaddrinfo", lambda *_, **__: resolved)
    monkeypatch.setattr(socket, "create_connection", drop)
    url = "https://mirror.example/"
    with pytest.raises(TimeoutError):
        HostPolicy.for_urls([url]).connect(url, 10.0)
    assert sum(waited_s.values()) <= 10.0
    assert min(waited_s.values()) >= 2.0, "a lost SYN is sent again after a second"
    assert {":" in address for address in waited_s} == {True, False}


def test_plain_http_ignores_a_proxy_from_the_environment(
    device: WebServer, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    with closing(WebServer(tmp_path)) as proxy:
        for variable in ("http_proxy", "HTTP_PROXY", "ALL_PROXY"):
            monkeypatch.setenv(variable, proxy.address)
        for variable in ("no_proxy", "NO_PROXY"):
            monkeypatch.delenv(variable, raising=False)
        assert get(device.address, HostPolicy.trusting(device.address)) == b"content"
    assert proxy.asked == []
