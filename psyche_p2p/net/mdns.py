"""Advertisement and discovery of runs on the LAN by multicast DNS (RFC 6762, RFC 6763).

The payload is a short text, an invite code, which the receiver must verify.
"""

import asyncio
from collections.abc import AsyncIterator, Callable, Mapping, Sequence
from contextlib import asynccontextmanager
from typing import TYPE_CHECKING, Any

from psyche_p2p.common.ids import PeerId
from psyche_p2p.common.log import get_logger
from psyche_p2p.net.tasks import cancel_all

if TYPE_CHECKING:
    from zeroconf.asyncio import AsyncServiceInfo, AsyncZeroconf

_SERVICE = "_psyche-p2p._tcp.local."
_DUMMY_ADDRESS = ("127.0.0.1", 9)  # required by DNS-SD; the real addresses are in the text
_PIECE = 200
"""The characters of the text that go into one TXT entry, which holds at most 255 bytes."""
_MAX_PIECES = 8
"""The most TXT entries from which a received text is put together."""
_MAX_PEERS = 64
_FIRST_S = 5.0
"""The seconds to wait for the first answer to a query."""
_OTHERS_S = 1.0
"""The seconds to wait for further answers, counted from the first."""
_RESOLVE_MS = 1000
_NO_NETWORK = (OSError, RuntimeError)  # zeroconf raises RuntimeError if there is no interface
_log = get_logger(__name__)


@asynccontextmanager
async def advertising_on_lan(
    peer: PeerId, interfaces: Sequence[str] | None = None
) -> AsyncIterator[Callable[[str], None]]:
    """Answer mDNS queries on the LAN inside `async with`.

    Yields a function that sets the advertised text. Without a network it does nothing.
    """
    from zeroconf import InterfaceChoice  # deferred: the import takes half a second
    from zeroconf.asyncio import AsyncZeroconf

    texts = asyncio.Queue[str]()
    try:
        multicast = AsyncZeroconf(interfaces or InterfaceChoice.All)
    except _NO_NETWORK as error:
        _log.info("cannot advertise the run over mDNS", cause=str(error))
        yield texts.put_nowait
        return
    advertiser = asyncio.create_task(_advertise(multicast, peer, texts), name="mdns-advertise")
    try:
        yield texts.put_nowait
    finally:
        await cancel_all([advertiser])
        await multicast.async_close()


async def discover_on_lan(interfaces: Sequence[str] | None = None) -> list[str]:
    """Return the texts that LAN peers advertise."""
    from zeroconf import InterfaceChoice, ServiceStateChange
    from zeroconf.asyncio import AsyncServiceBrowser, AsyncZeroconf

    names = asyncio.Queue[str](_MAX_PEERS)

    def on_change(**change: Any) -> None:
        if change["state_change"] is ServiceStateChange.Added and not names.full():
            names.put_nowait(change["name"])

    try:
        multicast = AsyncZeroconf(interfaces or InterfaceChoice.All)
    except _NO_NETWORK as error:
        _log.info("cannot query the LAN over mDNS", cause=str(error))
        return []
    async with multicast:
        browser = AsyncServiceBrowser(multicast.zeroconf, _SERVICE, handlers=[on_change])
        try:
            return await _collect(multicast, names)
        finally:
            await browser.async_cancel()


async def _advertise(multicast: AsyncZeroconf, peer: PeerId, texts: asyncio.Queue[str]) -> None:
    from zeroconf import Error

    is_registered = False
    while True:
        info = _describe(peer, await texts.get())
        # Each call returns an awaitable of its own, which ends once the announcements are sent.
        try:
            if is_registered:
                await (await multicast.async_update_service(info))
            else:
                await (await multicast.async_register_service(info))
            is_registered = True
        except (Error, OSError) as error:
            _log.info("cannot advertise the run over mDNS", cause=str(error))


def _describe(peer: PeerId, text: str) -> AsyncServiceInfo:
    from zeroconf.asyncio import AsyncServiceInfo

    pieces = {
        str(index): text[start : start + _PIECE]
        for index, start in enumerate(range(0, len(text), _PIECE))
    }
    address, port = _DUMMY_ADDRESS
    return AsyncServiceInfo(
        _SERVICE,
        f"{peer}.{_SERVICE}",
        port,
        properties=pieces,
        server=f"{peer}.local.",
        parsed_addresses=[address],
    )


async def _collect(multicast: AsyncZeroconf, names: asyncio.Queue[str]) -> list[str]:
    """Resolve services, waiting longer for the first: the others respond at about the same time."""
    from zeroconf.asyncio import AsyncServiceInfo

    texts: list[str] = []
    clock = asyncio.get_running_loop().time
    until_s = clock() + _FIRST_S
    while True:
        try:
            name = await asyncio.wait_for(names.get(), until_s - clock())
        except TimeoutError:
            return texts
        info = AsyncServiceInfo(_SERVICE, name)
        if await info.async_request(multicast.zeroconf, _RESOLVE_MS):
            if not texts:
                until_s = clock() + _OTHERS_S
            texts.append(_join_pieces(info.properties))


def _join_pieces(pieces: Mapping[bytes, bytes | None]) -> str:
    """Reassemble the text from untrusted, possibly incomplete TXT entries."""
    parts = [pieces.get(str(index).encode()) or b"" for index in range(_MAX_PIECES)]
    return b"".join(parts).decode("ascii", errors="replace")
