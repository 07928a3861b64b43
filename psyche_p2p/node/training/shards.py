"""The node's work in a sharded round: it fetches pieces and sums, reduces, and checks sums.

Each of the member's effects runs in its own task and gets one answer. The arithmetic runs in a
thread of this process, so it neither waits for the trainer nor needs one.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterator, Sequence
from contextlib import suppress
from dataclasses import replace
from typing import Protocol, TypeAlias

from psyche_p2p import events
from psyche_p2p.blobs import BlobError, BlobStore, BlobView, Origin, read_layout
from psyche_p2p.blobs.shards import (
    HEADER_BYTES,
    SUM_BITS,
    Shard,
    StripedSigns,
    check_sum,
    make_excerpt,
    read_excerpt,
    read_index,
    read_sum,
    seal_sum,
    split_stripes,
)
from psyche_p2p.codec import SignSource, Stripe, StripeSum
from psyche_p2p.config import RunConfig, run_id
from psyche_p2p.errors import PsycheError, StorageError, Unavailable
from psyche_p2p.hashing import hash_bytes
from psyche_p2p.ids import BlobHash, EpochIndex, PeerId, RoundIndex, short_id
from psyche_p2p.log import get_logger
from psyche_p2p.member.effects import CheckSums, FetchPiece, FetchSum, ReduceShard
from psyche_p2p.member.inputs import Input, PieceFetched, ShardReduced, SumFetched, SumsChecked
from psyche_p2p.model.spec.schema import model_schema, schema_hash
from psyche_p2p.model.spec.tiers import UNIVERSAL
from psyche_p2p.net.bulk.client import Contact
from psyche_p2p.net.tasks import Watchdog, cancel_all
from psyche_p2p.node.training.contributions import Contributions, Members, require_size
from psyche_p2p.optim.aggregation import Contribution, SignAggregator, is_too_sharp
from psyche_p2p.optim.tips import draw_tips
from psyche_p2p.train.ipc.rounds import list_shards, open_contributions
from psyche_p2p.wire.messages import AttestedBlob, ShardSum
from psyche_p2p.wire.records import ClosedRound, OpenRound

ShardWork: TypeAlias = FetchPiece | ReduceShard | FetchSum | CheckSums
_CHECK_S = 30.0
"""The time to gather one stripe of every update."""
_EXCERPTS_AT_ONCE = 8  # a server takes 16 calls of one caller
_MAX_FAULT_CHARACTERS = 400
_log = get_logger(__name__)


class ExcerptClient(Protocol):
    """The subset of `BulkClient` that fetches one stripe of a piece."""

    async def excerpt(self, contact: Contact, blob_hash: BlobHash, place: int) -> bytes:
        """Fetch a piece's table and one stripe, unverified."""


class ShardWorker:
    """Executor of the member's effects on pieces and sums."""

    def __init__(
        self,
        config: RunConfig,
        me: PeerId,
        store: BlobStore,
        contributions: Contributions,
        client: ExcerptClient,
        directory: Members,
        dispatch: Callable[[Input | events.Event], None],
    ) -> None:
        self._config = config
        self._me = me
        self._tipped_round = -1
        self._run_id = run_id(config)
        self._schema_hash = schema_hash(model_schema(config.model))
        self._aggregator = SignAggregator(config.model, UNIVERSAL)
        self._store = store
        self._contributions = contributions
        self._client = client
        self._directory = directory
        self._dispatch = dispatch
        self._excerpt_calls = asyncio.Semaphore(_EXCERPTS_AT_ONCE)
        self._secret = contributions.entropy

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
        if isinstance(effect, FetchSum | ReduceShard) and effect.closed.round > self._tipped_round:
            self._tipped_round = effect.closed.round
            start(self._follow_tips(effect.closed), RoundIndex(effect.closed.round + 1))

    async def _fetch_piece(self, request: FetchPiece) -> None:
        index, blob, shard = request.opened.round, request.blob, request.shard

        async def fetch() -> None:
            await self._contributions.fetch_index(request)
            await self._contributions.fetch_piece(blob.blob_hash, shard, index, request.holders)

        self._dispatch(PieceFetched(index, blob, shard, *await _attempt(fetch())))

    async def _follow_tips(self, closed: ClosedRound) -> None:
        """Fetch other shards' pieces for the trainer's private tests; applying does not wait."""
        trainers = [blob.trainer for blob in closed.accepted]
        if self._me not in trainers:
            return
        seats = {peer: shard for shard, group in enumerate(closed.groups) for peer in group.seats}
        with suppress(StorageError, Unavailable, BlobError):
            await self._contributions.fetch_indexes(closed, closed.round)
            updates = await asyncio.to_thread(self._open, closed, ())
            own = trainers.index(self._me)
            tips = draw_tips(updates, list(map(seats.get, trainers)), own, self._secret)
            fetch = self._contributions.fetch_pieces
            fetches = (fetch(closed, closed.accepted[i], closed.round, [of]) for i, of in tips)
            await asyncio.gather(*map(_attempt, fetches))

    async def _fetch_sum(self, request: FetchSum) -> None:
        closed, named = request.closed, request.sum
        shard = self._find_shard(closed, named.shard)

        def check(data: memoryview) -> None:
            view = read_layout(data, HEADER_BYTES)
            check_sum(view, self._origin(request.epoch, closed.round), shard)
            if any(map(is_too_sharp, read_sum(view, shard, len(closed.accepted)))):
                raise BlobError("the sum moves further than all its updates together could")

        async def fetch() -> None:
            require_size(named.size_bytes, shard.bound_bytes(SUM_BITS))
            await self._contributions.fetch_valid(
                named.blob_hash, named.size_bytes, closed.round, request.holders, check
            )

        self._dispatch(SumFetched(closed.round, named, *await _attempt(fetch())))

    async def _reduce_shard(self, request: ReduceShard) -> None:
        closed, clock = request.closed, asyncio.get_running_loop().time
        began_s, made = clock(), None
        try:
            made = await self._make_sum(request)
        except (StorageError, Unavailable, BlobError) as error:
            _log.warning("shard not reduced", round=closed.round, cause=str(error))
        else:
            counts = len(closed.accepted), made.size_bytes
            self._dispatch(events.Reduced(closed.round, request.shard, *counts, clock() - began_s))
        self._dispatch(ShardReduced(closed.round, request.shard, made))

    async def _make_sum(self, request: ReduceShard) -> ShardSum:
        closed, shard = request.closed, self._find_shard(request.closed, request.shard)
        updates = await asyncio.to_thread(self._open, closed, (shard.index,))
        encoded, stripes = map(StripeSum.encode, self._reduce(closed, updates, shard.stripes)), []
        # a stripe at a time, so that a cancellation does not wait for the whole shard
        while (stripe := await asyncio.to_thread(next, encoded, None)) is not None:
            stripes.append(stripe)
        origin = self._origin(request.epoch, closed.round)
        sealed = await asyncio.to_thread(seal_sum, origin, shard, stripes)
        await self._contributions.keep_in_thread(sealed.blob_hash, closed.round)
        await asyncio.to_thread(self._store.add, sealed)
        return ShardSum(shard.index, sealed.blob_hash, sealed.manifest.size_bytes)

    async def _check_sums(self, request: CheckSums) -> None:
        closed, stripe, refuted = request.closed, None, tuple[ShardSum, ...]()
        shard = self._find_shard(closed, request.shard)
        try:
            tables = [
                [claimed for claimed, _ in split_stripes(self._read(named.blob_hash))]
                for named in request.sums
            ]
            if (place := self._choose_place(request.stripe, shard, tables)) is not None:
                true_hash = await self._recompute(closed, shard, place)
                pairs = zip(request.sums, tables, strict=True)
                refuted = tuple(named for named, table in pairs if table[place] != true_hash)
                stripe = shard.index + place * shard.count
        except (StorageError, Unavailable, BlobError, asyncio.TimeoutError) as error:
            _log.info("sum not checked", round=closed.round, cause=str(error) or "too slow")
        self._dispatch(SumsChecked(closed.round, shard.index, stripe, refuted))

    def _choose_place(
        self, stripe: int | None, shard: Shard, tables: Sequence[Sequence[BlobHash]]
    ) -> int | None:
        """Return the place in its shard of the given stripe, a disputed one or a random one."""
        places = range(len(shard.stripes))
        if stripe is not None:
            place, owner = divmod(stripe, shard.count)
            return place if owner == shard.index and place in places else None
        disputed = (place for place in places if len({table[place] for table in tables}) > 1)
        return next(disputed, self._secret.choice(places) if places else None)

    async def _recompute(self, closed: ClosedRound, shard: Shard, place: int) -> bytes:
        """Return the hash of one stripe's true sum, from that stripe of every update."""
        fetches = [
            asyncio.ensure_future(self._fetch_stripe(closed, blob, shard, place))
            for blob in closed.accepted
        ]
        try:
            with Watchdog(_CHECK_S):
                parts = [await fetch for fetch in fetches]
        finally:
            await cancel_all(fetches)
        stripe = shard.stripes[place]

        def compute() -> bytes:
            updates = [
                replace(update, signs=StripedSigns(update.tier, [(stripe, data)]))
                for update, data in zip(self._open(closed, ()), parts, strict=True)
            ]
            return hash_bytes(next(self._reduce(closed, updates, [stripe])).encode())

        return await asyncio.to_thread(compute)

    async def _fetch_stripe(
        self, closed: ClosedRound, blob: AttestedBlob, shard: Shard, place: int
    ) -> memoryview:
        """Return one stripe of an accepted update, from the store, a reducer or its trainer."""
        seats = closed.groups[shard.index].seats
        holders = (*self._secret.sample(seats, len(seats)), blob.trainer)
        await self._contributions.fetch(blob.blob_hash, closed.round, holders)
        entry = read_index(self._read(blob.blob_hash))[shard.index]
        with suppress(StorageError):
            excerpt = make_excerpt(self._read(entry.blob_hash), place)
            return read_excerpt(excerpt, entry, shard, place)
        members = self._directory.members()
        async with self._excerpt_calls:
            for contact in (members[peer] for peer in holders if peer in members):
                with suppress(PsycheError):
                    excerpt = await self._client.excerpt(contact, entry.blob_hash, place)
                    return read_excerpt(excerpt, entry, shard, place)
        raise Unavailable(f"no peer serves piece {short_id(entry.blob_hash)}")

    def _open(self, closed: ClosedRound, shards: Sequence[int]) -> list[Contribution[SignSource]]:
        return open_contributions(self._config, self._store, self._aggregator, closed, shards)

    def _reduce(
        self,
        closed: ClosedRound,
        updates: Sequence[Contribution[SignSource]],
        stripes: Sequence[Stripe],
    ) -> Iterator[StripeSum]:
        return self._aggregator.reduce(
            updates,
            stripes,
            fault_bound=closed.fault_bound,
            missing_samples=closed.missing_samples,
            local_steps=self._config.optimizer.local_steps * closed.stretch,
        )

    def _find_shard(self, of: OpenRound | ClosedRound, index: int) -> Shard:
        return list_shards(self._aggregator, of.shard_count)[index]

    def _origin(self, epoch: EpochIndex, index: RoundIndex) -> Origin:
        return Origin(self._run_id, epoch, index, UNIVERSAL, self._schema_hash)

    def _read(self, blob_hash: BlobHash) -> BlobView:
        return read_layout(self._store.read(blob_hash))


async def _attempt(fetch: Awaitable[None]) -> tuple[bool, str]:
    """Return whether a blob was fetched and is valid, and the fault if it is invalid."""
    try:
        await fetch
    except (Unavailable, StorageError) as error:
        _log.warning("blob of a shard unavailable", cause=str(error))
        return False, ""
    except BlobError as error:
        return False, str(error)[:_MAX_FAULT_CHARACTERS]
    return True, ""
