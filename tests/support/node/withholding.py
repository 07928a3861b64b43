"""A virtual peer that gets none of the updates that it has missed."""

from typing import Any

import pytest
from lab.virtual.machine import Machine

from psyche_p2p.common.errors import Unavailable
from psyche_p2p.node.jobs.contributions import Contributions


def withhold_updates(monkeypatch: pytest.MonkeyPatch, victim: Machine) -> None:
    """Fail a machine's downloads of accepted updates, as if only forgers answered it."""
    fetch = Contributions.fetch

    async def refuse(self: Contributions, blob: Any, *others: Any) -> None:
        if victim.port.loop.is_running() and not self.store.has(blob):
            raise Unavailable("no source has the update")
        await fetch(self, blob, *others)

    monkeypatch.setattr(Contributions, "fetch", refuse)
