"""Listen addresses are checked before the daemon starts, and errors name the cause."""

import asyncio
import socket
from typing import Any

import pytest

from psyche_p2p.common.errors import ConfigError, ResourceError
from psyche_p2p.net.libp2p.multiaddr import parse_multiaddr
from psyche_p2p.net.libp2p.ports import EVERY_ADDRESS, expand_wildcards, reserve_ports
from tests.support.net.real import daemon_of

ANY = parse_multiaddr("/ip4/127.0.0.1/tcp/0")
FOREIGN = parse_multiaddr("/ip4/203.0.113.7/tcp/0")


def test_port_zero_is_resolved_once() -> None:
    (address,) = reserve_ports([ANY])
    assert address.port > 0
    assert reserve_ports([address]) == (address,)


async def test_port_of_a_starting_daemon_is_not_drawn_again(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Linux draws from about 7,000 ports, so a free one would come up about seven times."""
    drawn, spawn = set[int](), asyncio.create_subprocess_exec

    def draw_then_spawn(*command: str, **options: Any) -> Any:
        drawn.update(reserve_ports([ANY])[0].port for _ in range(50_000))
        return spawn(*command, **options)

    monkeypatch.setattr(asyncio, "create_subprocess_exec", draw_then_spawn)
    async with daemon_of("alice") as daemon:
        assert drawn
        assert daemon.listen[0].port not in drawn


@pytest.mark.parametrize("reuse", [0, 1])
def test_port_in_use_is_an_error_even_with_reuseport(reuse: int) -> None:
    with socket.socket() as owner:
        owner.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEPORT, reuse)
        owner.bind(("127.0.0.1", 0))
        owner.listen()
        port = owner.getsockname()[1]
        with pytest.raises(ResourceError) as caught:
            reserve_ports([ANY.with_port(port)])
    assert str(caught.value) == (
        f"port {port} of 127.0.0.1 is already in use; "
        "stop the program that holds it, or listen on another port"
    )


def test_port_in_use_for_udp_is_an_error() -> None:
    with socket.socket(type=socket.SOCK_DGRAM) as owner:
        owner.bind(("127.0.0.1", 0))
        with pytest.raises(ResourceError, match="is already in use"):
            reserve_ports([ANY.with_port(owner.getsockname()[1])])


def test_all_addresses_share_one_port_and_loopback_comes_last() -> None:
    own = expand_wildcards(reserve_ports(EVERY_ADDRESS))
    assert len({address.port for address in own}) == 1
    assert own[-1].host in ("127.0.0.1", "::1")
    assert not any(address.ip is None or address.ip.is_unspecified for address in own)


def test_foreign_address_is_dropped_or_refused() -> None:
    assert len(reserve_ports([FOREIGN, ANY])) == 1
    with pytest.raises(ConfigError, match="has none of the addresses to listen on"):
        reserve_ports([FOREIGN])


def test_dns_name_is_refused_as_listen_address() -> None:
    with pytest.raises(ConfigError, match="is a name"):
        reserve_ports([parse_multiaddr("/dns4/localhost/tcp/0")])
