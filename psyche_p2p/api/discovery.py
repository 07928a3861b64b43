"""Finding the peers of a run: by address, in this machine's home, or on the LAN."""

import asyncio
from collections.abc import Coroutine, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from typing import Any

from psyche_p2p.common.errors import ConfigError
from psyche_p2p.common.events import Invited, decode_event
from psyche_p2p.common.log import get_logger
from psyche_p2p.net.libp2p.multiaddr import Multiaddr, require_peer_address
from psyche_p2p.net.mdns import discover_on_lan
from psyche_p2p.node.joining.invite_code import SCHEME, addresses_of, choose_run, parse_invite_code
from psyche_p2p.node.storage.home import EVENTS, Home
from psyche_p2p.wire.messages import InviteCode

_INVITED = f'"{Invited.NAME}"'.encode()
"""A byte pattern that preselects `Invited` events: the log has too many lines to decode all."""
_log = get_logger(__name__)


def run_blocking[T](work: Coroutine[Any, Any, T]) -> T:
    """Run a coroutine to its end, also where an event loop runs already, as in a notebook."""
    try:
        asyncio.get_running_loop()
    except RuntimeError:
        pass
    else:
        # `asyncio.run` refuses a thread whose loop is running, so it gets a thread of its own.
        with ThreadPoolExecutor(1) as thread:
            return thread.submit(asyncio.run, work).result()
    return asyncio.run(work)


def parse_bootstrap(addresses: Sequence[str]) -> tuple[Multiaddr, ...]:
    """Parse multiaddrs and invite codes into peer addresses. Raise ConfigError on a bad one."""
    parsed: list[Multiaddr] = []
    for text in addresses:
        if text.startswith(SCHEME):
            parsed.extend(addresses_of(parse_invite_code(text)))
        else:
            parsed.append(require_peer_address(text))
    return tuple(parsed)


def find_run(
    bootstrap: Sequence[str], run: str | None, home: Home, *, trust_lan: bool = True
) -> tuple[tuple[Multiaddr, ...], str | None]:
    """Return the peers to contact and the run to request.

    Without bootstrap addresses, use the run of the peer that is running in `home`, or else the only
    run that LAN peers announce.
    """
    if bootstrap:
        return parse_bootstrap(bootstrap), run
    own = None if home.runner() is None else _read_invite_code(home)
    # Any machine on the LAN can announce a run, so some callers must not fall back to the LAN.
    if own is None and not trust_lan:
        remedy = "start it, give its --home, or name one that you trust: --bootstrap"
        raise ConfigError(f"no peer is running in {str(home.path)!r}", remedy)
    invited = choose_run([own] if own else _discover_lan_runs())
    return addresses_of(invited), run or invited.run_id.hex()


def find_lan_run(home: Home) -> InviteCode:
    """Return the invite code of the only run on the LAN.

    If there is none, fall back to this home's last run: after an outage, one peer has to return
    first.
    """
    codes = _discover_lan_runs()
    if not codes and (last := _read_invite_code(home)):
        codes = [last]
    return choose_run(codes)


def _discover_lan_runs() -> list[str]:
    _log.info("looking for a run on this local network")
    return run_blocking(discover_on_lan())


def _read_invite_code(home: Home) -> str | None:
    """Return the last invite code that the peer in this home published."""
    path = home.path / EVENTS
    if not path.exists():
        return None
    code = None
    with path.open("rb") as lines:
        for line in lines:
            if _INVITED in line:
                with suppress(ValueError):  # a line truncated by a killed process
                    event = decode_event(line).event
                    if isinstance(event, Invited):
                        code = event.invitation
    return code
