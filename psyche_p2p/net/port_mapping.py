"""Forwarding this peer's port on a home router by UPnP or NAT-PMP, so that others can dial it.

A peer that others can dial is a *hub*. The *inner* port is this machine's, and the *outer* port is
the router's. The outer port has the inner port's number or one of the next few, so that the address
in an invite code usually survives a restart.

What the router says is only a hint: `OwnAddress` withdraws a mapping that no peer can dial.
"""

import asyncio
import socket
import struct
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass
from ipaddress import IPv4Address
from pathlib import Path
from typing import ClassVar, Self
from urllib.parse import urlsplit

from async_upnp_client.aiohttp import AiohttpRequester
from async_upnp_client.client import UpnpService
from async_upnp_client.client_factory import UpnpFactory
from async_upnp_client.exceptions import UpnpActionError, UpnpError
from async_upnp_client.search import async_search
from async_upnp_client.utils import CaseInsensitiveDict, get_local_ip

from psyche_p2p.common.errors import Unavailable
from psyche_p2p.common.log import get_logger
from psyche_p2p.net.libp2p.multiaddr import parse_multiaddr
from psyche_p2p.net.streams.own_address import OwnAddress
from psyche_p2p.net.tasks import cancel_all, report_bug

_GATEWAY = "urn:schemas-upnp-org:device:InternetGatewayDevice:1"  # later versions answer too
_SEARCH_S = 2
_ATTEMPT_S = 15.0
_REMOVE_S = 2.0
_RENEW_S = 60.0
_RETRY_S = 300.0
_LEASE_S = 3600
_PORTS_TRIED = 4
"""The number of consecutive outer ports that are requested before giving up."""
_ANY_HOST = ""
"""The remote host of a mapping that is open to all.

The library's IGD profile can only say 0.0.0.0, which routers take literally.
"""
_ACTIONS = {"GetExternalIPAddress", "AddPortMapping", "DeletePortMapping"}
_ROUTES = Path("/proc/net/route")
_UNSET = (
    "00000000"  # 0.0.0.0 in that file, whose addresses are hexadecimal in the host's byte order
)
_PMP_PORT = 5351
_PMP_TIMEOUTS_S = (0.25, 0.5)
_PMP_VERSION = 0
_PMP_ADDRESS_OPCODE = 0
_PMP_OPCODES = {"UDP": 1, "TCP": 2}
_PMP_REPLY = 128  # added to the request's opcode
_PMP_RESERVED = bytes(2)
_PMP_MAPPING = struct.Struct("!HHI")  # inner port, outer port, lease in seconds
_FAILURES = (UpnpError, Unavailable, OSError, ValueError, asyncio.TimeoutError)
_log = get_logger(__name__)


@dataclass(frozen=True, slots=True)
class UpnpGateway:
    """A router's UPnP service for port forwarding."""

    name: ClassVar[str] = "UPnP"
    service: UpnpService
    outside: IPv4Address

    @classmethod
    async def find(cls) -> Self:
        """Search the LAN by SSDP, and ask the router for its public address."""
        locations: list[str] = []

        async def on_response(headers: CaseInsensitiveDict) -> None:
            location = headers.get("location", "")
            sender = headers["_host"]
            if urlsplit(location).hostname == sender:  # a device may not send us to another host
                locations.append(location)

        await async_search(on_response, _SEARCH_S, _GATEWAY)
        if not locations:
            raise Unavailable("no router answers")
        factory = UpnpFactory(AiohttpRequester(), non_strict=True)
        for service in (await factory.async_create_device(locations[0])).all_services:
            if service.actions.keys() >= _ACTIONS:
                answer = await service.async_call_action("GetExternalIPAddress")
                return cls(service, IPv4Address(answer.get("NewExternalIPAddress", "")))
        raise Unavailable("the router does not forward ports")

    async def forward(self, protocol: str, inner: int, outer: int) -> bool:
        """Request a mapping, and return whether it was granted."""
        for lease_s in (_LEASE_S, 0):  # some routers take only permanent leases
            with suppress(UpnpActionError):
                await self.service.async_call_action(
                    "AddPortMapping",
                    NewRemoteHost=_ANY_HOST,
                    NewExternalPort=outer,
                    NewProtocol=protocol,
                    NewInternalClient=get_local_ip(self.service.device.device_url),
                    NewInternalPort=inner,
                    NewEnabled=True,
                    NewPortMappingDescription="psyche-p2p",
                    NewLeaseDuration=lease_s,
                )
                return True
        return False

    async def remove(self, protocol: str, _inner: int, outer: int) -> None:
        """Delete a mapping."""
        await self.service.async_call_action(
            "DeletePortMapping",
            NewRemoteHost=_ANY_HOST,
            NewExternalPort=outer,
            NewProtocol=protocol,
        )


@dataclass(frozen=True, slots=True)
class NatPmpGateway:
    """A router that speaks NAT-PMP (RFC 6886)."""

    name: ClassVar[str] = "NAT-PMP"
    inside: IPv4Address
    outside: IPv4Address

    @classmethod
    async def find(cls) -> Self:
        """Ask the default route's router for its public address."""
        inside = _read_default_router()
        return cls(inside, IPv4Address(await _ask_nat_pmp(inside, _PMP_ADDRESS_OPCODE, b"")))

    async def forward(self, protocol: str, inner: int, outer: int) -> bool:
        """Request a mapping, and return whether it was granted with that outer port."""
        request = _PMP_MAPPING.pack(inner, outer, _LEASE_S)
        reply = await _ask_nat_pmp(self.inside, _PMP_OPCODES[protocol], _PMP_RESERVED + request)
        # The first 4 bytes are the inner and the outer port. The granted lease may differ.
        is_granted = reply[:4] == request[:4]
        if not is_granted:  # the router chose another port, but TCP and QUIC need the same
            await self.remove(protocol, inner, outer)
        return is_granted

    async def remove(self, protocol: str, inner: int, _outer: int) -> None:
        """Delete a mapping."""
        request = _PMP_MAPPING.pack(inner, 0, 0)  # a lease of 0 s deletes it
        await _ask_nat_pmp(self.inside, _PMP_OPCODES[protocol], _PMP_RESERVED + request)


Gateway = UpnpGateway | NatPmpGateway


def _read_default_router() -> IPv4Address:
    """Return the next hop of the default route; raise OSError on a system other than Linux."""
    for _, destination, router, *_ in map(str.split, _ROUTES.read_text().splitlines()):
        if destination == _UNSET and router != _UNSET:
            return IPv4Address(struct.pack("=I", int(router, 16)))
    raise Unavailable("there is no default route")


async def _ask_nat_pmp(router: IPv4Address, opcode: int, body: bytes) -> bytes:
    """Send a request until it is answered, and return the reply after its header."""
    loop = asyncio.get_running_loop()
    with socket.socket(type=socket.SOCK_DGRAM) as channel:
        channel.settimeout(0)  # non-blocking
        channel.connect((str(router), _PMP_PORT))  # which also drops other senders' datagrams
        for timeout_s in _PMP_TIMEOUTS_S:
            channel.send(bytes((_PMP_VERSION, opcode)) + body)
            with suppress(asyncio.TimeoutError, ConnectionRefusedError):
                reply = await asyncio.wait_for(loop.sock_recv(channel, 16), timeout_s)
                # The header: version, opcode, a 16-bit result that is 0 for success, and an uptime.
                if reply[:4] != bytes((_PMP_VERSION, _PMP_REPLY + opcode, 0, 0)):
                    raise Unavailable("the router refuses")
                # The header has 8 bytes.
                return reply[8:]
    raise Unavailable("no router answers")


async def find_gateway() -> Gateway:
    """Return the LAN's router if it forwards ports; raise Unavailable with the reasons."""
    causes = []
    for kind in (UpnpGateway, NatPmpGateway):
        try:
            gateway = await kind.find()
        except _FAILURES as error:
            cause = error.cause if isinstance(error, Unavailable) else str(error)[:100]
            causes.append(f"{kind.name}: {cause}")
            continue
        if not gateway.outside.is_global:
            raise Unavailable(f"the router's own address {gateway.outside} is behind another NAT")
        return gateway
    raise Unavailable("; ".join(causes))


@asynccontextmanager
async def keep_port_mapped(own: OwnAddress) -> AsyncIterator[asyncio.Event]:
    """Map the peer's port while the context lasts. The event is set after the first attempt."""
    has_tried = asyncio.Event()
    task = asyncio.create_task(_maintain(own, has_tried), name="port-mapping")
    task.add_done_callback(report_bug)
    task.add_done_callback(lambda _: has_tried.set())
    try:
        yield has_tried
    finally:
        await cancel_all([task])


async def _maintain(own: OwnAddress, has_tried: asyncio.Event) -> None:
    """Renew the mapping often: a router forgets it on a restart, and its address may change."""
    if own.is_hub:
        return
    inner = own.port  # read once: with a mapping, `own.port` is the outer port
    gateway = None
    try:
        while True:
            try:
                gateway = await asyncio.wait_for(_map(own, inner), _ATTEMPT_S)
            except _FAILURES as error:
                _log.debug("no port mapping", cause=str(error))
            has_tried.set()
            await asyncio.sleep(_RETRY_S if gateway is None else _RENEW_S)
    finally:
        if gateway is not None:
            with suppress(*_FAILURES):
                await asyncio.wait_for(_unmap(gateway, inner, own.port), _REMOVE_S)


async def _map(own: OwnAddress, inner: int) -> Gateway:
    """Forward one outer port for both TCP and UDP, set `own.mapped`, and return the router."""
    gateway = await find_gateway()
    for outer in range(inner, inner + _PORTS_TRIED):  # another machine may have taken one
        has_tcp = await gateway.forward("TCP", inner, outer)
        if has_tcp and await gateway.forward("UDP", inner, outer):
            mapped = parse_multiaddr(f"/ip4/{gateway.outside}/tcp/{outer}")
            if mapped != own.mapped:
                _log.info(f"the router forwards this peer's port ({gateway.name})")
                _log.debug("the router's address", address=str(mapped))
            own.mapped = mapped
            return gateway
    raise Unavailable("the router refuses to forward a port")


async def _unmap(gateway: Gateway, inner: int, outer: int) -> None:
    for protocol in ("TCP", "UDP"):
        await gateway.remove(protocol, inner, outer)
