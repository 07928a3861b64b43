"""A bootstrap peer *carries* the runs of its network: it forwards their gossip and is their hub.

Without this, two peers that reach only the bootstrap peer would never hear each other.
"""

import asyncio
from contextlib import suppress

from psyche_p2p.common.errors import PsycheError
from psyche_p2p.common.ids import RunId
from psyche_p2p.net.dht.discovery import Discovery
from psyche_p2p.net.gossip.mesh import Meshes, StreamMesh
from psyche_p2p.net.gossip.pubsub import ACCEPTED, Gossip
from psyche_p2p.net.tasks import cancel_all

MAX_RUNS = 64
_POLL_S = 1.0
_LOOKUP_S = 3.0


async def carry_runs(discovery: Discovery) -> None:
    """Carry the runs that the DHT lists, until cancelled.

    Any peer can forge listings, so a new run never displaces one that is being carried.
    """
    meshes = Meshes(discovery.paths)
    carried: dict[RunId, asyncio.Task[None]] = {}
    try:
        while True:
            with suppress(PsycheError):
                listed = dict.fromkeys(run.run_id for run in await discovery.find_runs())
                over = [run for run, task in carried.items() if run not in listed or task.done()]
                await cancel_all([carried.pop(run) for run in over])
                new = [run for run in listed if run not in carried]
                for run in new[: MAX_RUNS - len(carried)]:
                    carried[run] = asyncio.create_task(_carry(meshes, discovery, run))
            await asyncio.sleep(_POLL_S)
    finally:
        await cancel_all(carried.values())


async def _carry(meshes: Meshes, discovery: Discovery, run_id: RunId) -> None:
    """Forward a run's signed envelopes, and keep its peers known to the hub."""

    async def look_up() -> None:
        while True:
            with suppress(PsycheError):
                await discovery.lookup(run_id)
            await asyncio.sleep(_LOOKUP_S)

    mesh = StreamMesh(meshes, run_id, is_eager=False)
    me = discovery.paths.host.daemon.peer_id
    looking = asyncio.create_task(look_up())
    try:
        async with Gossip(mesh, me, run_id, lambda _: ACCEPTED) as gossip:
            while True:
                await gossip.receive()  # and discard it: a full inbox would stop the forwarding
    finally:
        await cancel_all([looking])
