"""What commands that join a network share: options, how they find a run, and an end by signals."""

from __future__ import annotations

import asyncio
import signal
from collections.abc import Callable, Coroutine
from contextlib import suppress
from pathlib import Path
from typing import Any

import click

from psyche_p2p.cli.options import PATH, Option
from psyche_p2p.events import Invited, decode_event
from psyche_p2p.log import get_logger
from psyche_p2p.net.libp2p.multiaddr import EXAMPLE, Multiaddr, require_peer_address
from psyche_p2p.net.mdns import ask_neighbours
from psyche_p2p.node.network.invite_code import SCHEME, addresses_of, choose_run, parse_invite_code
from psyche_p2p.node.storage.home import DEFAULT_HOME, EVENTS, Home
from psyche_p2p.wire.messages import InviteCode

_log = get_logger(__name__)
_SIGNALS = (signal.SIGINT, signal.SIGTERM)
_INVITED = f'"{Invited.NAME}"'.encode()
"""What such an event's line holds: there are millions of others, too many to decode."""
bootstrap_option = click.option(
    "--bootstrap",
    multiple=True,
    metavar="ADDRESS",
    help=f"A peer of the network, such as {EXAMPLE}, or the line psyche:... that peers print; "
    "may be given several times.",
)
run_option = click.option(
    "--run", metavar="NAME|ID", help="Which run. Default: the only one of the network."
)


def home_option(text: str) -> Option:
    """`--home`, with what it says of itself."""
    return click.option("--home", type=PATH, default=DEFAULT_HOME, show_default=True, help=text)


def parse_bootstrap(addresses: tuple[str, ...]) -> tuple[Multiaddr, ...]:
    """A ConfigError names the address that is none."""
    found: list[Multiaddr] = []
    for text in addresses:
        is_line = text.startswith(SCHEME)
        found += addresses_of(parse_invite_code(text)) if is_line else [require_peer_address(text)]
    return tuple(found)


def find_run(
    bootstrap: tuple[str, ...], run: str | None, home: Path, *, trusts_neighbours: bool = True
) -> tuple[tuple[Multiaddr, ...], str | None]:
    """Whom to ask, and for which run.

    Unless addresses are given that is the run of the peer in a home on this machine, or the only
    one that peers on the local network tell of.
    """
    if bootstrap:
        return parse_bootstrap(bootstrap), run
    is_running = Home(home.expanduser()).runner() is not None
    own = _read_invitation(home) if is_running else None
    if own is None and not trusts_neighbours:
        raise click.UsageError("no peer runs on this machine: name one that you trust: --bootstrap")
    invited = choose_run([own] if own else _ask_neighbours())
    return addresses_of(invited), run or invited.run_id.hex()


def find_near_run(home: Path) -> InviteCode:
    """The only run of which peers on the local network tell.

    Without any, the one that the peer in this home was in last: somebody has to be back first.
    """
    return choose_run(_ask_neighbours() or [_read_invitation(home) or ""])


def _ask_neighbours() -> list[str]:
    _log.info("looking for a run on this local network")
    return asyncio.run(ask_neighbours())


def _read_invitation(home: Path) -> str | None:
    """What the peer in this home last invited others with."""
    path = home.expanduser() / EVENTS
    if not path.exists():
        return None
    told = None
    with path.open("rb") as lines:
        for line in lines:
            if _INVITED in line:
                with suppress(ValueError):  # half a line, of a process that was killed
                    event = decode_event(line).event
                    told = event.invitation if isinstance(event, Invited) else told
    return told


async def until_told_to_stop(work: Coroutine[Any, Any, None]) -> None:
    """Do some work until it ends, or until SIGINT (Ctrl-C) or SIGTERM cancels it."""
    task = asyncio.ensure_future(work)
    is_told = False

    def stop() -> None:
        nonlocal is_told
        is_told = True
        task.cancel()

    try:
        await _heeding_signals(task, stop)
    except asyncio.CancelledError:
        if not is_told:
            raise


async def until_stopped_twice(begin: Callable[[asyncio.Event], Coroutine[Any, Any, None]]) -> None:
    """Do some work that ends in order when its event is set: by the first SIGINT or SIGTERM.

    The second one cancels it, whatever it is at.
    """
    stop = asyncio.Event()
    task = asyncio.ensure_future(begin(stop))

    def on_signal() -> None:
        if stop.is_set():
            task.cancel()
        stop.set()

    await _heeding_signals(task, on_signal)


async def _heeding_signals(task: asyncio.Future[None], act: Callable[[], None]) -> None:
    """Wait for the task, and do this at every signal meanwhile."""
    loop = asyncio.get_running_loop()
    for number in _SIGNALS:
        loop.add_signal_handler(number, act)
    try:
        await task
    finally:
        for number in _SIGNALS:
            loop.remove_signal_handler(number)
