"""The dialing order, the addresses that a hub may state, and a founder without one."""

from __future__ import annotations

from types import SimpleNamespace
from typing import cast

import pytest

from psyche_p2p.common.errors import RemoteError
from psyche_p2p.common.ids import PeerId
from psyche_p2p.net.libp2p.multiaddr import Multiaddr, parse_multiaddr
from psyche_p2p.net.streams.host import PeerStream, rank_addresses
from psyche_p2p.net.streams.hub import require_observable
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
    ("is_hub", "bootstrap", "host", "is_warned"),
    [
        (False, (), "0.0.0.0", True),
        (True, (), "0.0.0.0", False),
        (False, (PUBLIC_HUB.remote,), "0.0.0.0", False),
        (False, (), "127.0.0.1", False),
    ],
)
def test_founder_without_a_hub_is_told_which_port_to_forward(
    is_hub: bool,
    bootstrap: tuple[Multiaddr, ...],
    host: str,
    is_warned: bool,
    caplog: pytest.LogCaptureFixture,
) -> None:
    network = SimpleNamespace(locate=lambda: SimpleNamespace(is_hub=is_hub, port=4711))
    options = SimpleNamespace(bootstrap=bootstrap, listen=Listen(host, 0))
    advertiser = SimpleNamespace(_network=network, _options=options)
    Advertiser.warn_if_unreachable(cast("Advertiser", advertiser))
    assert ("Forward port 4711 (TCP and UDP)" in caplog.text) == is_warned
