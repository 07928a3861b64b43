"""The dialing order, the addresses that a hub or a code states, and a founder without a hub."""

import logging
import re
from types import SimpleNamespace
from typing import cast

import ifaddr
import pytest

from psyche_p2p.common.errors import RemoteError
from psyche_p2p.common.ids import PeerId
from psyche_p2p.net.libp2p import interfaces
from psyche_p2p.net.libp2p.multiaddr import Multiaddr, parse_multiaddr
from psyche_p2p.net.libp2p.ports import EVERY_ADDRESS, choose_addresses, expand_wildcards
from psyche_p2p.net.network import Location
from psyche_p2p.net.streams.host import PeerStream, rank_addresses
from psyche_p2p.net.streams.hub import require_observable
from psyche_p2p.net.streams.paths import MAX_ADDRESSES
from psyche_p2p.node.options import Listen
from psyche_p2p.node.services import Advertiser
from tests.support.coordinator.world import identity

PEER: PeerId = identity(1).peer_id
PUBLIC_HUB = cast(
    "PeerStream", SimpleNamespace(peer=PEER, remote=parse_multiaddr("/ip4/11.0.0.1/tcp/1"))
)


def test_lan_is_dialed_over_tcp_and_the_internet_over_quic_first() -> None:
    texts = ["/ip4/11.0.0.2/tcp/7", "/ip4/192.168.1.2/tcp/7", "/ip6/2a00::2/tcp/7"]
    groups = rank_addresses([parse_multiaddr(text) for text in texts])
    assert [[str(address) for address in group] for group, _ in groups] == [
        ["/ip4/192.168.1.2/tcp/7"],
        ["/ip4/11.0.0.2/udp/7/quic-v1", "/ip6/2a00::2/udp/7/quic-v1"],
        ["/ip4/11.0.0.2/tcp/7", "/ip6/2a00::2/tcp/7"],
    ]


def test_public_hub_may_state_a_public_address() -> None:
    address = parse_multiaddr("/ip4/11.0.0.2/udp/7/quic-v1")
    assert require_observable(address.to_bytes(), PUBLIC_HUB) == address


@pytest.mark.parametrize(
    "text",
    [
        "/ip4/192.168.1.1/tcp/80",
        "/ip4/127.0.0.1/udp/53/quic-v1",
        "/ip4/224.0.0.251/udp/5353/quic-v1",
        "/dns4/router.lan/tcp/80",
        f"/ip4/11.0.0.2/tcp/7/p2p/{PEER}/p2p-circuit",
    ],
)
def test_public_hub_cannot_aim_a_peer_at_its_lan(text: str) -> None:
    with pytest.raises(RemoteError, match="cannot observe"):
        require_observable(parse_multiaddr(text).to_bytes(), PUBLIC_HUB)


def test_malformed_address_of_a_hub_is_refused() -> None:
    with pytest.raises(RemoteError, match="malformed"):
        require_observable(b"\xff", PUBLIC_HUB)


@pytest.mark.parametrize(
    ("is_hub", "in_vpn", "bootstrap", "host", "is_advised"),
    [
        (False, (), (), "0.0.0.0", True),
        (True, (), (), "0.0.0.0", False),
        (False, (parse_multiaddr("/ip4/10.8.0.1/tcp/4711"),), (), "0.0.0.0", False),
        (False, (), (PUBLIC_HUB.remote,), "0.0.0.0", False),
        (False, (), (), "127.0.0.1", False),
    ],
)
def test_founder_without_a_hub_is_told_of_a_vpn_before_a_port(
    is_hub: bool,
    in_vpn: tuple[Multiaddr, ...],
    bootstrap: tuple[Multiaddr, ...],
    host: str,
    is_advised: bool,
    caplog: pytest.LogCaptureFixture,
) -> None:
    network = SimpleNamespace(locate=lambda: Location(PEER, in_vpn, 4711, is_hub, in_vpn=in_vpn))
    options = SimpleNamespace(bootstrap=bootstrap, listen=Listen(host, 0))
    advertiser = SimpleNamespace(_network=network, _options=options)
    caplog.set_level(logging.INFO)
    Advertiser.advise_if_unreachable(cast("Advertiser", advertiser))
    advice = re.search("only this LAN.*Tailscale.*forward port 4711", caplog.text)
    assert bool(advice) == is_advised
    assert all(len(line) < 200 and "docs/" not in line for line in caplog.messages)
    assert "WARN" not in caplog.text, "a run within one LAN is healthy"


def pretend_interfaces(monkeypatch: pytest.MonkeyPatch, *lines: str) -> None:
    """Give this machine the interfaces "NAME ADDRESS/BITS ...", from the oldest on."""
    adapters = []
    for name, *addresses in map(str.split, lines):
        ips = []
        for address in addresses:
            host, bits = address.split("/")
            ips.append(ifaddr.IP((host, 0, 0) if ":" in host else host, int(bits), name))
        adapters.append(ifaddr.Adapter(name, name, ips))
    monkeypatch.setattr(ifaddr, "get_adapters", lambda: adapters)
    monkeypatch.setattr(interfaces, "_is_tunnel", lambda name: name in ("friends", "work", "ppp0"))


@pytest.mark.parametrize(
    ("vpns", "expected"),
    [
        (["friends 10.8.0.1/24"], {"10.8.0.1"}),
        (["work 10.1.0.9/16", "friends 10.8.0.1/24"], {"10.1.0.9", "10.8.0.1"}),
        (["ztks5abcde 172.25.3.4/16"], {"172.25.3.4"}),
        (["eth1 100.101.1.2/32 fd7a:115c:a1e0::1/128"], {"100.101.1.2"}),
    ],
)
def test_lan_and_vpn_survive_bridges_and_ipv6(
    monkeypatch: pytest.MonkeyPatch, vpns: list[str], expected: set[str]
) -> None:
    pretend_interfaces(
        monkeypatch,
        "lo 127.0.0.1/8 ::1/128",
        "docker0 172.17.0.1/16",
        *(f"br-{number:012x} 172.{number}.0.1/16" for number in range(18, 22)),
        "wlan0 192.168.1.2/24 2a00::1/64 2a00::2/64 fd00::1/64 fe80::1/64",
        *(f"unknown{number} 10.200.{number}.1/24" for number in range(8)),
        *vpns,
    )
    own = expand_wildcards(EVERY_ADDRESS)
    in_record = choose_addresses(own, MAX_ADDRESSES)  # of which other peers make codes
    for addresses in (own, in_record):
        hosts = {address.host for address in choose_addresses(addresses)}
        assert hosts >= {"2a00::1", "192.168.1.2", *expected}


@pytest.mark.parametrize("uplink", ["eth0 100.70.1.2/10", "ppp0 100.70.1.2/32"])
def test_cgnat_is_no_vpn(monkeypatch: pytest.MonkeyPatch, uplink: str) -> None:
    pretend_interfaces(monkeypatch, uplink)
    assert list(interfaces.find_own_ips().values()) == [interfaces.InterfaceKind.LAN]
