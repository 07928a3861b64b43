"""Checks of listen addresses, made before the daemon starts."""

from __future__ import annotations

import errno
import socket
from collections.abc import Sequence
from ipaddress import ip_address

from psyche_p2p.errors import ConfigError, ResourceError
from psyche_p2p.net.libp2p.multiaddr import Multiaddr, parse_multiaddr

EVERY_ADDRESS = (parse_multiaddr("/ip4/0.0.0.0/tcp/0"), parse_multiaddr("/ip6/::/tcp/0"))
_FAMILIES = {"ip4": socket.AF_INET, "ip6": socket.AF_INET6}
_KINDS = {"tcp": socket.SOCK_STREAM, "udp": socket.SOCK_DGRAM}
_NOT_HERE = (errno.EADDRNOTAVAIL, errno.EAFNOSUPPORT, errno.EINVAL)
_LISTEN_EVERYWHERE = " or ".join(str(address) for address in EVERY_ADDRESS)


def reserve_ports(addresses: Sequence[Multiaddr]) -> tuple[Multiaddr, ...]:
    """Replace each port 0 with a free port, so that a restarted daemon keeps its ports.

    The daemon itself would not notice a port in use: it shares TCP ports with other daemons of the
    same user (SO_REUSEPORT) and starts if any one address works. Addresses that this machine lacks
    are dropped as long as one remains, so the default suits IPv4-only, IPv6-only and dual stack.
    """
    reserved: list[Multiaddr] = []
    missing: list[Multiaddr] = []
    for address in addresses:
        port = _free_port(address)
        (missing if port is None else reserved).append(address.with_port(port or 0))
    if not reserved:
        named = ", ".join(str(address) for address in missing) or "nothing"
        raise ConfigError(
            f"this machine has none of the addresses to listen on ({named})",
            f"listen on {_LISTEN_EVERYWHERE}",
        )
    return tuple(reserved)


def can_listen(address: Multiaddr) -> bool:
    """Return whether this machine has the address and its port is free."""
    try:
        return _free_port(address) is not None
    except ResourceError:
        return False


def has_moved(was: str, now: str) -> bool:
    """Return whether this machine's address changed from `was` to a non-loopback `now`.

    It has not moved while it still has the old address too, for example next to a VPN's.
    """
    if was == now:
        return False
    old, new = ip_address(was), ip_address(now)
    old_address = parse_multiaddr(f"/ip{old.version}/{old}/tcp/0")
    return not new.is_loopback and (old.is_loopback or not can_listen(old_address))


def _free_port(address: Multiaddr) -> int | None:
    """Return the port that binding yields; None if this machine lacks the address."""
    (family, host), (transport, _) = address.parts[:2]
    if family not in _FAMILIES:
        raise ConfigError(f"{address} is a name, not an address to listen on", _LISTEN_EVERYWHERE)
    try:
        with socket.socket(_FAMILIES[family], _KINDS[transport]) as probe:
            if transport == "tcp":  # connections of a former owner may linger
                probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            if family == "ip6":  # as the daemon does, so that both families can have one port
                probe.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, 1)
            probe.bind((host, address.port))
            port: int = probe.getsockname()[1]
            return port
    except OSError as error:
        if error.errno in _NOT_HERE:
            return None
        raise _cannot_listen(address, error) from error


def _cannot_listen(address: Multiaddr, error: OSError) -> ResourceError:
    port = address.port
    if error.errno == errno.EADDRINUSE:
        return ResourceError(
            f"port {port} of {address.host} is taken",
            "stop the program that holds it, or listen on another port",
        )
    if error.errno in (errno.EACCES, errno.EPERM):
        return ResourceError(f"no permission to listen on port {port}", "choose a port above 1023")
    return ResourceError(f"cannot listen on {address}: {error.strerror}", _LISTEN_EVERYWHERE)
