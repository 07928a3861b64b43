"""People whose addresses a test knows, so that nobody is looked for, and what they tell."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

from psyche_p2p.clock import SystemClock
from psyche_p2p.config import RunConfig
from psyche_p2p.ids import PeerId
from psyche_p2p.net.bulk.client import Contact
from psyche_p2p.node.network.bulk_endpoint import ServedRun
from psyche_p2p.node.network.peer_directory import PeerDirectory


class Doors(PeerDirectory):
    """Who answers newcomers, in this order."""

    def __init__(self, contacts: Iterable[Contact]) -> None:
        self._contacts = {contact.peer: contact for contact in contacts}

    def join_endpoints(self) -> dict[PeerId, Contact]:
        return dict(self._contacts)

    async def look(self) -> None:
        pass

    async def look_patiently(self) -> None:
        pass


def served_run(config: RunConfig) -> ServedRun:
    """A run of which this is told, and nothing is stored."""
    nothing: Any = None
    return ServedRun(config, nothing, nothing, SystemClock())
