"""A sharded round on real stores: pieces, sums, and the recomputation of one stripe."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import replace
from pathlib import Path
from random import Random
from types import SimpleNamespace
from typing import Any

import numpy as np
import pytest

from psyche_p2p.blobs import BlobStore, Origin, SealedBlob, read_layout, seal_update
from psyche_p2p.blobs.layout import seal_blob
from psyche_p2p.blobs.shards import PieceEntry, read_index, read_sum, seal_piece, seal_sum
from psyche_p2p.codec import SignUpdate, StripeSum, join_signs
from psyche_p2p.config import run_id
from psyche_p2p.errors import Unavailable
from psyche_p2p.events import Event, Received, Reduced
from psyche_p2p.ids import BatchInterval, BlobHash, EpochIndex, PeerId, RoundIndex, Tier
from psyche_p2p.member.effects import CheckSums, FetchPiece, FetchSum, ReduceShard
from psyche_p2p.member.inputs import Input, PieceFetched, ShardReduced, SumFetched, SumsChecked
from psyche_p2p.model.spec.schema import model_schema, schema_hash
from psyche_p2p.net.bulk.chunks import ChunkReader
from psyche_p2p.node.training.contributions import Contributions
from psyche_p2p.node.training.shards import ShardWork, ShardWorker
from psyche_p2p.optim.aggregation import SignAggregator
from psyche_p2p.train.ipc.rounds import list_shards, open_held, open_signs, store_pieces
from psyche_p2p.wire.messages import AttestedBlob, ShardSum
from psyche_p2p.wire.records import ClosedRound, Group, OpenRound, Slot
from tests.support.codec.builders import make_signs
from tests.support.coordinator.world import identity, make_config

CONFIG = make_config(model={"hidden_size": 32, "intermediate_size": 64, "num_layers": 2})
SCHEMA = schema_hash(model_schema(CONFIG.model))
EPOCH, ROUND, SHARDS = EpochIndex(1), RoundIndex(5), 2
TIERS = (Tier(0), Tier(0), Tier(1), Tier(0))
PEERS = [identity(number).peer_id for number in range(1, len(TIERS) + 1)]
GROUPS = (Group(tuple(PEERS[:2])), Group(tuple(PEERS[2:])))
SLOTS = [
    Slot(BatchInterval(4 * place, 4 * place + 4), peer, tier, None)
    for place, (peer, tier) in enumerate(zip(PEERS, TIERS, strict=True))
]
OPENED = OpenRound(ROUND, BlobHash(bytes(32)), 1, 1, tuple(SLOTS), (), 1, groups=GROUPS)
ORIGIN = Origin(run_id(CONFIG), EPOCH, ROUND, Tier(0), SCHEMA)
SHARD = list_shards(SignAggregator(CONFIG.model, Tier(0)), SHARDS)[1]
Pieces = list[SealedBlob]


def reseal(store: BlobStore, blob: BlobHash) -> SealedBlob:
    view = read_layout(store.read(blob))
    names = [section.name for section in view.header.sections]
    return seal_blob(view.header, list(zip(names, view.sections(), strict=True)))


class Node:
    """One peer's store and `ShardWorker`, whose only source of blobs is another store."""

    def __init__(self, folder: Path, source: BlobStore) -> None:
        self.store = BlobStore.open(folder, 1 << 30)
        self.events: list[Event] = []
        self.tamper: Callable[[bytes], bytes] = lambda excerpt: excerpt
        self.me = identity(9).peer_id
        self.first_sources: set[PeerId] = set()
        self._source = source

    async def fetch(
        self, blob: BlobHash, find: Callable[[], Awaitable[Any]], *, size_bytes: int | None = None
    ) -> None:
        self.first_sources.add((await find())[0])
        if not self.store.has(blob):
            if not self._source.has(blob):
                raise Unavailable("no peer has it")
            self.store.add(reseal(self._source, blob))

    def list_held(self, published: Round) -> set[tuple[int, int]]:
        """Return the place and shard of each piece that is here."""
        rows = enumerate(published.list_pieces())
        return {
            (p, s) for p, row in rows for s in range(SHARDS) if self.store.has(row[s].blob_hash)
        }

    async def excerpt(self, contact: Any, blob_hash: BlobHash, place: int) -> bytes:
        return self.tamper(ChunkReader(self._source).read_excerpt(blob_hash, place))

    def perform(self, effect: ShardWork) -> Any:
        async def scenario() -> Input:
            answers = asyncio.Queue[Input]()

            def dispatch(message: Input | Event) -> None:
                if isinstance(message, Event):
                    self.events.append(message)
                else:
                    answers.put_nowait(message)

            members: Any = SimpleNamespace(members=lambda: {peer: peer for peer in PEERS})
            contributions = Contributions(
                CONFIG, SCHEMA, self.store, self, members, Random(0), dispatch
            )
            worker = ShardWorker(
                CONFIG, self.me, self.store, contributions, self, members, dispatch
            )
            worker.perform(effect)
            await asyncio.gather(*asyncio.all_tasks() - {asyncio.current_task()})
            return await asyncio.wait_for(answers.get(), 60)

        return asyncio.run(scenario())


class Round:
    """Four published updates in two shards."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        self.store = BlobStore.open(folder / "published", 1 << 30)
        accepted = tuple(self.publish(slot) for slot in SLOTS)
        self.closed = ClosedRound(ROUND, 1, 1, accepted, fault_bound=1, groups=GROUPS)

    def publish(
        self,
        slot: Slot,
        change: Callable[[Pieces], Pieces] = lambda pieces: pieces,
        seed: int = 0,
        reported: Sequence[PeerId] = (),
    ) -> AttestedBlob:
        aggregator = SignAggregator(CONFIG.model, slot.tier)
        origin = replace(ORIGIN, tier=slot.tier, batch=slot.batch, producer=slot.trainer)
        signs = draw_signs(slot, seed)
        pieces = change(store_pieces(self.store, aggregator, origin, signs, SHARDS))
        for piece in pieces:
            self.store.add(piece)
        tokens = slot.batch.size * CONFIG.data.sequence_length
        index = seal_update(
            origin, aggregator.layout, pieces, tokens=tokens, loss=2.5, distrusted=tuple(reported)
        )
        blob = self.store.add(index)
        return AttestedBlob(slot.batch, slot.trainer, blob, index.header.payload_hash)

    def node(self, name: str = "node") -> Node:
        return Node(self._folder / name, self.store)

    def reduce(self, name: str = "reducer") -> tuple[Node, ShardSum]:
        node = self.node(name)
        for slot, blob in zip(SLOTS, self.closed.accepted, strict=True):
            assert node.perform(fetch_piece(slot, blob)) == PieceFetched(ROUND, blob, 1, True)
        return node, node.perform(ReduceShard(EPOCH, self.closed, 1)).sum

    def forge(
        self, change: Callable[[list[StripeSum]], list[StripeSum]], origin: Origin = ORIGIN
    ) -> ShardSum:
        """Publish the true sum of shard 1 with other stripes."""
        node, true = self.reduce()
        stripes = list(read_sum(read_layout(node.store.read(true.blob_hash)), SHARD, len(SLOTS)))
        sealed = seal_sum(origin, SHARD, [stripe.encode() for stripe in change(stripes)])
        return ShardSum(1, self.store.add(sealed), sealed.manifest.size_bytes)

    def check(self, node: Node, *sums: ShardSum, stripe: int | None = None) -> Any:
        for named in sums:
            assert node.perform(FetchSum(EPOCH, self.closed, named, ())).is_held
        return node.perform(CheckSums(EPOCH, self.closed, 1, sums, stripe))

    def list_pieces(self) -> list[list[PieceEntry]]:
        views = (read_layout(self.store.read(blob.blob_hash)) for blob in self.closed.accepted)
        return [read_index(view) for view in views]


@pytest.fixture
def published(tmp_path: Path) -> Round:
    return Round(tmp_path)


def draw_signs(slot: Slot, seed: int = 0) -> SignUpdate:
    size = SignAggregator(CONFIG.model, slot.tier).layout.size
    return make_signs(size, np.random.default_rng(seed or slot.batch.end), 0.2)


def fetch_piece(slot: Slot, blob: AttestedBlob) -> FetchPiece:
    return FetchPiece(EPOCH, OPENED, slot, blob, 1, (), None)


def flip_third(stripes: list[StripeSum]) -> list[StripeSum]:
    signs = stripes[2].signs
    return [*stripes[:2], replace(stripes[2], signs=replace(signs, down=~signs.down)), *stripes[3:]]


def test_pieces_join_to_the_update(published: Round) -> None:
    aggregator = SignAggregator(CONFIG.model, Tier(0))
    for slot, blob in zip(SLOTS, published.closed.accepted, strict=True):
        update = open_signs(published.store, aggregator, blob.blob_hash)
        joined, signs = join_signs(list(update.signs.segments())), draw_signs(slot)
        assert np.array_equal(joined.positions, signs.positions)
        assert np.array_equal(joined.down, signs.down)


def test_sum_is_first_asked_of_the_seat_that_the_member_names(published: Round) -> None:
    named, seats = published.forge(lambda stripes: stripes), GROUPS[1].seats[::-1]
    node = published.node()
    assert node.perform(FetchSum(EPOCH, published.closed, named, seats)).is_held
    assert node.first_sources == {seats[0]}


def test_copied_signs_have_the_same_payload_hash(published: Round) -> None:
    first, copy = (published.publish(slot, seed=9) for slot in SLOTS[:2])
    assert first.payload_hash == copy.payload_hash != published.closed.accepted[0].payload_hash


def test_reducers_hold_only_their_pieces_and_seal_the_same_sum(published: Round) -> None:
    (node, first), (_, second) = published.reduce("first"), published.reduce("second")
    assert first == second
    held = [[node.store.has(entry.blob_hash) for entry in row] for row in published.list_pieces()]
    assert held == [[False, True]] * len(SLOTS)
    assert node.store.holders(first.blob_hash) == [ROUND]
    assert [type(event) for event in node.events] == [Received] * len(SLOTS) + [Reduced]


def test_reducing_without_a_piece_fails(published: Round) -> None:
    answer = published.node().perform(ReduceShard(EPOCH, published.closed, 1))
    assert answer == ShardReduced(ROUND, 1, None)


def test_trainer_follows_a_tip_to_the_reporters_shard(published: Round) -> None:
    accepted = (*published.closed.accepted[:3], published.publish(SLOTS[3], reported=PEERS[1:2]))
    published.closed, node = replace(published.closed, accepted=accepted), published.node()
    node.me = PEERS[0]
    node.perform(ReduceShard(EPOCH, published.closed, 0))
    assert node.list_held(published) == {(1, 1)}
    settled = published.closed
    held = open_held(CONFIG, node.store, SignAggregator(CONFIG.model, Tier(0)), settled)
    assert [list(pieces) for _, pieces in held] == [[], [1], [], []]


def test_piece_of_another_shard_is_not_observed(published: Round) -> None:
    """Half of a group can get such an update accepted, and the piece is valid where it belongs."""
    blob = published.publish(SLOTS[0], lambda pieces: [pieces[1], pieces[1]])
    published.store.pin(published.list_pieces()[0][1].blob_hash, ROUND)
    settled = replace(published.closed, accepted=(blob,))
    held = open_held(CONFIG, published.store, SignAggregator(CONFIG.model, Tier(0)), settled)
    assert [list(pieces) for _, pieces in held] == [[1]]


def cut_short(piece: SealedBlob) -> SealedBlob:
    table, stripes = piece.pieces[1:]
    return seal_blob(piece.header, [("table", table), ("stripes", stripes[:-1])])


def flip_bit(piece: SealedBlob) -> SealedBlob:
    table, stripes = piece.pieces[1], bytearray(piece.pieces[2])
    stripes[-2] ^= 1
    return seal_blob(piece.header, [("table", table), ("stripes", stripes)])


def with_stripes(piece: SealedBlob, stripe: bytes) -> SealedBlob:
    table, stripes = seal_sum(ORIGIN, SHARD, [stripe] * len(SHARD.stripes)).pieces[1:]
    return seal_blob(piece.header, [("table", table), ("stripes", stripes)])


LATE_PIECE = seal_piece(replace(ORIGIN, round=RoundIndex(4)), SHARD, draw_signs(SLOTS[0]))


@pytest.mark.parametrize(
    ("change", "fault"),
    [
        (lambda pieces: [*pieces, pieces[0]], "shard_count 3, expected 2"),
        (
            lambda pieces: [pieces[0], LATE_PIECE],
            "not that of the piece of shard 1 of 2 in round 5",
        ),
        (lambda pieces: [pieces[0], cut_short(pieces[1])], "the table lists"),
        (lambda pieces: [pieces[0], flip_bit(pieces[1])], "not what the table's hash says"),
        (lambda pieces: [pieces[0], with_stripes(pieces[1], bytes(40))], "counts"),
        (lambda pieces: [pieces[0], with_stripes(pieces[1], bytes(1 << 15))], "are possible"),
    ],
)
def test_invalid_piece_is_refused_and_not_pinned(
    published: Round, change: Callable[[Pieces], Pieces], fault: str
) -> None:
    node, blob = published.node(), published.publish(SLOTS[0], change)
    answer = node.perform(fetch_piece(SLOTS[0], blob))
    assert not answer.is_held
    assert fault in answer.fault
    assert {held for held in node.store.hashes() if node.store.holders(held)} <= {blob.blob_hash}


def test_withheld_piece_is_no_fault(published: Round) -> None:
    blob = published.closed.accepted[0]
    published.store.remove(published.list_pieces()[0][1].blob_hash)
    answer = published.node().perform(fetch_piece(SLOTS[0], blob))
    assert answer == PieceFetched(ROUND, blob, 1, False)


def push_one_way(stripes: list[StripeSum]) -> list[StripeSum]:
    return [
        replace(
            stripe,
            signs=SignUpdate.of(np.ones(stripe.stripe.largest.size, np.int8)),
            levels=np.full_like(stripe.levels, 200),
        )
        for stripe in stripes
    ]


@pytest.mark.parametrize(
    ("change", "origin", "fault"),
    [
        (list, replace(ORIGIN, round=RoundIndex(4)), "not that of the sum of shard 1"),
        (lambda stripes: stripes[1:], ORIGIN, "stripes, shard 1 has"),
        (lambda stripes: [replace(s, included=(True,) * 5) for s in stripes], ORIGIN, "padding"),
        (lambda stripes: [replace(s, levels=s.levels | 255) for s in stripes], ORIGIN, "further"),
        (push_one_way, ORIGIN, "further"),
    ],
)
def test_invalid_sum_is_refused(
    published: Round,
    change: Callable[[list[StripeSum]], list[StripeSum]],
    origin: Origin,
    fault: str,
) -> None:
    named = published.forge(change, origin)
    answer = published.node().perform(FetchSum(EPOCH, published.closed, named, ()))
    assert answer == SumFetched(ROUND, named, False, answer.fault)
    assert fault in answer.fault


def test_dispute_is_decided_by_one_stripe_without_any_whole_piece(published: Round) -> None:
    node, true, false = published.node(), published.forge(list), published.forge(flip_third)
    assert published.check(node, false, true) == SumsChecked(ROUND, 1, 5, (false,))
    assert not any(node.store.has(row[1].blob_hash) for row in published.list_pieces())


def test_spot_check_refutes_only_the_false_stripe(published: Round) -> None:
    node, true, false = published.node(), published.forge(list), published.forge(flip_third)
    assert published.check(node, false, stripe=3) == SumsChecked(ROUND, 1, 3, ())
    assert published.check(node, false, stripe=5) == SumsChecked(ROUND, 1, 5, (false,))
    drawn = published.check(node, true)
    assert (drawn.stripe % SHARDS, drawn.refuted) == (1, ())


@pytest.mark.parametrize("stripe", [4, 1001])
def test_stripe_outside_the_shard_is_not_checked(published: Round, stripe: int) -> None:
    answer = published.check(published.node(), published.forge(list), stripe=stripe)
    assert answer == SumsChecked(ROUND, 1, None, ())


@pytest.mark.parametrize("offset", [5, -2])
def test_false_excerpt_cannot_refute_a_true_sum(published: Round, offset: int) -> None:
    def tamper(excerpt: bytes) -> bytes:
        changed = bytearray(excerpt)
        changed[offset] ^= 1
        return bytes(changed)

    node = published.node()
    node.tamper = tamper
    assert published.check(node, published.forge(list)) == SumsChecked(ROUND, 1, None, ())
