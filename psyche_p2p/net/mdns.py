"""Runs on the same local network: told of and found by multicast DNS (RFC 6762, RFC 6763).

What is told is a short text, here an invitation, which whoever hears it has to check.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable, Mapping, Sequence
from contextlib import asynccontextmanager
from typing import TYPE_CHECKING, Any

from psyche_p2p.ids import PeerId
from psyche_p2p.log import get_logger
from psyche_p2p.net.tasks import cancel_all

if TYPE_CHECKING:
    from zeroconf.asyncio import AsyncServiceInfo, AsyncZeroconf

_SERVICE = "_psyche-p2p._tcp.local."
_PLACE = ("127.0.0.1", 9)  # every service has to name one; the true ones are in the text
_PIECE = 200  # an entry has at most 255 bytes
_MOST_PIECES = 8
_MOST_PEERS = 64
_FIRST_S = 5.0
_OTHERS_S = 1.0
_ASK_MS = 1000
_NO_NETWORK = (OSError, RuntimeError)  # the second is the library's, without any interface
_log = get_logger(__name__)


@asynccontextmanager
async def telling_neighbours(
    peer: PeerId, interfaces: Sequence[str] | None = None
) -> AsyncIterator[Callable[[str], None]]:
    """Answer whoever asks on the local network, while this is entered.

    Gives a function that says what to tell from now on. Where there is no such network nothing is
    told, and that is no error.
    """
    from zeroconf import InterfaceChoice  # half a second: only who has neighbours pays for it
    from zeroconf.asyncio import AsyncZeroconf

    texts = asyncio.Queue[str]()
    try:
        multicast = AsyncZeroconf(interfaces or InterfaceChoice.All)
    except _NO_NETWORK as error:
        _log.info("the local network is not told of this run", cause=str(error))
        yield texts.put_nowait
        return
    telling = asyncio.create_task(_tell(multicast, peer, texts), name="tell-neighbours")
    try:
        yield texts.put_nowait
    finally:
        await cancel_all([telling])
        await multicast.async_close()


async def ask_neighbours(interfaces: Sequence[str] | None = None) -> list[str]:
    """What peers on the local network tell; nothing if there are none."""
    from zeroconf import InterfaceChoice, ServiceStateChange
    from zeroconf.asyncio import AsyncServiceBrowser, AsyncZeroconf

    names = asyncio.Queue[str](_MOST_PEERS)

    def on_change(**change: Any) -> None:
        if change["state_change"] is ServiceStateChange.Added and not names.full():
            names.put_nowait(change["name"])

    try:
        multicast = AsyncZeroconf(interfaces or InterfaceChoice.All)
    except _NO_NETWORK as error:
        _log.info("the local network cannot be asked", cause=str(error))
        return []
    async with multicast:
        browser = AsyncServiceBrowser(multicast.zeroconf, _SERVICE, handlers=[on_change])
        try:
            return await _collect(multicast, names)
        finally:
            await browser.async_cancel()


async def _tell(multicast: AsyncZeroconf, peer: PeerId, texts: asyncio.Queue[str]) -> None:
    from zeroconf import Error

    is_known = False
    while True:
        info = _describe(peer, await texts.get())
        try:
            if is_known:
                await (await multicast.async_update_service(info))
            else:
                await (await multicast.async_register_service(info))
            is_known = True
        except (Error, OSError) as error:
            _log.info("the local network is not told of this run", cause=str(error))


def _describe(peer: PeerId, text: str) -> AsyncServiceInfo:
    from zeroconf.asyncio import AsyncServiceInfo

    pieces = {
        str(place): text[start : start + _PIECE]
        for place, start in enumerate(range(0, len(text), _PIECE))
    }
    address, port = _PLACE
    return AsyncServiceInfo(
        _SERVICE,
        f"{peer}.{_SERVICE}",
        port,
        properties=pieces,
        server=f"{peer}.local.",
        parsed_addresses=[address],
    )


async def _collect(multicast: AsyncZeroconf, names: asyncio.Queue[str]) -> list[str]:
    """Wait longer for the first than for others, which answer at the same time."""
    from zeroconf.asyncio import AsyncServiceInfo

    found: list[str] = []
    clock = asyncio.get_running_loop().time
    until_s = clock() + _FIRST_S
    while True:
        try:
            name = await asyncio.wait_for(names.get(), until_s - clock())
        except asyncio.TimeoutError:
            return found
        info = AsyncServiceInfo(_SERVICE, name)
        if await info.async_request(multicast.zeroconf, _ASK_MS):
            if not found:
                until_s = clock() + _OTHERS_S
            found.append(_join_pieces(info.properties))


def _join_pieces(pieces: Mapping[bytes, bytes | None]) -> str:
    """The text, as far as there is one: anybody may have sent this."""
    parts = [pieces.get(str(place).encode()) or b"" for place in range(_MOST_PIECES)]
    return b"".join(parts).decode("ascii", errors="replace")
