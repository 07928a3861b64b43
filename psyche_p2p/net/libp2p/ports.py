"""A peer's one port number, for TCP and QUIC: choosing it, listing its addresses, and probing."""

import asyncio
import errno
import socket
from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from contextlib import ExitStack, closing, contextmanager, suppress

from psyche_p2p.common.errors import ConfigError, ResourceError
from psyche_p2p.net.libp2p.interfaces import find_own_ips
from psyche_p2p.net.libp2p.multiaddr import Multiaddr, parse_multiaddr

EVERY_ADDRESS = (parse_multiaddr("/ip4/0.0.0.0/tcp/0"), parse_multiaddr("/ip6/::/tcp/0"))
_FAMILIES = {"ip4": socket.AF_INET, "ip6": socket.AF_INET6}
_KINDS = {"tcp": socket.SOCK_STREAM, "udp": socket.SOCK_DGRAM}
_NOT_HERE = (errno.EADDRNOTAVAIL, errno.EAFNOSUPPORT, errno.EINVAL)
"""The errors of `bind` that mean that this machine lacks the address, or its address family."""
_PORT_DRAWS = 20
"""The retries with which to find a port number that is free for all transports and addresses."""
_MAX_ADDRESSES = 4
"""The most addresses that a code lists for one peer: public IPv4 and IPv6, LAN and VPN."""
_PRIVATE_IPV4_A_TURN = 3
"""Enough for a LAN and two VPNs, such as an employer's and Tailscale."""
# multistream-select 1.0: both sides begin with this (length-prefixed) line
_MULTISTREAM_HEADER = b"\x13/multistream/1.0.0\n"
_LISTEN_EVERYWHERE = " or ".join(str(address) for address in EVERY_ADDRESS)


def reserve_ports(addresses: Sequence[Multiaddr]) -> tuple[Multiaddr, ...]:
    """Replace each port 0 with a number that is free for TCP and QUIC, to be kept across restarts.

    The daemon itself would not notice a port in use: it shares TCP ports with other daemons of the
    same user (SO_REUSEPORT) and starts if any one address works. Addresses that this machine lacks
    are dropped as long as one remains, so the default suits IPv4-only, IPv6-only and dual stack.
    """
    for _ in range(_PORT_DRAWS):
        with suppress(ResourceError):  # the number drawn for TCP may be taken for UDP or IPv6
            return _reserve(addresses)
    return _reserve(addresses)  # the last draw's error reaches the caller


def _reserve(addresses: Sequence[Multiaddr]) -> tuple[Multiaddr, ...]:
    reserved: list[Multiaddr] = []
    missing: list[Multiaddr] = []
    # The kernel draws a port for the first address with port 0, and later such addresses share it.
    drawn = 0
    for address in addresses:
        port = _probe_port(address.with_port(address.port or drawn))
        if port is None:
            missing.append(address.with_port(0))
            continue
        _probe_port(address.as_quic.with_port(port))  # raises if the UDP port is taken
        reserved.append(address.with_port(port))
        if address.port == 0:
            drawn = port
    if not reserved:
        named = ", ".join(str(address) for address in missing) or "nothing"
        raise ConfigError(
            f"this machine has none of the addresses to listen on ({named})",
            f"listen on {_LISTEN_EVERYWHERE}",
        )
    return tuple(reserved)


@contextmanager
def hold_ports(addresses: Sequence[Multiaddr]) -> Iterator[None]:
    """Keep the kernel from handing out reserved ports while their daemon starts.

    Otherwise two daemons can draw one port, and each gets some of the other's connections. The
    sockets are bound but do not listen, so the daemon can bind beside them.
    """
    with ExitStack() as stack:
        for address in addresses:
            family, host = address.parts[0]
            with suppress(OSError):  # the daemon may still be able to listen
                holder = stack.enter_context(socket.socket(_FAMILIES[family]))
                holder.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
                holder.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEPORT, 1)
                holder.bind((host, address.port))
        yield


def can_listen(addresses: Sequence[Multiaddr]) -> bool:
    """Return whether this machine has one of the addresses, and their ports are free."""
    try:
        return bool(_reserve(addresses))
    except ResourceError, ConfigError:
        return False


def expand_wildcards(listen: Sequence[Multiaddr]) -> tuple[Multiaddr, ...]:
    """Replace 0.0.0.0 and :: with this machine's current addresses, the most useful first."""
    has_wildcard = any(address.ip and address.ip.is_unspecified for address in listen)
    own = find_own_ips() if has_wildcard else {}
    expanded = []
    for address in listen:
        if address.ip is None or not address.ip.is_unspecified:
            expanded.append(address)
            continue
        for ip in own:
            if ip.version == address.ip.version:
                host = (f"ip{ip.version}", str(ip))
                expanded.append(Multiaddr((host, *address.parts[1:])))
    return tuple(sorted(expanded, key=lambda address: bool(address.ip and address.ip.is_loopback)))


def choose_addresses(
    addresses: Iterable[Multiaddr], limit: int = _MAX_ADDRESSES
) -> list[Multiaddr]:
    """Select addresses of each kind in turn: public before private, and loopback only if alone.

    A machine's many IPv6 addresses must not crowd out its IPv4 ones. Private IPv4 addresses get
    several places in each turn, because each leads to another network. Within a kind the given
    order decides, in which a peer has put its LAN and its VPNs before any bridge.
    """
    counts = Counter[tuple[bool, bool]]()
    ranks: dict[Multiaddr, tuple[int, bool, bool]] = {}
    loopback = []
    for address in dict.fromkeys(addresses):
        if address.ip is not None and address.ip.is_loopback:
            loopback.append(address)
            continue
        is_private = not address.is_public
        is_ipv6 = address.parts[0][0] == "ip6"
        places = _PRIVATE_IPV4_A_TURN if is_private and not is_ipv6 else 1
        turn = counts[is_private, is_ipv6] // places
        counts[is_private, is_ipv6] += 1
        ranks[address] = (turn, is_private, is_ipv6)
    chosen = sorted(ranks, key=lambda address: ranks[address]) or loopback
    return sorted(chosen[:limit], key=lambda address: not address.is_public)


async def is_libp2p_at(address: Multiaddr, timeout_s: float) -> bool:
    """Return whether a libp2p host answers the multistream handshake at a TCP address.

    Its identity is not checked: libp2p dials neither itself nor a peer that is already connected.
    """

    async def exchange_header() -> bool:
        reader, writer = await asyncio.open_connection(address.host, address.port)
        with closing(writer):
            writer.write(_MULTISTREAM_HEADER)
            return await reader.readexactly(len(_MULTISTREAM_HEADER)) == _MULTISTREAM_HEADER

    try:
        return not address.is_quic and await asyncio.wait_for(exchange_header(), timeout_s)
    except TimeoutError, OSError, EOFError:
        return False


def _probe_port(address: Multiaddr) -> int | None:
    """Bind to an address and release it again; return the port, or None if the address is absent.

    For port 0 the kernel draws a free port. Raises ResourceError if the port is taken or forbidden.
    """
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
            f"port {port} of {address.host} is already in use",
            "stop the program that holds it, or listen on another port",
        )
    if error.errno in (errno.EACCES, errno.EPERM):
        return ResourceError(f"no permission to listen on port {port}", "choose a port above 1023")
    return ResourceError(f"cannot listen on {address}: {error.strerror}", _LISTEN_EVERYWHERE)
