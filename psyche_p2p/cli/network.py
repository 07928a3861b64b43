"""Helpers of the networked commands: shared options, run discovery and signal handling."""

from __future__ import annotations

import asyncio
import signal
from collections.abc import Callable, Coroutine
from contextlib import suppress
from pathlib import Path
from typing import Any, TypeVar

import click

from psyche_p2p.cli.activity import show_activity
from psyche_p2p.cli.options import PATH, Option, make_options
from psyche_p2p.events import Invited, decode_event
from psyche_p2p.log import get_logger
from psyche_p2p.net.libp2p.multiaddr import EXAMPLE, Multiaddr, require_peer_address
from psyche_p2p.net.mdns import discover_on_lan
from psyche_p2p.node.network.invite_code import SCHEME, addresses_of, choose_run, parse_invite_code
from psyche_p2p.node.options import PeerOptions
from psyche_p2p.node.storage.home import DEFAULT_HOME, EVENTS, Home
from psyche_p2p.wire.messages import InviteCode

_log = get_logger(__name__)
T = TypeVar("T")
_SIGNALS = (signal.SIGINT, signal.SIGTERM)
_INVITED = f'"{Invited.NAME}"'.encode()
"""A byte pattern that preselects `Invited` events: the log has too many lines to decode all."""
bootstrap_option = click.option(
    "--bootstrap",
    multiple=True,
    metavar="ADDRESS",
    help=f"A peer's multiaddr, such as {EXAMPLE}, or an invite code (psyche:...). Repeatable.",
)
run_option = make_options(PeerOptions)["run"]


def home_option(text: str) -> Option:
    """Return the `--home` option with a command-specific help text."""
    return click.option("--home", type=PATH, default=DEFAULT_HOME, show_default=True, help=text)


def parse_bootstrap(addresses: tuple[str, ...]) -> tuple[Multiaddr, ...]:
    """Parse multiaddrs and invite codes into peer addresses. Raise ConfigError on a bad one."""
    parsed: list[Multiaddr] = []
    for text in addresses:
        is_code = text.startswith(SCHEME)
        parsed += addresses_of(parse_invite_code(text)) if is_code else [require_peer_address(text)]
    return tuple(parsed)


def find_run(
    bootstrap: tuple[str, ...], run: str | None, home: Path, *, trust_lan: bool = True
) -> tuple[tuple[Multiaddr, ...], str | None]:
    """Return the peers to contact and the run to request.

    Without bootstrap addresses, use the run of the peer that is running in `home`, or else the only
    run that LAN peers announce.
    """
    if bootstrap:
        return parse_bootstrap(bootstrap), run
    is_running = Home(home.expanduser()).runner() is not None
    own = _read_invite_code(home) if is_running else None
    if own is None and not trust_lan:
        raise click.UsageError("no peer runs on this machine: name one that you trust: --bootstrap")
    invited = choose_run([own] if own else _discover_lan_runs())
    return addresses_of(invited), run or invited.run_id.hex()


def find_lan_run(home: Path) -> InviteCode:
    """Return the invite code of the only run on the LAN.

    If there is none, fall back to this home's last run: after an outage, one peer has to return
    first.
    """
    return choose_run(_discover_lan_runs() or [_read_invite_code(home) or ""])


def _discover_lan_runs() -> list[str]:
    _log.info("looking for a run on this local network")
    with show_activity("looking"):
        return asyncio.run(discover_on_lan())


def _read_invite_code(home: Path) -> str | None:
    """Return the last invite code that the peer in this home published."""
    path = home.expanduser() / EVENTS
    if not path.exists():
        return None
    code = None
    with path.open("rb") as lines:
        for line in lines:
            if _INVITED in line:
                with suppress(ValueError):  # a line truncated by a killed process
                    event = decode_event(line).event
                    code = event.invitation if isinstance(event, Invited) else code
    return code


async def run_until_signal(work: Coroutine[Any, Any, None]) -> None:
    """Await a coroutine until it ends, or until SIGINT (Ctrl-C) or SIGTERM cancels it."""
    task = asyncio.ensure_future(work)
    is_signalled = False

    def stop() -> None:
        nonlocal is_signalled
        is_signalled = True
        task.cancel()

    try:
        await _await_with_signals(task, stop)
    except asyncio.CancelledError:
        if not is_signalled:
            raise


async def run_with_graceful_stop(
    start: Callable[[asyncio.Event], Coroutine[Any, Any, T]],
) -> T:
    """Run a coroutine with a stop event. The first SIGINT or SIGTERM sets the event.

    The second signal cancels the coroutine.
    """
    stop = asyncio.Event()
    task = asyncio.ensure_future(start(stop))

    def on_signal() -> None:
        if stop.is_set():
            task.cancel()
        stop.set()

    await _await_with_signals(task, on_signal)
    return task.result()


async def _await_with_signals(task: asyncio.Future[Any], handler: Callable[[], None]) -> None:
    """Await the task, calling `handler` on every SIGINT and SIGTERM."""
    loop = asyncio.get_running_loop()
    for number in _SIGNALS:
        loop.add_signal_handler(number, handler)
    try:
        await task
    finally:
        for number in _SIGNALS:
            loop.remove_signal_handler(number)
