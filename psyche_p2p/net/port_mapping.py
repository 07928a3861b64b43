"""Forwarding this peer's port on a home router by UPnP, which makes the peer a hub.

The outer port is the inner one or soon after it, so an invite code survives a restart. What the
router says is only a hint: `OwnAddress` withdraws a mapping that no peer can dial.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from ipaddress import IPv4Address
from itertools import product
from urllib.parse import urlsplit

from async_upnp_client.aiohttp import AiohttpRequester
from async_upnp_client.client import UpnpService
from async_upnp_client.client_factory import UpnpFactory
from async_upnp_client.exceptions import UpnpActionError, UpnpError
from async_upnp_client.search import async_search
from async_upnp_client.utils import CaseInsensitiveDict, get_local_ip

from psyche_p2p.errors import Unavailable
from psyche_p2p.log import get_logger
from psyche_p2p.net.libp2p.multiaddr import parse_multiaddr
from psyche_p2p.net.streams.own_address import OwnAddress
from psyche_p2p.net.tasks import cancel_all, report_bug

_GATEWAY = "urn:schemas-upnp-org:device:InternetGatewayDevice:1"  # later versions answer too
_SEARCH_S = 2
_ATTEMPT_S, _REMOVE_S = 15.0, 2.0
_RENEW_S, _RETRY_S = 60.0, 300.0
_LEASES_S = (3600, 0)  # some routers take only permanent leases
_PORTS_TRIED = 4
_PROTOCOLS = ("TCP", "UDP")
_ANY_HOST = ""  # the library's IGD profile can only say 0.0.0.0, which routers take literally
_ACTIONS = {"GetExternalIPAddress", "AddPortMapping", "DeletePortMapping"}
_FAILURES = (UpnpError, Unavailable, OSError, ValueError, asyncio.TimeoutError)
_log = get_logger(__name__)


async def find_gateway() -> tuple[UpnpService, IPv4Address]:
    """Return the LAN's UPnP router and its public address; raise Unavailable with the reason."""
    locations: list[str] = []

    async def on_response(headers: CaseInsensitiveDict) -> None:
        location, sender = headers.get("location", ""), headers["_host"]
        if urlsplit(location).hostname == sender:  # a device may not send us to another host
            locations.append(location)

    try:
        await async_search(on_response, _SEARCH_S, _GATEWAY)
        if not locations:
            raise Unavailable("no router answers UPnP")
        factory = UpnpFactory(AiohttpRequester(), non_strict=True)
        services = (await factory.async_create_device(locations[0])).all_services
        gateway = next(
            (service for service in services if service.actions.keys() >= _ACTIONS), None
        )
        if gateway is None:
            raise Unavailable("the router's UPnP does not forward ports")
        answer = await gateway.async_call_action("GetExternalIPAddress")
        outside = IPv4Address(answer.get("NewExternalIPAddress", ""))
    except (UpnpError, OSError, ValueError) as error:
        raise Unavailable(f"UPnP failed: {error}"[:200]) from error
    if not outside.is_global:
        raise Unavailable(f"the router's own address {outside} is behind another NAT")
    return gateway, outside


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
    inner, gateway = own.port, None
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
                await asyncio.wait_for(_unmap(gateway, own.port), _REMOVE_S)


async def _map(own: OwnAddress, inner: int) -> UpnpService:
    gateway, outside = await find_gateway()
    inside = get_local_ip(gateway.device.device_url)
    for outer, lease_s in product(range(inner, inner + _PORTS_TRIED), _LEASES_S):
        with suppress(UpnpActionError):  # another machine has that port
            for protocol in _PROTOCOLS:
                await gateway.async_call_action(
                    "AddPortMapping",
                    **_name_mapping(outer, protocol),
                    NewInternalClient=inside,
                    NewInternalPort=inner,
                    NewEnabled=True,
                    NewPortMappingDescription="psyche-p2p",
                    NewLeaseDuration=lease_s,
                )
            mapped = parse_multiaddr(f"/ip4/{outside}/tcp/{outer}")
            if mapped != own.mapped:
                _log.info("the router forwards this peer's port (UPnP)")
                _log.debug("the router's address", address=str(mapped))
            own.mapped = mapped
            return gateway
    raise Unavailable("the router refuses to forward a port")


async def _unmap(gateway: UpnpService, outer: int) -> None:
    for protocol in _PROTOCOLS:
        await gateway.async_call_action("DeletePortMapping", **_name_mapping(outer, protocol))


def _name_mapping(outer: int, protocol: str) -> dict[str, str | int]:
    return {"NewRemoteHost": _ANY_HOST, "NewExternalPort": outer, "NewProtocol": protocol}
