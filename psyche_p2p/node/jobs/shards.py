"""The node's work in a sharded round: it fetches pieces and sums, reduces, and checks sums.

Each of the member's effects runs in its own task and gets one answer. The arithmetic runs in
threads of this process, so it neither waits for the trainer nor needs one.

The model's parameters are cut into stripes, which are dealt to the shards in turn. A piece is the
part of one update that falls into one shard, and a shard's reducers sum its pieces. A stripe's
place is its position within its shard. See docs/concepts/sharding.md.
"""

import asyncio
import math
from collections.abc import Awaitable, Callable, Iterable, Sequence
from contextlib import suppress
from dataclasses import replace
from typing import Protocol, TypeAlias

from psyche_p2p.blobs import BlobError, BlobStore, BlobView, Origin, read_layout
from psyche_p2p.blobs.shards import (
    HEADER_BYTES,
    Shard,
    as_blob_error,
    check_sum,
    make_excerpt,
    read_excerpt,
    read_index,
    seal_sum,
    split_stripes,
)
from psyche_p2p.codec import Stripe
from psyche_p2p.common import events
from psyche_p2p.common.errors import PsycheError, StorageError, Unavailable
from psyche_p2p.common.ids import BlobHash, EpochIndex, RoundIndex, short_id
from psyche_p2p.common.log import get_logger
from psyche_p2p.config import RunConfig, run_id
from psyche_p2p.crypto.hashing import hash_bytes
from psyche_p2p.member.effects import CheckSums, FetchPiece, FetchSum, ReduceShard
from psyche_p2p.member.inputs import Input, PieceFetched, ShardReduced, SumFetched, SumsChecked
from psyche_p2p.model.spec.schema import model_schema, schema_hash
from psyche_p2p.model.spec.tiers import UNIVERSAL
from psyche_p2p.net.bulk.client import Contact
from psyche_p2p.net.tasks import Watchdog, cancel_all, gather_in_threads
from psyche_p2p.node.jobs.contributions import Contributions, Members, require_size
from psyche_p2p.optim.aggregation import (
    SUM_ROUNDING,
    PeerUpdate,
    WeightedMean,
    allow_for_rounding,
    choose_sum_bits,
)
from psyche_p2p.training.ipc.rounds import compute_norm_bound, list_shards, open_contributions
from psyche_p2p.wire.messages import AttestedBlob, ShardSum
from psyche_p2p.wire.records import ClosedRound, OpenRound

ShardWork: TypeAlias = FetchPiece | ReduceShard | FetchSum | CheckSums
_CHECK_S = 30.0
"""Seconds allowed for fetching one stripe of every accepted update, to check a sum."""
_SMALL_CALLS_AT_ONCE = 8
"""The most concurrent requests for stripes or indexes. A server takes 16 calls from a caller."""
_STRIPES_AT_ONCE = 4
"""The stripes of a shard that are reduced in parallel, each in a few MB. asyncio's pool has at
least five threads, so one remains for the node's other jobs.
"""
_MAX_FAULT_CHARACTERS = 400
_log = get_logger(__name__)


class ExcerptClient(Protocol):
    """The subset of `BulkClient` that fetches one stripe of a piece."""

    async def excerpt(self, contact: Contact, blob_hash: BlobHash, place: int) -> bytes:
        """Fetch a piece's table of stripe hashes, and its stripe at `place`; both unverified."""


class ShardWorker:
    """Executor of the member's effects on pieces and sums."""

    def __init__(
        self,
        config: RunConfig,
        store: BlobStore,
        contributions: Contributions,
        client: ExcerptClient,
        directory: Members,
        dispatch: Callable[[Input | events.Event], None],
    ) -> None:
        self._config = config
        self._run_id = run_id(config)
        self._schema_hash = schema_hash(model_schema(config.model))
        self._store = store
        self._contributions = contributions
        self._client = client
        self._directory = directory
        self._dispatch = dispatch
        self._small_calls = asyncio.Semaphore(_SMALL_CALLS_AT_ONCE)
        self._secret = contributions.entropy
        """Draws the stripes to check. A reducer that foresaw them could falsify all the rest."""
        self._declared: dict[RoundIndex, list[float]] = {}
        """For the last witnessed round, the largest norm that its indexes allow each sum."""
        self._reading_indexes = asyncio.Lock()

    def perform(self, effect: ShardWork) -> None:
        """Start the work for an effect; it is cancelled when its round is forgotten."""
        start = self._contributions.start
        match effect:
            case FetchPiece():
                start(self._fetch_piece(effect), effect.opened.round, effect.blob.blob_hash)
            case FetchSum():
                start(self._fetch_sum(effect), effect.closed.round, effect.sum.blob_hash)
            case ReduceShard():
                start(self._reduce_shard(effect), effect.closed.round)
            case CheckSums():
                start(self._check_sums(effect), effect.closed.round)

    async def _fetch_piece(self, request: FetchPiece) -> None:
        blob = request.blob
        shard = request.shard

        async def fetch() -> None:
            await self._contributions.fetch_index(request)
            await self._contributions.fetch_piece(
                blob.blob_hash, shard, request.opened, request.holders
            )

        is_held, fault = await _attempt(fetch())
        self._dispatch(PieceFetched(request.opened.round, blob, shard, is_held, fault))

    async def _fetch_sum(self, request: FetchSum) -> None:
        closed = request.closed
        named = request.sum
        shard = self._find_shard(closed, named.shard)
        bits = choose_sum_bits(closed.bits)
        origin = self._origin(request.epoch, closed.round)

        async def fetch() -> None:
            require_size(named.size_bytes, shard.bound_bytes(bits))
            max_norm = await self._bound_norm(request)

            def check(data: memoryview) -> None:
                check_sum(read_layout(data, HEADER_BYTES), origin, shard, bits, max_norm)

            await self._contributions.fetch_valid(
                named.blob_hash, named.size_bytes, closed.round, request.holders, check
            )

        is_held, fault = await _attempt(fetch())
        self._dispatch(SumFetched(closed.round, named, is_held, fault))

    async def _bound_norm(self, request: FetchSum) -> float:
        """Return the largest norm that a sum may have.

        A mean of valid updates keeps their norm bound. But a dishonest group could spend all of
        that on its one shard, so a witness allows only what the pieces' declared norms add up to.
        Honest reducers sum no piece whose declared norm is false.

        Raises:
            Unavailable: A witness lacks an index. If it then allowed more, attackers would
                withhold theirs.
        """
        closed = request.closed
        bound = compute_norm_bound(self._config, closed.offered_steps)
        max_norm = SUM_ROUNDING * allow_for_rounding(bound, closed.bits)
        if request.witnessed is None:
            return max_norm
        async with self._reading_indexes:
            if closed.round not in self._declared:
                await self._fetch_indexes(request, request.witnessed)
                self._declared = {closed.round: await asyncio.to_thread(self._read_bounds, closed)}
            return min(max_norm, self._declared[closed.round][request.sum.shard])

    async def _fetch_indexes(self, request: FetchSum, opened: OpenRound) -> None:
        """Fetch and validate the accepted updates' indexes, which a witness in no group lacks."""
        slots = {(slot.batch, slot.trainer): slot for slot in opened.slots}

        async def fetch(blob: AttestedBlob) -> None:
            slot = slots[blob.batch, blob.trainer]
            shard = request.sum.shard
            piece = FetchPiece(request.epoch, opened, slot, blob, shard, request.holders, None)
            async with self._small_calls:
                await self._contributions.fetch_index(piece)

        await _gather(map(fetch, request.closed.accepted))

    def _read_bounds(self, closed: ClosedRound) -> list[float]:
        """Return, for each shard, the largest norm of a sum of pieces with the declared norms."""
        mean = WeightedMean(self._config.model, self._open(closed, ()))
        indexes = [read_index(self._read(blob.blob_hash)) for blob in closed.accepted]
        return [
            mean.bound_reduced_norm([math.sqrt(piece.squared_norm) for piece in pieces])
            for pieces in zip(*indexes, strict=True)
        ]

    async def _reduce_shard(self, request: ReduceShard) -> None:
        closed = request.closed
        clock = asyncio.get_running_loop().time
        began_s = clock()
        made = None
        try:
            made = await self._make_sum(request)
        except (StorageError, Unavailable, BlobError) as error:
            _log.warning("shard not reduced", round=closed.round, cause=str(error))
        else:
            seconds = clock() - began_s
            updates = len(closed.accepted)
            self._dispatch(
                events.Reduced(closed.round, request.shard, updates, made.size_bytes, seconds)
            )
        self._dispatch(ShardReduced(closed.round, request.shard, made))

    async def _make_sum(self, request: ReduceShard) -> ShardSum:
        closed = request.closed
        shard = self._find_shard(closed, request.shard)
        updates = await asyncio.to_thread(self._open, closed, (shard.index,))
        mean = await asyncio.to_thread(WeightedMean, self._config.model, updates)
        # No stripe's sum depends on another's, so the threads cannot change a bit of the result.
        stripes = await gather_in_threads(
            lambda stripe: _reduce(mean, stripe, closed), shard.stripes, _STRIPES_AT_ONCE
        )
        origin = self._origin(request.epoch, closed.round)
        sealed = await asyncio.to_thread(seal_sum, origin, shard, stripes)
        await self._contributions.add_sum(sealed, closed.round)
        return ShardSum(shard.index, sealed.blob_hash, sealed.manifest.size_bytes)

    async def _check_sums(self, request: CheckSums) -> None:
        """Recompute one stripe, and report the sums that state another hash for it."""
        closed = request.closed
        shard = self._find_shard(closed, request.shard)
        stripe = None
        refuted: tuple[ShardSum, ...] = ()
        try:
            # The hashes that each sum states for its stripes.
            tables = [
                [claimed for claimed, _ in split_stripes(self._read(named.blob_hash))]
                for named in request.sums
            ]
            if (place := self._choose_place(request.stripe, shard, tables)) is not None:
                true_hash = await self._recompute(closed, shard, place)
                pairs = zip(request.sums, tables, strict=True)
                refuted = tuple(named for named, table in pairs if table[place] != true_hash)
                stripe = shard.index + place * shard.count
        except (TimeoutError, StorageError, Unavailable, BlobError) as error:
            _log.info("sum not checked", round=closed.round, cause=str(error) or "too slow")
        self._dispatch(SumsChecked(closed.round, shard.index, stripe, refuted))

    def _choose_place(
        self, stripe: int | None, shard: Shard, tables: Sequence[Sequence[BlobHash]]
    ) -> int | None:
        """Choose the place of the stripe to check; None if the shard has no such stripe.

        That is the place of `stripe`, an index among all stripes of the model, if one is given.
        Otherwise it is the first place at which the sums' `tables` of hashes differ, or a random
        one.
        """
        places = range(len(shard.stripes))
        if stripe is not None:
            # Stripes are dealt to the shards in turn.
            place, owner = divmod(stripe, shard.count)
            return place if owner == shard.index and place in places else None
        disputed = (place for place in places if len({table[place] for table in tables}) > 1)
        return next(disputed, self._secret.choice(places) if places else None)

    async def _recompute(self, closed: ClosedRound, shard: Shard, place: int) -> bytes:
        """Return the hash of one stripe's true sum, from that stripe of every update."""
        with Watchdog(_CHECK_S):
            parts = await _gather(
                self._fetch_stripe(closed, blob, shard, place) for blob in closed.accepted
            )
        stripe = shard.stripes[place]

        def compute() -> bytes:
            updates = [
                replace(update, stripes={stripe.index: data})
                # No piece is opened: each update gets only the stripe that was fetched.
                for update, data in zip(self._open(closed, ()), parts, strict=True)
            ]
            return hash_bytes(_reduce(WeightedMean(self._config.model, updates), stripe, closed))

        return await asyncio.to_thread(compute)

    async def _fetch_stripe(
        self, closed: ClosedRound, blob: AttestedBlob, shard: Shard, place: int
    ) -> memoryview:
        """Return one stripe of an accepted update, from the store, a reducer or its trainer."""
        seats = closed.groups[shard.index].seats
        holders = (*self._secret.sample(seats, len(seats)), blob.trainer)
        await self._contributions.fetch(blob.blob_hash, closed.round, holders)
        entry = read_index(self._read(blob.blob_hash))[shard.index]
        # `read_excerpt` checks a stripe against the update's index, so any source will do.
        with suppress(StorageError):
            excerpt = make_excerpt(self._read(entry.blob_hash), place)
            return read_excerpt(excerpt, entry, shard, place)
        members = self._directory.members()
        async with self._small_calls:
            for contact in (members[peer] for peer in holders if peer in members):
                with suppress(PsycheError):
                    excerpt = await self._client.excerpt(contact, entry.blob_hash, place)
                    return read_excerpt(excerpt, entry, shard, place)
        raise Unavailable(f"no peer serves piece {short_id(entry.blob_hash)}")

    def _open(self, closed: ClosedRound, shards: Sequence[int]) -> list[PeerUpdate]:
        """Open a round's accepted updates from the store, with their pieces of these shards."""
        return open_contributions(self._config, self._store, closed, shards)

    def _find_shard(self, of: OpenRound | ClosedRound, index: int) -> Shard:
        return list_shards(self._config.model, of.shard_count)[index]

    def _origin(self, epoch: EpochIndex, index: RoundIndex) -> Origin:
        return Origin(self._run_id, epoch, index, UNIVERSAL, self._schema_hash)

    def _read(self, blob_hash: BlobHash) -> BlobView:
        return read_layout(self._store.read(blob_hash))


def _reduce(mean: WeightedMean, stripe: Stripe, closed: ClosedRound) -> bytes:
    with as_blob_error():
        return mean.reduce(stripe, closed.bits).encode()


async def _gather[ResultT](fetches: Iterable[Awaitable[ResultT]]) -> list[ResultT]:
    """Run fetches concurrently, and leave none running if one fails."""
    tasks = [asyncio.ensure_future(fetch) for fetch in fetches]
    try:
        return [await task for task in tasks]
    finally:
        await cancel_all(tasks)


async def _attempt(fetch: Awaitable[None]) -> tuple[bool, str | None]:
    """Return whether a blob was fetched and is valid, and the fault if it is invalid."""
    try:
        await fetch
    except (Unavailable, StorageError) as error:
        _log.warning("blob of a shard unavailable", cause=str(error))
        return False, None
    except BlobError as error:
        return False, str(error)[:_MAX_FAULT_CHARACTERS]
    return True, None
