"""Members that let their exchanges hang do not delay anti-entropy with the others."""

import asyncio
from random import Random
from types import SimpleNamespace
from typing import cast

import pytest

from psyche_p2p.common.ids import PeerId
from psyche_p2p.net.bulk.client import BulkClient, Contact
from psyche_p2p.net.gossip.anti_entropy import EXCHANGE_S, AntiEntropy, Reconciler
from psyche_p2p.net.gossip.statement_pool import StatementPool
from psyche_p2p.net.tasks import cancel_all
from psyche_p2p.wire import AntiEntropyDigest
from tests.support.net.builders import RUN
from tests.support.net.gossip_world import FRONTIER
from tests.unit.net.test_swarm_progress import LoopClock

HONEST = [PeerId(f"honest {index}") for index in range(10)]
COLLUDERS = [PeerId(f"colluder {index}") for index in range(5)]


class Client:
    """A client whose calls to colluders never end."""

    def __init__(self) -> None:
        self.called: list[PeerId] = []
        self.hanging: set[PeerId] = set()

    async def compare(self, contact: Contact, ours: AntiEntropyDigest) -> AntiEntropyDigest:
        self.called.append(contact.peer)
        if contact.peer in COLLUDERS:
            assert contact.peer not in self.hanging, "each costs the memory of one exchange"
            self.hanging.add(contact.peer)
            try:
                await asyncio.Event().wait()
            finally:
                self.hanging.remove(contact.peer)
        return ours


@pytest.mark.virtual_time
async def test_every_member_is_called_within_a_turn_although_colluders_hang() -> None:
    members = {peer: cast("Contact", SimpleNamespace(peer=peer)) for peer in HONEST + COLLUDERS}
    pool = StatementPool(RUN, members.__contains__, FRONTIER, lambda _: None)
    core = AntiEntropy(pool, 1.0, Random(0).choice, members.__contains__)
    client = Client()
    reconciler = Reconciler(
        pool, core, cast("BulkClient", client), LoopClock(), lambda: members, lambda *_: None
    )
    running = asyncio.create_task(reconciler.run())
    await asyncio.wait([running], timeout=len(members) - 0.5)
    assert sorted(client.called) == sorted(members)
    await asyncio.wait([running], timeout=2 * EXCHANGE_S)
    assert not running.done()
    assert sum(peer in HONEST for peer in client.called) > 100
    await cancel_all([running])
