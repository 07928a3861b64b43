"""Snapshot download from four members, some of them faulty, with the node's real components."""

import asyncio
from collections import Counter
from collections.abc import AsyncIterator, Mapping, Sequence
from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import dataclass, replace
from pathlib import Path

import numpy as np
import pytest

from psyche_p2p.blobs import Origin, SealedBlob, seal_dense
from psyche_p2p.common.clock import SystemClock
from psyche_p2p.common.events import Event, Resynced
from psyche_p2p.common.ids import Height, PeerId, RoundIndex, Tier
from psyche_p2p.config import canonical_bytes, run_id
from psyche_p2p.coordinator import genesis_state
from psyche_p2p.member.history import RoundHistory
from psyche_p2p.model.spec.param_root import ParamTree
from psyche_p2p.model.spec.schema import model_schema, parameter_shapes, schema_hash
from psyche_p2p.net.bulk.chunks import ChunkReader
from psyche_p2p.net.bulk.client import BulkClient, CallTimeouts, Contact
from psyche_p2p.net.download.parameters import ParameterOffers
from psyche_p2p.net.download.swarm import Swarm, SwarmLimits
from psyche_p2p.net.limits import CallLimits
from psyche_p2p.node.jobs.parameter_source import ParameterSource
from psyche_p2p.optim.replica import Replica
from psyche_p2p.training.ipc.formats import ANY_EPOCH
from psyche_p2p.wire import BlobKind
from psyche_p2p.wire.requests import ParameterOffer, RunDescription
from tests.support.coordinator.world import make_config, make_genesis, make_join
from tests.support.net import tricks
from tests.support.net.builders import (
    FixedDescription,
    Host,
    make_person,
    member_client,
    open_store,
    serve_members,
)
from tests.support.timeouts import NEVER_S

CONFIG = make_config(model={"vocab_size": 11_000}, optimizer={"name": "adamw"})
RUN = run_id(CONFIG)
DONORS = [make_person(f"donor {number}") for number in range(4)]
JOINER = make_person("joiner")
SLOW = CallLimits(bytes_per_s=4 << 20)
"""Slow enough that all four sources are used and a download can be interrupted."""
SHAPES = parameter_shapes(CONFIG.model)
VALUES = {
    name: np.random.default_rng(place).normal(size=shape).astype(np.float32)
    for place, (name, shape) in enumerate(SHAPES.items())
}
SEALED: SealedBlob = seal_dense(
    BlobKind.PARAMETERS,
    Origin(RUN, ANY_EPOCH, RoundIndex(0), Tier(0), schema_hash(model_schema(CONFIG.model))),
    Replica(CONFIG.optimizer, CONFIG.model, Tier(0), sequence_length=1).to_arrays(
        Tier(0), with_moments=False
    )
    | VALUES,
)
CHUNKS = len(SEALED.manifest.chunks)
OFFER = ParameterOffer(Tier(0), RoundIndex(0), SEALED.blob_hash, SEALED.manifest.size_bytes)
DESCRIPTION = FixedDescription(
    RUN, RunDescription(canonical_bytes(CONFIG), None, None, Height(0), (OFFER,))
)


@dataclass
class Known:
    """A fixed member directory."""

    contacts: Mapping[PeerId, Contact]

    def members(self) -> Mapping[PeerId, Contact]:
        return self.contacts


class Joiner:
    """The downloading peer, which records its events."""

    def __init__(self, folder: Path, client: BulkClient, hosts: Sequence[Host]) -> None:
        self.client = client
        self.hosts = hosts
        self.events: list[Event] = []
        self.given = Counter[PeerId]()
        """The number of chunks from each source."""
        self.store = open_store(folder / "joiner")
        reader, limits = ChunkReader(self.store), SwarmLimits(1 << 30)
        self.swarm = Swarm(self.store, reader, self.client, SystemClock(), limits)
        self.swarm.book.on_chunk = lambda peer: self.given.update([peer])
        self.offers = ParameterOffers()
        known = Known({host.person.peer: host.contact() for host in self.hosts})
        self.source = ParameterSource(
            CONFIG, Tier(0), self.store, self, known, agreed(), self.events.append
        )

    async def fetch(self) -> None:
        """Fetch the verified snapshot."""
        assert await self.source.fetch() == OFFER
        assert self.store.has(SEALED.blob_hash)
        assert self.offers.is_snapshot(SEALED.blob_hash), "so its chunks yield to updates"


def agreed() -> RoundHistory:
    """Return a history whose genesis has the snapshot's roots."""
    tree = ParamTree(CONFIG.model)
    tree.update(VALUES)
    roots = tuple(tree.root(Tier(tier)) for tier in range(CONFIG.model.max_tier, -1, -1))
    genesis = make_genesis(CONFIG, {number: make_join() for number in range(4)})
    history = RoundHistory()
    history.on_state(replace(genesis_state(CONFIG, genesis), param_roots=roots))
    return history


@asynccontextmanager
async def donors(folder: Path, *given: tricks.Trick | None) -> AsyncIterator[list[Host]]:
    """Serve the snapshot from four members; each given trick replaces honest behaviour."""
    async with AsyncExitStack() as stack:
        hosts = []
        for person, trick in zip(DONORS, [*given, None, None, None, None], strict=False):
            host = await stack.enter_async_context(
                serve_members(
                    person,
                    folder / person.peer[-8:],
                    [JOINER],
                    limits=SLOW,
                    described=DESCRIPTION,
                    make_service=None if trick is None else tricks.serving(trick, DESCRIPTION),
                )
            )
            host.store.add(SEALED)
            hosts.append(host)
        yield hosts


@asynccontextmanager
async def meeting(folder: Path, *given: tricks.Trick | None) -> AsyncIterator[Joiner]:
    async with donors(folder, *given) as hosts, member_client(JOINER) as client:
        yield Joiner(folder, client, hosts)


async def test_download_is_spread_over_all_sources_and_reported(tmp_path: Path) -> None:
    async with meeting(tmp_path) as joiner:
        await joiner.fetch()
        given = joiner.given
        assert set(given) == {person.peer for person in DONORS}
        assert max(given.values()) <= CHUNKS // 2, "the upload is spread"
        assert sum(given.values()) == CHUNKS
        resynced = [event for event in joiner.events if isinstance(event, Resynced)]
        assert [set(event.sources) for event in resynced] == [set(given)]


@pytest.mark.parametrize("fault", ["lies", "dies", "stalls"])
async def test_faulty_source_is_replaced_before_its_call_times_out(
    fault: str, tmp_path: Path
) -> None:
    """net/test_swarm_plan.py bounds the delay, on a virtual clock."""
    stopping: list[asyncio.Task[None]] = []

    def kill() -> None:
        if not stopping:
            stopping.append(asyncio.create_task(hosts[0].crash()))

    bad = {
        "lies": tricks.corrupts_after(1),
        "dies": tricks.hangs_after(1, kill),
        "stalls": tricks.hangs_after(1),
    }[fault]
    patient = CallTimeouts(answer_s=NEVER_S, stall_s=NEVER_S)
    async with donors(tmp_path, bad) as hosts, member_client(JOINER, patient) as client:
        joiner = Joiner(tmp_path, client, hosts)
        await joiner.fetch()
        await asyncio.gather(*stopping)
    assert joiner.given.get(DONORS[0].peer, 0) <= 1
    assert (DONORS[0].peer in joiner.swarm.book.banned) == (fault == "lies")
    assert sum(isinstance(event, Resynced) for event in joiner.events) == 1


async def test_interrupted_download_resumes(tmp_path: Path) -> None:
    async with meeting(tmp_path) as first:
        reached = asyncio.Event()
        first.swarm.book.on_chunk = lambda _: reached.set()
        fetching = asyncio.create_task(first.fetch())
        await reached.wait()
        fetching.cancel()
        await asyncio.gather(fetching, return_exceptions=True)
        await first.swarm.close()
        second = Joiner(tmp_path, first.client, first.hosts)
        await second.fetch()
        assert 0 < second.given.total() < CHUNKS
