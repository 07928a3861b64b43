"""Copying a run into its archive (`storage/archive.py`), beside the rounds and behind them.

The archiver reads the peer's block log at its own pace, and fetches what each closed round names.
It validates only hashes: whatever the run has accepted is evidence, and `verify` judges it.
"""

import asyncio
from collections import Counter
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path

from psyche_p2p.blobs import BlobError, BlobStore, check_blob, read_layout
from psyche_p2p.blobs.folders import StoreFolders
from psyche_p2p.blobs.shards import read_index
from psyche_p2p.common.errors import PsycheError, StorageError, Unavailable
from psyche_p2p.common.files import make_folder, write_atomically
from psyche_p2p.common.ids import BlobHash, Height, PeerId, RoundIndex, RunId
from psyche_p2p.common.log import get_logger
from psyche_p2p.common.text import show_some
from psyche_p2p.config import ModelConfig, RunConfig, run_id
from psyche_p2p.coordinator import apply
from psyche_p2p.coordinator.log_format import begin_log, encode_log_head
from psyche_p2p.coordinator.state.signed import trust
from psyche_p2p.member.history import RoundHistory
from psyche_p2p.model.spec.init import initial_roots
from psyche_p2p.model.spec.memory import FLOAT_BYTES
from psyche_p2p.model.spec.pinned import sum_sizes
from psyche_p2p.model.spec.schema import count_parameters
from psyche_p2p.model.spec.tiers import UNIVERSAL
from psyche_p2p.net.bulk.client import Contact
from psyche_p2p.node.blocks.catch_up import catch_up
from psyche_p2p.node.jobs.parameter_source import ParameterSource
from psyche_p2p.node.jobs.snapshots import read_offers
from psyche_p2p.node.services import RunServices
from psyche_p2p.node.storage.archive import Part, RunArchive
from psyche_p2p.node.storage.block_log import BlockLog, copied_log
from psyche_p2p.node.storage.capacity import count_spare_bytes, require_free_space
from psyche_p2p.node.storage.home import Home
from psyche_p2p.wire import AttestedBlob, DecidedBlock
from psyche_p2p.wire.records import ClosedRound

_AT_ONCE = 4
"""The most concurrent downloads. The swarm's other slots stay free for the open round."""
_PATIENCE_S = 30.0
"""Seconds without a source after which a blob counts as missing."""
_LEFT_FREE_BYTES = 10**9
"""The room that an archive leaves to other programs, on a disk without the state directory."""
_POLL_S = 0.5
_SHOWN_ROUNDS = 8
_log = get_logger(__name__)


class Archiver:
    """The task that keeps a peer's archive. No failure of it ends the peer."""

    def __init__(
        self, root: Path, services: RunServices, log: BlockLog, history: RoundHistory
    ) -> None:
        self._archive = RunArchive(root, run_id(log.head.config).hex())
        self._services = services
        self._store = services.served.store
        self._own_log = log
        self._history = history
        self._state = begin_log(log.head)
        """The state after the blocks that have been read so far."""
        self._missing: dict[RoundIndex, ClosedRound] = {}
        self._failures = Counter[RoundIndex]()
        self._slots = asyncio.Semaphore(_AT_ONCE)
        self._is_ending = False
        self._has_ended = asyncio.Event()

    async def run(self) -> None:
        """Archive the run until `finish` is called, or the archive cannot continue."""
        try:
            log = await asyncio.to_thread(self._open_log)
            await self._keep_initial_state()
            await self._complete_predecessor()
            await self._follow(log)
            log.close()  # not after a cancellation, when a thread may still be writing to it
        except (PsycheError, OSError) as error:
            remedy = "training continues; fix the cause soon, and restart this peer"
            _log.warning("the archive has stopped", cause=str(error), remedy=remedy)
        self._has_ended.set()

    async def finish(self) -> None:
        """Wait until the archive has all closed rounds, or one of them is not to be had."""
        self._is_ending = True
        try:
            await self._has_ended.wait()
        finally:
            if self._missing:
                rounds = show_some(map(str, sorted(self._missing)), _SHOWN_ROUNDS)
                remedy = "restart this peer while the run's other peers are online"
                _log.warning("the archive is incomplete", rounds=rounds, remedy=remedy)

    def _open_log(self) -> BlockLog:
        path = self._archive.log
        if not path.exists():
            make_folder(path.parent)
            write_atomically(path, encode_log_head(self._own_log.head))
        return BlockLog.open(path)

    async def _complete_predecessor(self) -> None:
        """Copy from this peer's own files what a crash has kept out of the last run's archive."""
        run = self._services.run
        previous = RunArchive(self._archive.root, run.config.resume.run)
        if not previous.run_id or not previous.log.exists():
            return
        folder = Home(run.options.home).locate_run(RunId(bytes.fromhex(previous.run_id)))
        try:
            with copied_log(folder.log) as own_log:
                earlier = Archiver(previous.root, self._services, own_log, self._history)
                earlier._store = BlobStore(StoreFolders(folder.store), self._store.max_bytes)
                earlier._is_ending = True
                log = await asyncio.to_thread(earlier._open_log)
                await earlier._follow(log)
                log.close()
        except (PsycheError, OSError) as error:
            _log.warning("the previous run's archive may be incomplete", cause=str(error))

    async def _follow(self, log: BlockLog) -> None:
        while True:
            is_last_try = self._is_ending
            await self._copy_blocks(log)
            # New rounds come first, or retries would let them expire too. Peers keep older rounds
            # only until they need the space, so each of those is tried once.
            oldest = self._state.closed_count - self._history.intervals.kept_rounds
            due = [index for index in self._missing if index >= oldest or not self._failures[index]]
            due.sort(key=lambda index: (self._failures[index], index < oldest, index))
            if due and await self._keep_round(self._missing[due[0]]):
                continue
            if is_last_try:
                return
            await asyncio.sleep(_POLL_S)

    async def _copy_blocks(self, log: BlockLog) -> None:
        """Extend the archive's log, and note the rounds whose blobs the archive lacks."""
        while self._state.height < self._own_log.height:
            for decided in await self._read_next_blocks(log):
                before = self._state
                self._state = apply(before, decided.block, trust)
                if decided.block.height > log.height:
                    await asyncio.to_thread(log.append, decided)
                if self._state.closed_count > before.closed_count:
                    await asyncio.to_thread(self._note_if_missing, self._state.closed_rounds[-1])

    async def _read_next_blocks(self, log: BlockLog) -> Sequence[DecidedBlock]:
        height = Height(self._state.height + 1)
        archived = await asyncio.to_thread(log.blocks, height, 1)
        blocks = list(archived or self._own_log.blocks(height, 1))
        if not blocks:  # this peer has skipped them by an anchor
            client = self._services.endpoint.joiner_client
            contacts = list(self._services.directory.join_endpoints().values())
            await catch_up(self._state, client, contacts, lambda block, _: blocks.append(block))
        if not blocks:
            raise Unavailable(f"no peer serves block {height}, which may have been pruned")
        return blocks

    def _note_if_missing(self, closed: ClosedRound) -> None:
        if not self._archive.has_round(closed):
            self._missing[closed.round] = closed

    async def _keep_round(self, closed: ClosedRound) -> bool:
        """Archive what can be had of a round, and return whether that was all."""
        jobs = [self._keep("sums", s.blob_hash, closed.groups[s.shard].seats) for s in closed.sums]
        jobs += [self._keep_update(closed, blob) for blob in closed.work]
        errors = [error for error in await asyncio.gather(*jobs, return_exceptions=True) if error]
        for error in errors:
            if not isinstance(error, Unavailable | BlobError):
                raise error
        if not errors:
            del self._missing[closed.round]
            return True
        if not self._failures[closed.round]:
            _log.warning("the archive has a gap", round=closed.round, cause=str(errors[0]))
        self._failures[closed.round] += 1
        return False

    async def _keep_update(self, closed: ClosedRound, blob: AttestedBlob) -> None:
        path = self._archive.locate("updates", blob.blob_hash)
        if await asyncio.to_thread(path.exists):
            return
        data = await self._fetch(blob.blob_hash, (blob.trainer,))
        view = read_layout(data)
        if closed.groups:
            for piece, group in zip(read_index(view), closed.groups, strict=False):
                await self._keep("updates", piece.blob_hash, (*group.seats, blob.trainer))
        if (targets := view.header.targets_commitment) is not None:
            await self._keep("updates", targets.commitment.blob_hash, (blob.trainer,))
        # This comes last, so that an update's file shows that all its parts are there.
        await asyncio.to_thread(self._write, path, data)

    async def _keep_initial_state(self) -> None:
        """Archive the first snapshot, which peers offer only during the first rounds."""
        services = self._services
        config = services.run.config
        is_archived = self._archive.find_initial() is not None
        if is_archived or await asyncio.to_thread(_is_reproducible, config):
            return
        first = config.resume.round
        source = ParameterSource(
            config,
            UNIVERSAL,
            self._store,
            services.endpoint,
            services.directory,
            self._history,
            emit=lambda _: None,
        )
        while True:
            is_last_try = self._is_ending or self._history.closed_count > first + 1
            own = read_offers(services.run.folder.snapshots)
            offers = [each for each in own if (each.tier, each.param_round) == (UNIVERSAL, first)]
            with suppress(Unavailable):
                offer = offers[0] if offers else await source.fetch_past(first)
                await self._keep("initial", offer.blob_hash, ())
                return
            if is_last_try:
                remedy = "verify will need them as --base, or the archive of the previous run"
                _log.warning("the archive lacks the initial weights", remedy=remedy)
                return
            await asyncio.sleep(_POLL_S)

    async def _keep(self, part: Part, blob: BlobHash, holders: Sequence[PeerId]) -> None:
        path = self._archive.locate(part, blob)
        if not await asyncio.to_thread(path.exists):
            await asyncio.to_thread(self._write, path, await self._fetch(blob, holders))

    async def _fetch(self, blob: BlobHash, holders: Sequence[PeerId]) -> memoryview:
        """Return an intact blob. It is not pinned, so it takes no room from the open rounds."""

        async def find_sources() -> list[Contact]:
            members = self._services.directory.members()
            return [members[peer] for peer in sorted(members, key=lambda p: p not in holders)]

        swarm = self._services.endpoint.swarm
        try:
            async with self._slots:
                if self._store is swarm.store:  # no peer serves a predecessor's blobs
                    await swarm.fetch(blob, find_sources, deadline_s=_PATIENCE_S)
                await asyncio.to_thread(check_blob, self._store, blob)  # it removes a damaged one
                return self._store.read(blob)
        except StorageError as error:  # of the store, and no reason to stop the archive
            raise Unavailable(error.cause) from error

    def _write(self, path: Path, data: memoryview) -> None:
        make_folder(path.parent)
        config = self._services.run.config
        if path.parent.stat().st_dev == self._store.folders.root.stat().st_dev:
            # On a shared disk, the archive must run out of space before the peer does.
            reserved_bytes = self._store.max_bytes + count_spare_bytes(config)
        else:
            # The run's directory may be on this disk, and receives the model at the end.
            reserved_bytes = _count_model_bytes(config.model) + _LEFT_FREE_BYTES
        require_free_space(self._archive.root, len(data) + reserved_bytes)
        write_atomically(path, iter([data]))


def _count_model_bytes(model: ModelConfig) -> int:
    """Return the size of an exported model. A merged adapter is as large as its base model."""
    if model.lora.rank:
        return sum_sizes(model.lora.files)
    return FLOAT_BYTES * count_parameters(model)


def _is_reproducible(config: RunConfig) -> bool:
    """Return True if the seed or a model on the hub gives a run's initial state."""
    model = config.model
    if config.resume.run:
        return False
    # With tiers, `run create` has sorted a pretrained model's neurons by their activations.
    if not config.resume.param_root or (model.pretrained.name and not model.max_tier):
        return True
    # A seeded run with a tokenizer pins its initial weights too.
    return initial_roots(config)[-1].hex() == config.resume.param_root
