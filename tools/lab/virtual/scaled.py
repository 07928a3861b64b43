"""Long rounds on virtual peers: a tiny model whose blobs travel like those of a large one.

    with scale_up(world, config, parameters=100e6) as scaled:
        machines = [scaled.add(tokens_per_s=0.2) for _ in range(8)]
        world.start_run(config)

Training, audits and the protocol's timeouts are the shipped ones. Chunks shrink with the model, so
a blob has about as many as the large model's would, and each takes the time of a real chunk.
"""

import asyncio
import functools
from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from contextlib import AbstractContextManager, ExitStack, contextmanager
from dataclasses import replace
from typing import Any
from unittest.mock import patch

from lab.virtual.links import Link
from lab.virtual.machine import Machine
from lab.virtual.world import World
from psyche_p2p.blobs import CHUNK_BYTES, BlobStore, BlobView, manifest, partial, read_layout
from psyche_p2p.blobs import check as blob_check
from psyche_p2p.blobs.folders import StoreFolders
from psyche_p2p.common.ids import BlobHash, PeerId
from psyche_p2p.config import RunConfig
from psyche_p2p.member import voting
from psyche_p2p.model.spec.schema import count_parameters
from psyche_p2p.net import limits
from psyche_p2p.net.bulk import chunks, server
from psyche_p2p.net.bulk.client import Contact
from psyche_p2p.net.download import parameters as snapshots
from psyche_p2p.net.download import swarm, swarm_plan
from psyche_p2p.net.tasks import Watchdog
from psyche_p2p.node.endpoints import bulk_endpoint
from psyche_p2p.node.jobs import parameter_source
from psyche_p2p.optim import muloco
from psyche_p2p.optim.optimizer import Descending, LocalWork
from psyche_p2p.wire import BlobKind, decode
from psyche_p2p.wire.requests import ChunkRequest

EVEN_MODEL = (
    "model.max_tier=0",
    "model.tie_word_embeddings=true",
    "model.num_layers=1",
    "model.hidden_size=16",
    "model.intermediate_size=288",
)
"""A tiny model whose shards are about equal for up to 16 peers, like a large model's.

The largest shard sets a round's pace.
"""
ENTROPY_RATIO = 0.96
"""A real model's updates and sums take so many times the tiny one's bytes per parameter."""
_PATIENCE_S = 6 * 3600.0
_EXCERPT_BYTES = 200_000
"""A large model's stripe of 2^19 parameters at 3 bits, whatever the model's size."""
_WEIGHTS_S_PER_PARAMETER = 8e-9
_START_S = 60.0
_HOUSEKEEPING = frozenset(
    (
        "stall-watch",
        "clock-watch",
        "anchor-watch",
        "log-watch",
        "later-runs",
        "advertiser",
        "disk",
        "wait-watch",
        "knocks",
    )
)
"""The tasks that would take most CPU time in a long round. No round waits for one of them."""
_HOUSEKEEPING_S = 300.0
_NOTICE_S = 20.0
"""With simplified transfers, a download notices within this time that its source is gone, or that
its own machine has slept. Its timeout, which grows with the chunks, would take many minutes.
"""
_ALERT_S = 40.0
"""For this long before its update is ready a machine calls the others at the shipped rate.

Until then it waits for no other machine. But it finds an absent voter minutes later than a real
peer does, so runs halt more easily here.
"""


class Scaled:
    """Adds machines on home connections to a world, and scales the bytes that they send."""

    def __init__(self, world: World, parameters: float, factor: float) -> None:
        self._world = world
        self.parameters = parameters
        self.factor = factor
        """The number of simulated parameters for each real one."""
        self._blob_factors: dict[BlobHash, float] = {}

    def add(
        self,
        tier: int | None = 0,
        *,
        tokens_per_s: float,
        up_mbit: float = 20.0,
        down_mbit: float = 100.0,
        **options: Any,
    ) -> Machine:
        """Do as `World.add`. The speed is in tokens of the tiny run."""
        machine = self._world.add(tier, **options)
        machine.link = Link(up_mbit, down_mbit=down_mbit, scale_bulk=self.scale_bulk)
        machine.stretch = lambda task, delay_s: _stretch(machine, task, delay_s)
        machine.device.tokens_per_s = tokens_per_s
        machine.device.weights_s = _WEIGHTS_S_PER_PARAMETER * self.parameters
        machine.device.start_s = _START_S
        return machine

    def scale_bulk(self, method: str, request: bytes, size_bytes: int) -> int | None:
        """See `Link.scale_bulk`."""
        if method == "Excerpt":
            return _EXCERPT_BYTES
        if method != "Fetch":
            return None
        return round(size_bytes * self.find_blob_factor(decode(ChunkRequest, request).blob_hash))

    def find_blob_factor(self, blob: BlobHash) -> float:
        """Return the simulated bytes per byte of a blob. Headers and tables do not grow."""
        if blob not in self._blob_factors:
            self._blob_factors[blob] = self._read_blob_factor(blob)
        return self._blob_factors[blob]

    def _read_blob_factor(self, blob: BlobHash) -> float:
        for store in self._world.folder.glob("*/runs/*/store"):
            if (path := StoreFolders(store).blob(blob)).exists():
                view = read_layout(path.read_bytes())
                return max(1.0, self.factor * count_tensor_bytes(view) / len(view.data))
        return self.factor  # only parts of it are left


class _ScaledSwarm(swarm.Swarm):
    """Fetches a blob that does not grow with the model in one call, as a real peer does.

    An update's index spans several shrunken chunks. If each of them counted as a real chunk, its
    source would seem thousands of times too fast, and would then be cut off as stalled.
    """

    def __init__(self, scaled: Scaled, *arguments: Any) -> None:
        super().__init__(*arguments)
        self._scaled = scaled

    async def _fetch_at_once(
        self, source: Contact, blob_hash: BlobHash, *, is_first: bool
    ) -> list[bytes]:
        size_bytes = max((size or 0 for size in self._waiting.get(blob_hash, ())), default=0)
        count = manifest.count_chunks(size_bytes)
        if count <= 1 or self._scaled.find_blob_factor(blob_hash) > 1:
            return await super()._fetch_at_once(source, blob_hash, is_first=is_first)
        received = [chunk async for chunk in self._client.fetch(source, blob_hash, range(count))]
        self.book.note_delivery(source.peer)
        return received


def _stretch(machine: Machine, task: str, delay_s: float) -> float:
    if task in _HOUSEKEEPING:
        return max(delay_s, _HOUSEKEEPING_S)
    if task in ("anti-entropy", "directory"):
        return max(delay_s, min(_ALERT_S, machine.training_left_s - _ALERT_S))
    return delay_s


def count_tensor_bytes(view: BlobView) -> int:
    """Return the bytes of a blob that grow with the model."""
    header = view.header
    if header.kind is BlobKind.UPDATE and header.shard_count:  # an index of pieces
        return 0
    return sum(part.size_bytes for part in header.sections if part.name not in ("table", "salt"))


@contextmanager
def scale_up(
    world: World, config: RunConfig, parameters: float, chunk_mib: float = 1.0
) -> Iterator[Scaled]:
    """Let the model of `config` stand for one of so many parameters.

    Args:
        chunk_mib: Larger chunks than the real ones save CPU time. But a source whose chunk takes
            over 30 s counts as stalled, and an uplink serves all peers at once.
    """
    factor = parameters / count_parameters(config.model)
    world.patience_s = _PATIENCE_S
    world.poll_s = 2.0
    with ExitStack() as patches:
        chunk_bytes = round(chunk_mib * CHUNK_BYTES / factor)
        for module in (manifest, partial, blob_check, chunks, swarm):
            patches.enter_context(patch.object(module, "CHUNK_BYTES", chunk_bytes))
        for name in ("SMALL_BYTES", "ONE_CALL_BYTES"):
            patches.enter_context(patch.object(swarm, name, round(getattr(swarm, name) / factor)))
        # Both polls only find what no event has announced: further sources, and a due block.
        patches.enter_context(patch.object(swarm, "REFRESH_S", 5.0))
        patches.enter_context(patch.object(voting, "POLL_INTERVAL_MS", 5000))
        scaled = Scaled(world, parameters, factor)
        make_swarm = functools.partial(_ScaledSwarm, scaled)
        patches.enter_context(patch.object(bulk_endpoint, "Swarm", make_swarm))
        yield scaled


def merge_steps() -> AbstractContextManager[object]:
    """Compute a round's early steps as one, and its others too. Their time is that of all steps."""

    def take(working: Descending, work: LocalWork, steps: Iterable[tuple[slice, float]]) -> None:
        if parts := [part for part, _ in steps]:
            gradients = work.backpropagate(slice(parts[0].start, parts[-1].stop))
            working.descend(gradients, work.count_tokens(), work.learning_rate, 1.0)

    return patch.object(muloco, "_take_steps", take)


class _DirectSwarm(_ScaledSwarm):
    """Fetches an update, a piece or a sum in one call, from the holder that is least busy."""

    def __init__(self, holders: _Holders, slowness: float, *arguments: Any) -> None:
        super().__init__(*arguments)
        self._holders = holders
        self._slowness = slowness
        self._rules = replace(self._rules, stall_s=slowness * self._rules.stall_s)
        holders.register(self.store)

    async def _download(self, wanted: Any, manifest: Any, deadline: float) -> None:
        patient = replace(wanted, deadline_s=self._slowness * wanted.deadline_s)
        await super()._download(patient, manifest, deadline + patient.deadline_s)

    def _find_exchanged_bytes(self, blob_hash: BlobHash) -> int | None:
        """Return a blob's promised size; None for a snapshot, which takes the shipped download."""
        size_bytes = max((size or 0 for size in self._waiting.get(blob_hash, ())), default=0)
        is_exchanged = 0 < size_bytes * self._scaled.factor < 2 * self._scaled.parameters
        return size_bytes if is_exchanged else None

    async def _ask_hedged(self, contacts: Sequence[Contact], blob_hash: BlobHash) -> Any:
        if self._find_exchanged_bytes(blob_hash) is None:
            return await super()._ask_hedged(contacts, blob_hash)
        source = self._holders.choose(contacts, blob_hash)
        if source is None:
            return None
        self._holders.uploads[source.peer] += 1
        asking = asyncio.create_task(self._ask(source, blob_hash, is_first=True))
        try:
            while not asking.done() and self._holders.is_running(source.peer):
                began_s = self._holders.now_s
                await asyncio.wait([asking], timeout=_NOTICE_S)
                if self._holders.now_s > began_s + 2 * _NOTICE_S:  # this machine has slept
                    break
            return asking.result() if asking.done() else None
        finally:
            asking.cancel()
            self._holders.uploads[source.peer] -= 1

    async def _fetch_at_once(
        self, source: Contact, blob_hash: BlobHash, *, is_first: bool
    ) -> list[bytes]:
        size_bytes = self._find_exchanged_bytes(blob_hash)
        if size_bytes is None:
            return await super()._fetch_at_once(source, blob_hash, is_first=is_first)
        indices = range(manifest.count_chunks(size_bytes))
        incoming = self._client.fetch(source, blob_hash, indices, swarm_plan.LONGEST_STALL_S)
        return [chunk async for chunk in incoming]


class _Holders:
    """What real peers must find out by polls and timeouts: who has a blob, and who is there."""

    def __init__(self, world: World) -> None:
        self.uploads = Counter[PeerId]()
        self._world = world
        self._stores: dict[PeerId, tuple[Machine, BlobStore]] = {}

    @property
    def now_s(self) -> float:
        """The world's time, which unlike an event loop's goes on while a machine sleeps."""
        return self._world.now_s

    def register(self, store: BlobStore) -> None:
        """Note the store of the machine whose code is running."""
        for machine in self._world.machines:
            if machine.process is not None and machine.port.loop.is_running():
                self._stores[machine.id] = machine, store

    def is_running(self, peer: PeerId) -> bool:
        return peer in self._stores and self._stores[peer][0].is_running

    def choose(self, contacts: Sequence[Contact], blob_hash: BlobHash) -> Contact | None:
        for contact in sorted(contacts, key=lambda contact: self.uploads[contact.peer]):
            if self.is_running(contact.peer) and self._stores[contact.peer][1].has(blob_hash):
                return contact
        return None


@contextmanager
def simplify_transfers(world: World, scaled: Scaled, chunk_mib: float) -> Iterator[None]:
    """Save most of the transfers' CPU time, in a world that was scaled up with such large chunks.

    All bytes still pass the shipped client and server, and queue on both links. But a round's blobs
    need no search for sources, no hedging and no plan. The timeouts of chunks grow with them.
    """

    def make_watchdog(limit_s: float) -> Watchdog:
        return Watchdog(2 * chunk_mib * limit_s)

    def scale_large(method: str, request: bytes, size_bytes: int) -> int | None:
        """Spare small responses the queue of large segments."""
        scaled_bytes = scaled.scale_bulk(method, request, size_bytes)
        return scaled_bytes if scaled_bytes and scaled_bytes > _EXCERPT_BYTES else None

    for machine in world.machines:
        machine.link.bulk_segment_bytes *= 4
        machine.link.scale_bulk = scale_large
    longest_stall_s = chunk_mib * swarm_plan.LONGEST_STALL_S
    make_swarm = functools.partial(_DirectSwarm, _Holders(world), chunk_mib, scaled)
    make_fetcher = functools.partial(snapshots.ParameterFetcher, stall_s=longest_stall_s)
    with (
        patch.object(bulk_endpoint, "Swarm", make_swarm),
        patch.object(swarm, "LONGEST_STALL_S", longest_stall_s),
        patch.multiple(swarm, REFRESH_S=_NOTICE_S, _LONGEST_RETRY_S=_NOTICE_S / 2),
        patch.object(swarm_plan, "LONGEST_STALL_S", longest_stall_s),
        patch.object(limits, "YIELDED_CHUNK_S", chunk_mib * limits.YIELDED_CHUNK_S),
        patch.object(server, "Watchdog", make_watchdog),
        patch.object(parameter_source, "ParameterFetcher", make_fetcher),
    ):
        yield
