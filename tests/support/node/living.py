"""Real peers in one process, with daemons, ports and trainers, observed through their events."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any, TypeVar

from psyche_p2p import events
from psyche_p2p.config import RunConfig, load_run_config, toml_lines
from psyche_p2p.config.load import check_run_config
from psyche_p2p.identity import Identity, save_key
from psyche_p2p.ids import Tier
from psyche_p2p.net.libp2p.multiaddr import Multiaddr, require_peer_address
from psyche_p2p.node.host import SystemHost
from psyche_p2p.node.options import PeerOptions, parse_listen
from psyche_p2p.node.peer import Peer
from psyche_p2p.node.storage.home import Home
from tests.support.config.budget import convert_rounds_to_tokens
from tests.support.paths import ROOT

NANO = ROOT / "configs" / "nano.toml"
SMALL_MODEL = {"num_layers": 1, "hidden_size": 64, "intermediate_size": 256}
"""A tenth of nano's parameters."""
EventT = TypeVar("EventT", bound=events.Event)


def make_config(**sections: dict[str, Any]) -> RunConfig:
    """Return the nano config with short waits; keyword arguments override keys by section."""
    values = load_run_config(NANO).model_dump()
    values["members"] |= {"waiting_for_members_extra_s": 0.5, "open": True}
    values["rounds"] |= {"cooldown_s": 0.5, "max_round_train_s": 120.0, "epoch_s": 3600.0}
    values["rounds"]["max_stretch"] = 1  # a busy machine must not make the rounds grow
    for name, section in sections.items():
        values[name] |= section
    return check_run_config(convert_rounds_to_tokens(values), "a test's configuration")


def write_run_file(config: RunConfig, path: Path) -> Path:
    path.write_text("\n".join([*toml_lines(config), ""]))
    return path


class LivingPeer:
    """A running peer and the events that it has emitted."""

    def __init__(self) -> None:
        self.events: list[events.Event] = []
        self.stop = asyncio.Event()
        self.task: asyncio.Task[Any] | None = None
        self._news = asyncio.Event()

    def emit(self, event: events.Event) -> None:
        self.events.append(event)
        news, self._news = self._news, asyncio.Event()
        news.set()

    async def until(
        self, kind: type[EventT], fits: Callable[[EventT], bool] = lambda _: True
    ) -> EventT:
        """Wait for the first matching event; re-raise the peer's error if it ends first."""
        while (event := self.find(kind, fits)) is None:
            assert self.task is not None
            if self.task.done():
                self.task.result()
                raise AssertionError(f"the peer ended and there was no such {kind.__name__}")
            news = asyncio.create_task(self._news.wait())
            await asyncio.wait({news, self.task}, return_when=asyncio.FIRST_COMPLETED)
            news.cancel()
        return event

    def find(
        self, kind: type[EventT], fits: Callable[[EventT], bool] = lambda _: True
    ) -> EventT | None:
        return next(
            (event for event in self.events if isinstance(event, kind) and fits(event)), None
        )

    async def address(self) -> Multiaddr:
        """Wait for the peer's bootstrap address."""
        return require_peer_address((await self.until(events.Started)).addresses[0])


def options_of(home: Path, **changes: Any) -> PeerOptions:
    values: dict[str, Any] = {
        "home": home,
        "tier": Tier(2),
        "listen": parse_listen("127.0.0.1"),
        "device": "cpu",
        "threads": 1,
        "micro_batch": 4,
        "store_bytes": 1 << 30,
        "assume_yes": True,
    }
    return PeerOptions(**values | changes)


def _have_key(home: Path, identity: Identity) -> None:
    home.mkdir(parents=True, exist_ok=True)
    save_key(identity, home / "peer.key")


@asynccontextmanager
async def living(
    home: Path, identity: Identity | None = None, **changes: Any
) -> AsyncIterator[LivingPeer]:
    """Run a peer for the duration of the block."""
    if identity is not None:
        _have_key(home, identity)
    peer = LivingPeer()
    node = Peer(options_of(home, **changes), SystemHost(), peer.emit)
    with Home(home).locked():
        peer.task = asyncio.create_task(node.run(peer.stop))
        try:
            yield peer
        finally:
            peer.task.cancel()
            await asyncio.gather(peer.task, return_exceptions=True)
