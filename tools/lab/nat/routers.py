"""Sites behind nftables routers, on the emulated WAN.

A site's WAN namespace is its outermost router. Each further router, and the home itself, is a
nameless namespace at the end of a veth pair, held open by a process that dies with this one. No
namespace has a link or route to the machine's own network. Addresses look public because libp2p
and the peer ignore the documentation ranges.
"""

import shutil
import subprocess
import tempfile
from collections.abc import Sequence
from contextlib import ExitStack
from dataclasses import dataclass
from enum import Enum
from pathlib import Path
from typing import Self

from lab.wan import network
from lab.wan.cable import hold_namespace
from lab.wan.links import PathProfile
from lab.wan.switch import DEVICE_NAME
from psyche_p2p.common.errors import ResourceError
from psyche_p2p.net.libp2p.launch import with_parent_death_signal

_PROGRAMS = ("ip", "nft", "conntrack", "miniupnpd")
_PREFIX, _LAN_PREFIX, _IPV6_PREFIX = "44.77", "192.168", "2a0e:4477:"
POD_PORT = 4001
POD_PUBLIC_PORT = 40123
HOME_LINK = PathProfile(delay_ms=20, up_mbit=20, down_mbit=100)


class Nat(Enum):
    """The kind of a site's connection."""

    PUBLIC = "public"
    PRESERVING = "port-preserving"
    LEAKY = "leaky"
    """Port-preserving without a firewall, so an early packet from outside takes the port."""
    SYMMETRIC = "symmetric"
    CGNAT = "cgnat"
    """Two port-preserving routers in a row."""
    SYMMETRIC_CGNAT = "symmetric-cgnat"
    NO_UDP = "udp-blocked"
    UPNP = "upnp"
    NAT_PMP = "nat-pmp"
    POD = "pod"
    """A rented container: no UDP, and TCP's `POD_PUBLIC_PORT` leads to its `POD_PORT`."""
    DUAL_STACK = "dual-stack"
    """Symmetric for IPv4, with a global IPv6 address on a link that all such sites share."""


@dataclass(frozen=True, slots=True)
class _Router:
    randomizes_ports: bool = False
    has_firewall: bool = True
    forwards_udp: bool = True

    def format_rules(self) -> str:
        """Return the nftables ruleset, with the empty chains that miniupnpd fills."""
        outside = f'"{DEVICE_NAME}"'
        lines = (
            "add table inet home",
            "add chain inet home miniupnpd",
            "add chain inet home prerouting_miniupnpd",
            "add chain inet home postrouting_miniupnpd",
            "add chain inet home inbound { type nat hook prerouting priority dstnat; }",
            "add chain inet home outbound { type nat hook postrouting priority srcnat; }",
            "add chain inet home own { type filter hook input priority filter; }",
            "add chain inet home through { type filter hook forward priority filter; }",
            "add rule inet home inbound jump prerouting_miniupnpd",
            "add rule inet home outbound jump postrouting_miniupnpd",
            f"add rule inet home outbound oifname {outside} masquerade"
            + (" fully-random" if self.randomizes_ports else ""),
            f"add rule inet home own iifname {outside} ct state new drop"
            if self.has_firewall
            else "",
            "" if self.forwards_udp else "add rule inet home through ip protocol udp drop",
            f"add rule inet home through iifname {outside} ct state new ct status ! dnat drop",
        )
        return "\n".join(lines)


_ROUTERS = {
    Nat.PUBLIC: (),
    Nat.PRESERVING: (_Router(),),
    Nat.LEAKY: (_Router(has_firewall=False),),
    Nat.SYMMETRIC: (_Router(randomizes_ports=True),),
    Nat.CGNAT: (_Router(), _Router()),
    Nat.SYMMETRIC_CGNAT: (_Router(randomizes_ports=True), _Router()),
    Nat.NO_UDP: (_Router(forwards_udp=False),),
    Nat.POD: (_Router(forwards_udp=False),),
    Nat.UPNP: (_Router(),),
    Nat.NAT_PMP: (_Router(),),
    Nat.DUAL_STACK: (_Router(randomizes_ports=True),),
}


def why_unavailable() -> str:
    """Return why NAT routers cannot be built here, or an empty string."""
    missing = [program for program in _PROGRAMS if shutil.which(program) is None]
    lacks = f"NAT routers need {', '.join(missing)}" if missing else ""
    return network.why_unavailable() or lacks


class Internet:
    """Sites of the given kinds, inside `with`. Without `links`, each has a `HOME_LINK`."""

    def __init__(
        self, kinds: Sequence[Nat], links: Sequence[PathProfile] | None = None, seed: int = 0
    ) -> None:
        self._kinds = kinds
        self._wan = network.Wan(links or [HOME_LINK] * len(kinds), seed=seed, prefix=_PREFIX)
        self._stack = ExitStack()
        self._homes: list[list[str]] = []
        """For each site, the command prefix that enters its innermost namespace."""
        self.addresses = list(self._wan.addresses)
        """Each site's public address."""

    def __enter__(self) -> Self:
        if reason := why_unavailable():
            remedy = "as root: apt-get install iproute2 nftables conntrack miniupnpd-nftables"
            raise ResourceError(f"cannot emulate NAT: {reason}", remedy)
        with ExitStack() as undo:
            undo.push(self._stack)
            self._stack.enter_context(self._wan)
            self._homes = [self._build(site, kind) for site, kind in enumerate(self._kinds)]
            if Nat.DUAL_STACK in self._kinds:
                self._add_ipv6()
            undo.pop_all()
        return self

    def __exit__(self, *_: object) -> None:
        self._stack.close()

    def get_host(self, site: int) -> str:
        """Return the address of the site's machine, which is private behind a router."""
        return f"{_LAN_PREFIX}.{site}.2" if _ROUTERS[self._kinds[site]] else self.addresses[site]

    def command(self, site: int, arguments: Sequence[str]) -> list[str]:
        """Return the command that runs `arguments` on the site's machine."""
        return [*self._homes[site], *arguments]

    def run(self, site: int, *commands: str) -> str:
        """Run shell commands on the site's machine, and return their output."""
        return _run(self._homes[site], *commands)

    def forget_mappings(self, site: int) -> None:
        """Empty the outermost router's connection table, as its restart would."""
        _run(self._wan.command(site, ()), "conntrack --flush")

    def renumber(self, site: int) -> None:
        """Give a site another public address, as its provider may."""
        old = self.addresses[site]
        *_, third, fourth = old.split(".")
        new = self.addresses[site] = f"{_PREFIX}.{int(third) + 1}.{fourth}"
        _run(
            self._wan.command(site, ()),
            f"ip address del {old}/16 dev {DEVICE_NAME}",
            f"ip address add {new}/16 dev {DEVICE_NAME}",
            f"ip route replace default dev {DEVICE_NAME}",
        )
        self.forget_mappings(site)

    def _build(self, site: int, kind: Nat) -> list[str]:
        outer, routers = self._wan.command(site, ()), _ROUTERS[kind]
        _run(outer, f"ip route add default dev {DEVICE_NAME}")
        for depth, router in enumerate(routers, 1):
            subnet = f"{_LAN_PREFIX}.{site}" if depth == len(routers) else f"100.64.{site}"
            pid = hold_namespace(self._stack)
            inner = ["nsenter", f"--net=/proc/{pid}/ns/net", "--"]
            _run(
                outer,
                "echo 1 > /proc/sys/net/ipv4/ip_forward",
                f"ip link add lan type veth peer name {DEVICE_NAME} netns {pid}",
                f"ip address add {subnet}.1/24 dev lan",
                "ip link set lan up",
                f"nft '{router.format_rules()}'",
            )
            _run(
                inner,
                "ip link set lo up",
                f"ip address add {subnet}.2/24 dev {DEVICE_NAME}",
                f"ip link set {DEVICE_NAME} up",
                f"ip route add default via {subnet}.1",
            )
            if kind in (Nat.UPNP, Nat.NAT_PMP):
                self._start_miniupnpd(outer, kind)
            if kind is Nat.POD:
                rule = f"tcp dport {POD_PUBLIC_PORT} dnat ip to {subnet}.2:{POD_PORT}"
                _run(outer, f"nft add rule inet home inbound iifname {DEVICE_NAME} {rule}")
            outer = inner
        return outer

    def _add_ipv6(self) -> None:
        """Join the dual-stack sites by a bridge in a namespace of its own."""
        pid = hold_namespace(self._stack)
        switch = ["nsenter", f"--net=/proc/{pid}/ns/net", "--"]
        _run(switch, "ip link add switch up type bridge")
        for site, kind in enumerate(self._kinds):
            if kind is Nat.DUAL_STACK:
                _run(
                    self._homes[site],
                    f"ip link add six up type veth peer name site{site} netns {pid}",
                    f"ip address add {_IPV6_PREFIX}:{site + 1}/64 dev six nodad",
                )
                _run(switch, f"ip link set site{site} up master switch")

    def _start_miniupnpd(self, router: Sequence[str], kind: Nat) -> None:
        folder = Path(self._stack.enter_context(tempfile.TemporaryDirectory(prefix="upnp-")))
        settings = {
            "ext_ifname": DEVICE_NAME,
            "listening_ip": "lan",
            "enable_upnp": "yes" if kind is Nat.UPNP else "no",
            "enable_natpmp": "yes" if kind is Nat.NAT_PMP else "no",
            "secure_mode": "yes",
            "upnp_table_name": "home",
            "upnp_nat_table_name": "home",
        }
        (folder / "conf").write_text("".join(f"{key}={value}\n" for key, value in settings.items()))
        options = ["-d", "-f", str(folder / "conf"), "-P", str(folder / "pid")]
        entered = [shutil.which(router[0]) or router[0], *router[1:], "miniupnpd", *options]
        quiet = subprocess.DEVNULL
        daemon = subprocess.Popen(with_parent_death_signal(entered), stdout=quiet, stderr=quiet)
        self._stack.enter_context(daemon)
        self._stack.callback(daemon.kill)


def _run(enter: Sequence[str], *commands: str) -> str:
    script = "\n".join(commands)
    done = subprocess.run(
        [*enter, "sh", "-ec", script], capture_output=True, text=True, check=False
    )
    if done.returncode:
        raise ResourceError(f"cannot set up a router: {done.stderr.strip()[:300]}")
    return done.stdout
