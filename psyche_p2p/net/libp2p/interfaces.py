"""This machine's IP addresses, ranked by the kind of their network interface.

An address alone does not tell a LAN from a VPN or from Docker's bridge: all use private ranges.
The kind is a guess, so it only ranks addresses, and removes none.
"""

import re
from enum import IntEnum
from functools import lru_cache
from ipaddress import IPv4Address, IPv6Address, ip_address, ip_network

import ifaddr
import psutil

_BRIDGE_NAME = re.compile(
    r"docker|br-[0-9a-f]{12}|podman|cni|veth|virbr|lx[cd]br|incusbr|vboxnet|vmnet|bridge1\d\d"
)
"""The bridges of containers and virtual machines. Others, such as `br0`, often lead to the LAN."""
_ETHERNET_VPN_NAME = re.compile(r"zt|feth|ham\d")
"""ZeroTier, also on macOS, and Hamachi. They emulate Ethernet, so no flag marks them as tunnels."""
_TAILSCALE_RANGE = ip_network("100.64.0.0/10")


class InterfaceKind(IntEnum):
    """Where an interface leads, from the most useful to other machines to the least."""

    LAN = 0
    VPN = 1
    SECONDARY = 2
    """A further address that is no VPN's: a second network card, or a bridge of unknown name."""
    BRIDGE = 3
    LOOPBACK = 4


def find_own_ips() -> dict[IPv4Address | IPv6Address, InterfaceKind]:
    """Return this machine's addresses in the order of their kinds, without link-local ones."""
    kinds: dict[IPv4Address | IPv6Address, InterfaceKind] = {}
    versions_with_lan = set()
    for adapter in ifaddr.get_adapters():
        for entry in adapter.ips:
            # ifaddr gives an IPv6 address as a tuple, with its flow info and scope id.
            ip = ip_address(entry.ip if isinstance(entry.ip, str) else entry.ip[0])
            if ip.is_link_local:
                continue
            kind = _classify(adapter.name, ip, entry.network_prefix)
            # The system lists interfaces by age, so the network card precedes the virtual ones.
            if kind is InterfaceKind.SECONDARY and ip.version not in versions_with_lan:
                versions_with_lan.add(ip.version)
                kind = InterfaceKind.LAN
            kinds[ip] = kind
    return dict(sorted(kinds.items(), key=lambda item: item[1]))


def _classify(interface: str, ip: IPv4Address | IPv6Address, prefix_bits: int) -> InterfaceKind:
    if ip.is_loopback:
        return InterfaceKind.LOOPBACK
    if _BRIDGE_NAME.match(interface):
        return InterfaceKind.BRIDGE
    if interface.startswith(("ppp", "ww")):  # a modem: point-to-point, but to the provider
        return InterfaceKind.SECONDARY
    # WSL2 mirrors Windows' Tailscale as an Ethernet card. CGNAT has the same range, but a subnet.
    is_tailscale = ip in _TAILSCALE_RANGE and prefix_bits == ip.max_prefixlen
    if is_tailscale or _ETHERNET_VPN_NAME.match(interface) or _is_tunnel(interface):
        return InterfaceKind.VPN
    return InterfaceKind.SECONDARY


@lru_cache(maxsize=256)  # psutil queries every interface's driver, and addresses are polled
def _is_tunnel(interface: str) -> bool:
    """Return True for an interface of WireGuard or TUN, whose name the user may have chosen."""
    try:
        return "pointopoint" in psutil.net_if_stats()[interface].flags.split(",")
    except OSError, KeyError:  # a sandbox forbids the query, or the interface has just gone
        return False
