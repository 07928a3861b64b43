"""`psyche-peer bootstrap`: a DHT entry point, and optionally a relay for peers behind NAT."""

from __future__ import annotations

import asyncio
import json
from contextlib import AsyncExitStack
from pathlib import Path
from typing import TYPE_CHECKING

import click

from psyche_p2p.cli.network import run_until_signal
from psyche_p2p.cli.options import PATH
from psyche_p2p.errors import ConfigError
from psyche_p2p.files import allow_open_files
from psyche_p2p.identity import Identity, load_key
from psyche_p2p.log import get_logger
from psyche_p2p.net.libp2p.daemon import Daemon, DaemonConfig, DaemonDied, DaemonEvent
from psyche_p2p.net.libp2p.multiaddr import (
    EXAMPLE,
    Multiaddr,
    require_address,
    require_peer_address,
)
from psyche_p2p.net.libp2p.ports import EVERY_ADDRESS

if TYPE_CHECKING:
    from psyche_p2p.net.dht.discovery import Discovery

REPORT_S = 60.0
_log = get_logger(__name__)


@click.command(
    epilog="Example: psyche-peer bootstrap --key seed.key --listen /ip4/0.0.0.0/tcp/4001"
)
@click.option(
    "--key",
    "key_path",
    type=PATH,
    metavar="FILE",
    help="The identity key, from `psyche-peer keys new`.  [default: a temporary key]",
)
@click.option(
    "--listen",
    multiple=True,
    metavar="ADDRESS",
    help="A multiaddr to listen on. Repeatable.  [default: all interfaces, a free port]",
)
@click.option(
    "--announce",
    multiple=True,
    metavar="ADDRESS",
    help="A public multiaddr to advertise, for a machine behind NAT with a forwarded port.",
)
@click.option(
    "--peer",
    "peers",
    multiple=True,
    metavar="ADDRESS",
    help=f"Another bootstrap peer, such as {EXAMPLE}. Repeatable.",
)
@click.option("--relay", is_flag=True, help="Relay traffic for peers behind NAT.")
@click.option(
    "--relay-port",
    type=click.IntRange(0, 65535),
    default=0,
    metavar="PORT",
    help="The port of the blob relay, with --relay.  [default: a free port]",
)
@click.option("--json", "as_json", is_flag=True, help="Print the addresses as one JSON object.")
def bootstrap(
    key_path: Path | None,
    listen: tuple[str, ...],
    announce: tuple[str, ...],
    peers: tuple[str, ...],
    relay: bool,
    relay_port: int,
    as_json: bool,
) -> None:
    """Run a bootstrap peer, through which other peers discover the network.

    It belongs to no run and stores only DHT records. It prints its multiaddrs, for other peers'
    --bootstrap, and runs until it is interrupted.

    Exit codes: 3: invalid address. 6: no --peer is reachable. 10: a port is in use, or the system
    clock is wrong.
    """
    config = DaemonConfig(
        identity=load_key(key_path) if key_path else Identity.generate(),
        listen=tuple(require_address(text) for text in listen) or EVERY_ADDRESS,
        announce=tuple(_require_announceable(text) for text in announce),
        relay_service=relay,
    )
    others = tuple(require_peer_address(text) for text in peers)
    asyncio.run(run_until_signal(_serve(config, others, relay_port, as_json)))


def _require_announceable(text: str) -> Multiaddr:
    address = require_address(text)
    if address.port == 0:
        raise ConfigError(
            f"--announce {text}: peers cannot dial port 0",
            "announce the forwarded port, and --listen on it",
        )
    return address


async def _serve(
    config: DaemonConfig, peers: tuple[Multiaddr, ...], relay_port: int, as_json: bool
) -> None:
    # imported late: hivemind is slow to load, and --help and usage errors do not need it
    from psyche_p2p.net.dht.discovery import Discovery

    allow_open_files()
    async with AsyncExitStack() as stack:
        daemon = await stack.enter_async_context(Daemon(config, _on_event))
        discovery = await stack.enter_async_context(Discovery(daemon, peers))
        _, addresses = await daemon.control.identify()
        lines = [f"{address}/p2p/{daemon.peer_id}" for address in addresses]
        relay = None
        if config.relay_service:
            relay = await _relay(stack, daemon, discovery, relay_port)
        if as_json:
            values = {"peer_id": daemon.peer_id, "addresses": lines, "relay": relay}
            lines = [json.dumps(values)]
        for line in lines:
            click.echo(line)
        _log.info("ready", peer=daemon.peer_id, relay=relay or "none")
        await _report(daemon)


async def _relay(stack: AsyncExitStack, daemon: Daemon, discovery: Discovery, port: int) -> str:
    """Start the blob relay and return its address."""
    from psyche_p2p.net.relay.host import RelayBinding, best_host, relaying

    async def find_host() -> str:
        _, addresses = await daemon.control.identify()
        return best_host(daemon.config.announce[:1] or addresses)

    place = RelayBinding(daemon.config.listen[0].host, port, find_host)
    _, address = await stack.enter_async_context(relaying(daemon.peer_id, discovery, place))
    return str(address)


def _on_event(event: DaemonEvent) -> None:
    if isinstance(event, DaemonDied):
        _log.warning("restarting the libp2p daemon", exit_code=event.exit_code)


async def _report(daemon: Daemon) -> None:
    """Log a periodic health line."""
    while True:
        await asyncio.sleep(REPORT_S)
        if daemon.is_running:
            connected = await daemon.control.connected_peers()
            _log.info("serving", connected=len(connected), daemon_restarts=daemon.restarts)
