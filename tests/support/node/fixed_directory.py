"""Fakes for tests that know their peers' addresses and need no DHT."""

from collections.abc import Iterable
from typing import Any

from psyche_p2p.common.ids import PeerId
from psyche_p2p.config import RunConfig
from psyche_p2p.net.bulk.client import Contact
from psyche_p2p.node.endpoints.bulk_endpoint import ServedRun
from psyche_p2p.node.peer_directory import PeerDirectory


class FixedDirectory(PeerDirectory):
    """A directory with fixed join endpoints, in the given order."""

    def __init__(self, contacts: Iterable[Contact]) -> None:
        self._contacts = {contact.peer: contact for contact in contacts}

    def join_endpoints(self) -> dict[PeerId, Contact]:
        return dict(self._contacts)

    async def look(self) -> None:
        pass

    async def refresh_with_retries(self) -> None:
        pass


def served_run(config: RunConfig) -> ServedRun:
    """Return a `ServedRun` without a store or statements."""
    nothing: Any = None
    return ServedRun(config, nothing, nothing)
