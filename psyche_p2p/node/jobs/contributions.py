"""Download, validation and retention of other peers' updates and teacher targets.

Each blob that the member asks for is checked once, in its own task, and the result is dispatched to
the member.

The store may evict any blob that is not pinned. A blob that a commitment merely names is pinned
only once it has proved valid, and one that the log has accepted before it is fetched. Pins are
released by round, and those of others' pieces sooner.

In a sharded round, a trainer commits to a small blob, the index. It names one piece for each shard:
the part of the update that this shard's reducers sum (docs/concepts/sharding.md).
"""

import asyncio
from collections.abc import Awaitable, Callable, Coroutine, Iterable, Mapping
from contextlib import suppress
from random import Random
from typing import Protocol

from psyche_p2p.blobs import (
    BlobError,
    BlobStore,
    Expectation,
    Origin,
    Reason,
    SealedBlob,
    check_blob,
    expect_run_targets,
    read_layout,
    validate_blob,
)
from psyche_p2p.blobs.shards import HEADER_BYTES, PieceEntry, check_piece, read_index
from psyche_p2p.blobs.validate import Flaw
from psyche_p2p.common.errors import Rejected, StorageError, Unavailable
from psyche_p2p.common.events import Event, Received
from psyche_p2p.common.ids import (
    BlobHash,
    BlockHash,
    EpochIndex,
    PeerId,
    RoundIndex,
    Tier,
    short_id,
)
from psyche_p2p.common.log import get_logger
from psyche_p2p.config import RunConfig, run_id
from psyche_p2p.coordinator.state.signed import require_signed
from psyche_p2p.crypto.hashing import DIGEST_BYTES
from psyche_p2p.crypto.identity import verify
from psyche_p2p.member.distillation import is_student
from psyche_p2p.member.effects import (
    FetchPiece,
    FetchTargets,
    FetchUpdate,
    ForgetRounds,
)
from psyche_p2p.member.history import RoundHistory
from psyche_p2p.member.inputs import BlobHeld, BlobMissing, BlobRefused, Input
from psyche_p2p.model.spec.schema import model_schema, schema_hash
from psyche_p2p.net.bulk.client import Contact
from psyche_p2p.net.tasks import end_tasks
from psyche_p2p.training.ipc.formats import expect_update
from psyche_p2p.training.ipc.rounds import (
    bound_payload_bytes,
    check_update,
    find_earliest_start,
    list_shards,
)
from psyche_p2p.wire import BlobHeader, Commitment
from psyche_p2p.wire.messages import AttestedBlob
from psyche_p2p.wire.records import ClosedRound, OpenRound, Slot

_log = get_logger(__name__)


class Members(Protocol):
    """The subset of `PeerDirectory` that lists members."""

    def members(self) -> Mapping[PeerId, Contact]:
        """Return the member endpoints of all other trusted peers."""


class Fetcher(Protocol):
    """Downloader of blobs into the store."""

    async def fetch(
        self,
        blob: BlobHash,
        find_sources: Callable[[], Awaitable[list[Contact]]],
        *,
        size_bytes: int | None = None,
    ) -> None:
        """Download a blob; raise BlobError if no valid one has this hash, else Unavailable."""

    async def add(self, blob: SealedBlob) -> None:
        """Store a blob, and end any download of it."""


class Contributions:
    """Fetcher and validator of updates and teacher targets."""

    def __init__(
        self,
        config: RunConfig,
        store: BlobStore,
        swarm: Fetcher,
        directory: Members,
        entropy: Random,
        dispatch: Callable[[Input | Event], None],
    ) -> None:
        self.config = config
        self._run_id = run_id(config)
        self._schema_hash = schema_hash(model_schema(config.model))
        self.store = store
        self._swarm = swarm
        self._directory = directory
        self.entropy = entropy
        """Chooses the sources of blobs, and the work to check."""
        self._dispatch = dispatch
        self.genesis = BlockHash(bytes(DIGEST_BYTES))
        """The hash of the log's genesis, which every member's signature covers."""
        self._kept: set[tuple[BlobHash, RoundIndex]] = set()
        """The pins that this process has set, as pairs of a blob and the round that needs it."""
        self._audited: set[tuple[BlobHash, RoundIndex]] = set()
        """The updates that this peer has fetched for audits, with their rounds."""
        self._intact: set[BlobHash] = set()
        """The blobs that were fetched, made or hashed since the last `distrust_disk`."""
        self._valid_indexes: dict[tuple[BlobHash, RoundIndex], tuple[EpochIndex, AttestedBlob]] = {}
        """For each pinned index that has been validated, the claim that it was checked against."""
        self._checks: dict[asyncio.Task[None], tuple[RoundIndex, BlobHash | None]] = {}
        """The running tasks, each with its round and the blob that it fetches, if any."""
        self._prefetches: dict[RoundIndex, asyncio.Task[None]] = {}
        self._targets_lock = asyncio.Lock()  # decoding targets takes many times a blob's bytes

    def _shuffle(self, peers: Iterable[PeerId]) -> list[PeerId]:
        """Return peers in a random order, so that the first few do not serve all others."""
        listed = list(peers)
        return self.entropy.sample(listed, len(listed))

    def start_check(self, request: FetchUpdate | FetchTargets) -> None:
        """Start fetching and validating a committed blob; the result goes to the member."""
        commitment: Commitment = request.signed.message
        self.start(self._fetch_and_check(request), commitment.round, commitment.blob_hash)

    def start(
        self, work: Coroutine[None, None, None], index: RoundIndex, blob: BlobHash | None = None
    ) -> None:
        """Run `work` in a task that `forget_rounds` cancels once round `index` is forgotten.

        The task is spared if it fetches a `blob` that the member still wants.
        """
        task = asyncio.create_task(work, name="check-contribution")
        self._checks[task] = (index, blob)
        task.add_done_callback(self._checks.pop)

    def forget_rounds(self, forget: ForgetRounds) -> None:
        """Cancel the fetches for closed rounds, except those of accepted updates."""
        for task, (index, blob) in list(self._checks.items()):
            if index < forget.before and blob not in forget.wanted:
                task.cancel()

    async def close(self) -> None:
        """Cancel all fetches."""
        await end_tasks((*self._checks, *self._prefetches.values()))

    async def _fetch_and_check(self, request: FetchUpdate | FetchTargets) -> None:
        signed = request.signed
        clock = asyncio.get_running_loop().time
        commitment: Commitment = signed.message
        began_s = clock()
        try:
            expected = self._expect(request)
            require_size(commitment.size_bytes, self._bound_bytes(request, expected))
            await self._fetch(commitment.blob_hash, (signed.sender,), commitment.size_bytes)
            fetched_s = clock()
            reasons, received = await self._check(request, expected)
            if not reasons:
                await self._keep_valid(commitment.blob_hash, commitment.round)
        except (Unavailable, StorageError) as error:
            _log.warning(
                "contribution unavailable",
                round=commitment.round,
                peer=short_id(signed.sender),
                cause=str(error),
            )
            self._dispatch(BlobMissing(signed))
        except BlobError as error:  # no source can have a valid blob with this hash
            self._dispatch(BlobRefused(signed, str(error)))
        else:
            if reasons:
                self._dispatch(BlobRefused(signed, str(reasons[0])))
            else:
                self._dispatch(BlobHeld(signed, fetch_s=fetched_s - began_s))
            if received is not None:
                self._dispatch(received)

    async def fetch(
        self, blob: BlobHash, round_index: RoundIndex, likely: Iterable[PeerId] = ()
    ) -> None:
        """Pin and fetch a blob for a round, trying the `likely` holders before other members."""
        if (blob, round_index) not in self._kept:
            await self.keep_in_thread(blob, round_index)
        await self._fetch(blob, likely)

    async def fetch_valid(
        self,
        blob: BlobHash,
        size_bytes: int | None,
        round_index: RoundIndex,
        likely: Iterable[PeerId],
        check: Callable[[memoryview], None],
    ) -> None:
        """Fetch an untrusted blob, run `check` on it in a thread, and then pin it.

        Raises BlobError if `check` does, or if the blob does not have `size_bytes` (None: any
        size).
        """
        await self._fetch(blob, likely, size_bytes)
        data = self.store.read(blob)
        if size_bytes not in (None, len(data)):  # already stored, or fetched for another claim
            raise BlobError(str(Reason(Flaw.SIZE, f"{len(data)} bytes, not {size_bytes}")))
        await asyncio.to_thread(check, data)
        await self._keep_valid(blob, round_index)

    async def fetch_index(self, request: FetchPiece) -> None:
        """Fetch and validate a sharded update's index."""
        blob = request.blob
        index = request.opened.round
        commitment = request.commitment
        key = blob.blob_hash, index
        claim = request.epoch, blob
        # Once its round has closed, an index is needed again, and only a commitment adds checks.
        if commitment is None and self._valid_indexes.get(key) == claim:
            await self._fetch(blob.blob_hash, request.holders)
            return
        size_bytes = None if commitment is None else commitment.size_bytes
        expected = expect_update(
            self.config, request.epoch, request.opened, request.slot, blob.payload_hash, size_bytes
        )
        if commitment is not None:
            require_size(commitment.size_bytes, self._bound_bytes(request, expected))

        def check(data: memoryview) -> None:
            if reasons := self._check_update(request, data, expected):
                raise BlobError(str(reasons[0]))

        is_new = key not in self._kept
        await self.fetch_valid(blob.blob_hash, size_bytes, index, request.holders, check)
        if is_new and key not in self._valid_indexes:  # its pieces may be fetched side by side
            header = read_layout(self.store.read(blob.blob_hash)).header
            self._dispatch(self._describe_received(header, request.slot))
        self._valid_indexes[key] = claim

    async def fetch_piece(
        self,
        index: BlobHash,
        shard_index: int,
        of: OpenRound | ClosedRound,
        holders: Iterable[PeerId],
    ) -> None:
        """Fetch, validate and pin one piece of an update whose valid index is here.

        `index` is the hash of that index blob, and `holders` are the peers to ask first.
        """
        view = read_layout(self.store.read(index))
        header = view.header
        entry = read_index(view)[shard_index]
        shard = list_shards(self.config.model, header.shard_count)[shard_index]
        origin = Origin(self._run_id, header.epoch, header.round, header.tier, self._schema_hash)

        def check(data: memoryview) -> None:
            check_piece(read_layout(data, HEADER_BYTES), origin, shard, entry, of.bits)

        require_size(entry.size_bytes, shard.bound_bytes(of.bits))
        await self.fetch_valid(entry.blob_hash, entry.size_bytes, of.round, holders, check)

    async def fetch_accepted(self, closed: ClosedRound, as_of: int = 0) -> None:
        """Fetch the updates or sums that applying a closed round takes.

        They are kept like those of round `as_of`, if that is later. A full store evicts the
        earliest rounds, and would otherwise evict one input of an old audit for the next.
        """
        if closed.groups:
            holders = {
                summed.blob_hash: self._shuffle(closed.groups[summed.shard].seats)
                for summed in closed.sums
            }
        else:
            holders = {blob.blob_hash: [blob.trainer] for blob in closed.accepted}
        index = RoundIndex(max(closed.round, as_of))
        await asyncio.gather(*(self.fetch(blob, index, holders[blob]) for blob in holders))

    def prefetch_accepted(self, closed: ClosedRound) -> None:
        """Start `fetch_accepted` in the background. A failure is left to the later, real fetch."""

        async def fetch() -> None:
            with suppress(Unavailable, StorageError, BlobError):
                await self.fetch_accepted(closed)

        if closed.round not in self._prefetches:
            task = asyncio.create_task(fetch(), name="prefetch-round")
            self._prefetches[closed.round] = task
            task.add_done_callback(lambda _: self._prefetches.pop(closed.round))

    async def fetch_work(self, closed: ClosedRound, blob: AttestedBlob, as_of: int = 0) -> None:
        """Fetch all of an update and the teacher targets that it was trained on, for an audit.

        They are kept as by `fetch_accepted`, and are not released early: judges may ask for them.
        """
        index = RoundIndex(max(closed.round, as_of))
        self._audited.add((blob.blob_hash, closed.round))
        await self.fetch(blob.blob_hash, index, (blob.trainer,))
        for entry in _list_pieces(self.store.read(blob.blob_hash)):
            await self.keep_in_thread(entry.blob_hash, index)
        # In a sharded round that was only the index, which names a piece for each group.
        holders = [(*self._shuffle(group.seats), blob.trainer) for group in closed.groups]
        await asyncio.gather(
            *(self.fetch_piece(blob.blob_hash, i, closed, peers) for i, peers in enumerate(holders))
        )
        signed = read_layout(self.store.read(blob.blob_hash)).header.targets_commitment
        if signed is not None:
            await self.fetch(signed.commitment.blob_hash, index)

    async def _fetch(
        self, blob: BlobHash, likely: Iterable[PeerId], size_bytes: int | None = None
    ) -> None:
        """Fetch a blob without pinning it, so the store may evict it at any time."""
        first = list(likely)

        async def find_sources() -> list[Contact]:
            members = self._directory.members()
            preferred = [members[peer] for peer in first if peer in members]
            return preferred + [
                members[peer] for peer in self._shuffle(members) if peer not in first
            ]

        if blob not in self._intact and self.store.has(blob):
            # This takes a damaged blob out of the store, so that the swarm fetches it again.
            await asyncio.to_thread(check_blob, self.store, blob)
        await self._swarm.fetch(blob, find_sources, size_bytes=size_bytes)
        self._intact.add(blob)

    def distrust_disk(self) -> None:
        """Hash each stored blob before its next use, and fetch it again if it is damaged."""
        self._intact.clear()

    async def _check(
        self, request: FetchUpdate | FetchTargets, expected: Expectation
    ) -> tuple[list[Reason], Received | None]:
        """Validate a blob against its commitment.

        Returns the reasons to refuse it, and for a valid update the event that reports it.
        """
        commitment: Commitment = request.signed.message
        data = self.store.read(commitment.blob_hash)
        size_bytes = len(data)
        if size_bytes != commitment.size_bytes:  # already stored, or fetched for another commitment
            cause = f"{size_bytes} bytes, its commitment says {commitment.size_bytes}"
            return [Reason(Flaw.SIZE, cause)], None
        if isinstance(request, FetchUpdate):
            reasons = await asyncio.to_thread(self._check_update, request, data, expected)
            if reasons:
                return reasons, None
            return [], self._describe_received(read_layout(data).header, request.slot)
        async with self._targets_lock:
            reasons = await asyncio.to_thread(validate_blob, data, expected)
        if reasons:
            return reasons, None
        # A teacher's weights may be as stale as a trainer's, and no more.
        earliest = find_earliest_start(commitment.round, request.lookahead)
        if not earliest <= read_layout(data).header.param_round <= commitment.round:
            return [Reason(Flaw.UNEXPECTED, "param_round: not the weights of its round")], None
        return [], None

    async def _keep_valid(self, blob: BlobHash, round_index: RoundIndex) -> None:
        """Pin a validated blob. Pinning before validation would let commitments fill the store."""
        if not await self.keep_in_thread(blob, round_index):
            cause = f"blob {short_id(blob)} was evicted from the store"
            raise Unavailable(cause, "free some disk space, or raise --max-disk")

    async def add_sum(self, blob: SealedBlob, round_index: RoundIndex) -> None:
        """Pin and store a sum that this peer has computed, and may also be downloading."""
        # Pinned before it is added, so that the store cannot evict it in between.
        await self.keep_in_thread(blob.blob_hash, round_index)
        await self._swarm.add(blob)

    def keep_own(self, commitment: Commitment) -> None:
        """Pin a blob that this peer has made, and its pieces."""
        self._intact.add(commitment.blob_hash)
        if self.keep(commitment.blob_hash, commitment.round):
            for entry in _list_pieces(self.store.read(commitment.blob_hash)):
                self.keep(entry.blob_hash, commitment.round)

    def keep(self, blob: BlobHash, round_index: RoundIndex) -> bool:
        """Pin a blob until its round is forgotten, and return whether it is in the store."""
        is_here = self.store.pin(blob, round_index)
        self._kept.add((blob, round_index))
        return is_here

    async def keep_in_thread(self, blob: BlobHash, round_index: RoundIndex) -> bool:
        """Do as `keep` does, but pin in a thread: the store's lock may be held during an fsync."""
        is_here = await asyncio.to_thread(self.store.pin, blob, round_index)
        self._kept.add((blob, round_index))
        return is_here

    def release_pieces(
        self, history: RoundHistory, newest: RoundIndex, me: PeerId | None = None
    ) -> None:
        """Unpin others' pieces in the round that `newest` makes old. They stay if there is room."""
        closed = history.round(RoundIndex(newest - history.intervals.piece_rounds))
        if closed is None or not closed.groups:
            return
        for blob in closed.work:
            if blob.trainer == me or (blob.blob_hash, closed.round) in self._audited:
                continue
            with suppress(StorageError, BlobError):  # the index is gone or damaged
                for entry in _list_pieces(self.store.read(blob.blob_hash)):
                    self.store.unpin(entry.blob_hash, closed.round)

    def forget_before(self, round_index: RoundIndex) -> None:
        """Unpin the blobs of earlier rounds."""
        self.store.release_rounds(round_index)
        self._kept = {pin for pin in self._kept if pin[1] >= round_index}
        self._audited = {update for update in self._audited if update[1] >= round_index}
        self._valid_indexes = {
            pin: claim for pin, claim in self._valid_indexes.items() if pin in self._kept
        }
        self._intact &= {blob for blob, _ in self._kept}

    def _check_update(
        self, request: FetchUpdate | FetchPiece, data: memoryview, expected: Expectation
    ) -> list[Reason]:
        """Return the reasons to refuse an update or its index. Runs in a thread."""
        if reasons := validate_blob(data, expected):
            return reasons
        view = read_layout(data)
        header = view.header
        commitment = (
            request.commitment if isinstance(request, FetchPiece) else request.signed.message
        )
        # With overlap, an update may build on its trainer's previous one, and the log omits it if
        # that one was omitted. The log sees only the commitment, so the header must agree with it.
        if commitment is not None and commitment.needs_previous != (header.previous is not None):
            return [Reason(Flaw.UNEXPECTED, "previous: it contradicts the commitment")]
        claim = request.blob if isinstance(request, FetchPiece) else request.signed.message
        try:
            check_update(self.config, request.opened, view, claim.samples)
        except BlobError as error:
            return [Reason(Flaw.CONTENT, str(error))]
        fault = find_targets_fault(self.config, self.genesis, header, request.opened, request.slot)
        return [] if fault is None else [Reason(Flaw.UNEXPECTED, f"targets: {fault}")]

    def _expect(self, request: FetchUpdate | FetchTargets) -> Expectation:
        commitment: Commitment = request.signed.message
        if isinstance(request, FetchUpdate):
            return expect_update(
                self.config,
                commitment.epoch,
                request.opened,
                request.slot,
                commitment.payload_hash,
                commitment.size_bytes,
            )
        return self._expect_targets(commitment, request.signed.sender)

    def _expect_targets(self, commitment: Commitment, teacher: PeerId) -> Expectation:
        origin = Origin(
            run_id=self._run_id,
            epoch=commitment.epoch,
            round=commitment.round,
            tier=Tier(0),
            schema_hash=self._schema_hash,
            batch=commitment.batch,
            producer=teacher,
        )
        return expect_run_targets(
            self.config,
            origin,
            max_bytes=commitment.size_bytes,
            payload_hash=commitment.payload_hash,
        )

    def _bound_bytes(
        self, request: FetchUpdate | FetchTargets | FetchPiece, expected: Expectation
    ) -> int:
        """Return the largest size of an honest blob, so that a false size costs no download."""
        if isinstance(request, FetchTargets):
            return expected.most_bytes
        payload_bytes = bound_payload_bytes(
            self.config, request.opened.bits, request.slot.batch.size
        )
        return expected.most_header_bytes + payload_bytes

    def _describe_received(self, header: BlobHeader, slot: Slot) -> Received:
        assert header.prefix is not None, "validated"
        samples = header.prefix.samples
        tokens = samples * self.config.data.sequence_length
        return Received(header.round, slot.trainer, slot.batch.start, samples, header.loss, tokens)


def find_targets_fault(
    config: RunConfig, genesis: BlockHash, header: BlobHeader, opened: OpenRound, slot: Slot
) -> str | None:
    """Check a student's reference to its teacher's signed targets; return the fault or None.

    Without that reference a student's update could not be audited.
    """
    targets_commitment = header.targets_commitment
    if not is_student(config.distillation, opened, slot):
        return None if targets_commitment is None else "this trainer has no teacher"
    if targets_commitment is None or slot.teacher is None:
        return "a student's update names its teacher's targets"
    targets = targets_commitment.commitment
    is_same_round = targets.epoch == header.epoch and targets.round == header.round
    if not is_same_round or targets.batch != header.batch:
        return "these targets are for another batch"
    try:
        require_signed(verify, genesis, slot.teacher, targets, targets_commitment.signature)
    except Rejected as rejected:
        return rejected.cause
    return None


def _list_pieces(data: memoryview) -> list[PieceEntry]:
    view = read_layout(data)
    return read_index(view) if view.header.shard_count else []


def require_size(size_bytes: int, most_bytes: int) -> None:
    """Raise BlobError for an impossible size, before any download."""
    if not 0 < size_bytes <= most_bytes:
        cause = f"{size_bytes} bytes, 1 to {most_bytes} are possible"
        raise BlobError(str(Reason(Flaw.SIZE, cause)))
