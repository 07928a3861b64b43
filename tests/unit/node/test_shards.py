"""A sharded round on real stores: pieces, sums, and the recomputation of one stripe."""

import asyncio
import math
import threading
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import replace
from pathlib import Path
from random import Random
from types import SimpleNamespace
from typing import Any
from unittest.mock import Mock

import numpy as np
import pytest

from psyche_p2p.blobs import BlobError, BlobStore, Origin, SealedBlob, read_layout, validate_blob
from psyche_p2p.blobs.layout import seal_blob
from psyche_p2p.blobs.shards import (
    SALT,
    PieceEntry,
    encode_index,
    map_stripes,
    read_index,
    seal_sum,
)
from psyche_p2p.codec import Quantized, Stripe
from psyche_p2p.common.errors import Unavailable
from psyche_p2p.common.events import Event, Received, Reduced
from psyche_p2p.common.ids import BatchInterval, BlobHash, EpochIndex, PeerId, RoundIndex, Tier
from psyche_p2p.config import OptimizerConfig, run_id
from psyche_p2p.member.effects import CheckSums, FetchPiece, FetchSum, ReduceShard
from psyche_p2p.member.inputs import Input, PieceFetched, ShardReduced, SumFetched, SumsChecked
from psyche_p2p.model.spec.schema import model_schema, schema_hash
from psyche_p2p.net.bulk.chunks import ChunkReader
from psyche_p2p.node.jobs.contributions import Contributions
from psyche_p2p.node.jobs.shards import ShardWork, ShardWorker
from psyche_p2p.optim.aggregation import WeightedMean
from psyche_p2p.training.ipc.rounds import list_shards, open_contributions, open_means, read_update
from psyche_p2p.wire.messages import AttestedBlob, Prefix, ShardSum
from psyche_p2p.wire.records import ClosedRound, Group, OpenRound, Slot
from tests.support.blobs.builders import BITS, TRAINER, make_stripes, seal_stripes
from tests.support.blobs.store import list_blobs, list_pinning_rounds
from tests.support.coordinator.world import identity, make_config

CONFIG = make_config(
    model={"hidden_size": 32, "intermediate_size": 64, "num_layers": 2}, optimizer={"name": "adamw"}
)
SCHEMA = schema_hash(model_schema(CONFIG.model))
EPOCH, ROUND, SHARDS = EpochIndex(1), RoundIndex(5), 2
TIERS = (Tier(0), Tier(0), Tier(1), Tier(0))
PEERS = [identity(number).peer_id for number in range(1, len(TIERS) + 1)]
GROUPS = (Group(tuple(PEERS[:2])), Group(tuple(PEERS[2:])))
SLOTS = [
    Slot(BatchInterval(4 * place, 4 * place + 4), peer, tier, None)
    for place, (peer, tier) in enumerate(zip(PEERS, TIERS, strict=True))
]
OPENED = OpenRound(ROUND, BlobHash(bytes(32)), 1, 1, BITS, tuple(SLOTS), (), 1, groups=GROUPS)
ORIGIN = Origin(run_id(CONFIG), EPOCH, ROUND, Tier(0), SCHEMA)
SHARD = list_shards(CONFIG.model, SHARDS)[1]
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
        self.first_sources: set[PeerId] = set()
        self._source = source

    async def add(self, blob: SealedBlob) -> None:
        self.store.add(blob)

    async def fetch(
        self, blob: BlobHash, find: Callable[[], Awaitable[Any]], *, size_bytes: int | None = None
    ) -> None:
        self.first_sources.add((await find())[0])
        if not self.store.has(blob):
            if not self._source.has(blob):
                raise Unavailable("no peer has it")
            self.store.add(reseal(self._source, blob))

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
            contributions = Contributions(CONFIG, self.store, self, members, Random(0), dispatch)
            worker = ShardWorker(CONFIG, self.store, contributions, self, members, dispatch)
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
        self.closed = ClosedRound(ROUND, 1, 1, BITS, accepted, groups=GROUPS)

    def publish(
        self,
        slot: Slot,
        change: Callable[[Pieces], Pieces] = lambda pieces: pieces,
        stripes: Sequence[Quantized] = (),
        claim: Callable[[float], float] = float,
    ) -> AttestedBlob:
        """Publish an update; `claim` maps the squared norm of piece 1 to the one that it states."""
        origin = replace(ORIGIN, tier=slot.tier, batch=slot.batch, producer=slot.trainer)
        stripes = stripes or draw_stripes(slot)
        honest, pieces = seal_stripes(
            stripes, replace(origin, param_round=ROUND), CONFIG.model, SHARDS, tokens=slot.batch.end
        )
        first, second = (e.squared_norm for e in read_index(read_layout(honest.to_bytes())))
        pieces = change(pieces)
        for piece in pieces:
            self.store.add(piece)
        listed = encode_index(pieces, [first, claim(second), 0.0][: len(pieces)])
        header = replace(honest.header, shard_count=len(pieces))
        index = seal_blob(header, [listed, (SALT, honest.pieces[-1])])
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
        self, change: Callable[[list[Quantized]], list[Quantized]], origin: Origin = ORIGIN
    ) -> ShardSum:
        """Publish the true sum of shard 1 with other stripes."""
        node, true = self.reduce()
        encoded = map_stripes(read_layout(node.store.read(true.blob_hash)), SHARD)
        stripes = [Quantized.decode(encoded[s.index], s.count_blocks(0)) for s in SHARD.stripes]
        sealed = seal_sum(origin, SHARD, [stripe.encode() for stripe in change(stripes)])
        return ShardSum(1, self.store.add(sealed), sealed.manifest.size_bytes)

    def check(self, node: Node, *sums: ShardSum, stripe: int | None = None) -> Any:
        for named in sums:
            assert node.perform(FetchSum(EPOCH, self.closed, named, (), OPENED)).is_held
        return node.perform(CheckSums(EPOCH, self.closed, 1, sums, stripe))

    def list_pieces(self) -> list[list[PieceEntry]]:
        views = (read_layout(self.store.read(blob.blob_hash)) for blob in self.closed.accepted)
        return [read_index(view) for view in views]


@pytest.fixture
def published(tmp_path: Path) -> Round:
    return Round(tmp_path)


def draw_stripes(slot: Slot, **options: Any) -> list[Quantized]:
    return make_stripes(CONFIG.model, slot.batch.end, tier=slot.tier, shards=SHARDS, **options)


def fetch_piece(slot: Slot, blob: AttestedBlob) -> FetchPiece:
    return FetchPiece(EPOCH, OPENED, slot, blob, 1, (), None)


def flip_third(stripes: list[Quantized]) -> list[Quantized]:
    return [*stripes[:2], replace(stripes[2], integers_bk=-stripes[2].integers_bk), *stripes[3:]]


def test_pieces_join_to_the_update(published: Round) -> None:
    for slot, blob in zip(SLOTS, published.closed.accepted, strict=True):
        joined = read_update(CONFIG, published.store, blob.blob_hash)
        assert [part.encode() for _, part in joined] == [s.encode() for s in draw_stripes(slot)]


@pytest.mark.slow
@pytest.mark.parametrize("tier", [Tier(0), Tier(2)])
def test_sum_is_the_rounded_mean_and_a_void_shard_has_none(published: Round, tier: Tier) -> None:
    closed = replace(published.closed, sums=(published.forge(list),))
    means = dict(open_means(CONFIG, published.store, closed, tier))
    assert [stripe.index for stripe in means] == [stripe.index for stripe in SHARD.stripes]
    exact = WeightedMean(CONFIG.model, open_contributions(CONFIG, published.store, closed))
    for stripe, mean_n in means.items():
        expected_n = exact.compute(stripe, tier)
        assert np.linalg.norm(mean_n - expected_n) < 0.1 * np.linalg.norm(expected_n)


@pytest.mark.slow
def test_header_names_what_clipping_needs(published: Round) -> None:
    """An update is clipped by its stated steps, but by no more than its trained samples."""
    origin = replace(ORIGIN, batch=BatchInterval(0, 8))
    stripes = make_stripes(CONFIG.model)
    accepted = []
    for prefix in (Prefix(8, steps=3), Prefix(2, steps=5)):
        blob = published.store.add(seal_stripes(stripes, origin, CONFIG.model, prefix=prefix)[0])
        accepted.append(AttestedBlob(BatchInterval(0, 8), TRAINER, blob, blob, 8 - prefix.samples))
    closed = ClosedRound(ROUND, 1, 8, BITS, tuple(accepted))
    muloco = CONFIG.model_copy(update={"optimizer": OptimizerConfig(name="muloco")})
    updates = open_contributions(muloco, published.store, closed)
    assert [update.local_steps for update in updates] == [3, 2]
    assert open_contributions(CONFIG, published.store, closed)[0].local_steps is None


@pytest.mark.slow
def test_sum_is_first_asked_of_the_seat_that_the_member_names(published: Round) -> None:
    named, seats = published.forge(lambda stripes: stripes), GROUPS[1].seats[::-1]
    node = published.node()
    assert node.perform(FetchSum(EPOCH, published.closed, named, seats, OPENED)).is_held
    assert node.first_sources == {seats[0]}


@pytest.mark.slow
@pytest.mark.parametrize("norm", [0.5, 0.0])
def test_equal_updates_have_the_same_payload_hash_unless_zero(
    published: Round, norm: float
) -> None:
    stripes = draw_stripes(SLOTS[0], norm=norm)
    first, copy = (published.publish(slot, stripes=stripes) for slot in SLOTS[:2])
    assert (first.payload_hash == copy.payload_hash) == bool(norm)
    assert published.node().perform(fetch_piece(SLOTS[1], copy)).is_held


@pytest.mark.slow
def test_reducers_hold_only_their_pieces_and_seal_the_same_sum(published: Round) -> None:
    (node, first), (_, second) = published.reduce("first"), published.reduce("second")
    assert first == second
    held = [[node.store.has(entry.blob_hash) for entry in row] for row in published.list_pieces()]
    assert held == [[False, True]] * len(SLOTS)
    assert list_pinning_rounds(node.store, first.blob_hash) == [ROUND]
    assert [type(event) for event in node.events] == [Received] * len(SLOTS) + [Reduced]


@pytest.mark.slow
def test_stripes_are_reduced_in_parallel_to_the_bits_of_one_thread(
    published: Round, monkeypatch: pytest.MonkeyPatch
) -> None:
    mean = WeightedMean(CONFIG.model, open_contributions(CONFIG, published.store, published.closed))
    one_by_one = [mean.reduce(stripe, BITS).encode() for stripe in SHARD.stripes]
    reduce = WeightedMean.reduce
    has_last_ended = threading.Event()

    def hold_back_first(mean: WeightedMean, stripe: Stripe, bits: int) -> Quantized:
        if stripe.index == SHARD.stripes[0].index:
            assert has_last_ended.wait(30)
        reduced = reduce(mean, stripe, bits)
        if stripe.index == SHARD.stripes[-1].index:
            has_last_ended.set()
        return reduced

    monkeypatch.setattr(WeightedMean, "reduce", hold_back_first)
    _, made = published.reduce()
    assert made.blob_hash == seal_sum(ORIGIN, SHARD, one_by_one).blob_hash


def test_reducing_without_a_piece_fails(published: Round) -> None:
    answer = published.node().perform(ReduceShard(EPOCH, published.closed, 1))
    assert answer == ShardReduced(ROUND, 1, None)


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


def a_round_late(piece: SealedBlob) -> SealedBlob:
    table, stripes = piece.pieces[1:]
    return seal_blob(
        replace(piece.header, round=RoundIndex(4)), [("table", table), ("stripes", stripes)]
    )


@pytest.mark.slow
@pytest.mark.parametrize(
    ("change", "fault"),
    [
        (lambda pieces: [*pieces, pieces[0]], "shard_count 3, expected 2"),
        (
            lambda pieces: [pieces[0], a_round_late(pieces[1])],
            "not that of the piece of shard 1 of 2 in round 5",
        ),
        (lambda pieces: [pieces[0], pieces[0]], "not that of the piece of shard 1"),
        (lambda pieces: [pieces[0], cut_short(pieces[1])], "the table lists"),
        (lambda pieces: [pieces[0], flip_bit(pieces[1])], "not what the table's hash says"),
        (lambda pieces: [pieces[0], with_stripes(pieces[1], b"\xff" * 40)], "known bit width"),
        (lambda pieces: [pieces[0], with_stripes(pieces[1], bytes(1 << 15))], "are possible"),
    ],
)
def test_invalid_piece_is_refused_and_not_pinned(
    published: Round, change: Callable[[Pieces], Pieces], fault: str
) -> None:
    node, blob = published.node(), published.publish(SLOTS[0], change)
    answer = node.perform(fetch_piece(SLOTS[0], blob))
    assert not answer.is_held
    assert answer.fault is not None
    assert fault in answer.fault
    assert {held for held in list_blobs(node.store) if list_pinning_rounds(node.store, held)} <= {
        blob.blob_hash
    }


@pytest.mark.slow
@pytest.mark.parametrize(
    ("options", "claim", "fault"),
    [
        ({}, lambda _: math.nan, "negative, huge or not a number"),
        ({}, lambda _: math.inf, "negative, huge or not a number"),
        ({}, lambda true: -true, "negative, huge or not a number"),
        ({"norm": 1.2}, float, "at most 1.125 is allowed"),
        ({"norm": 1.2}, lambda true: true / 100, "the piece's norm is not what its index says"),
        ({"bits": 2}, float, "has 2 bits, the round has 4"),
        ({"bits": 1.2}, float, "has 1.2 bits, the round has 4"),
    ],
)
def test_false_or_excessive_norm_and_other_bits_are_refused(
    published: Round, options: dict[str, Any], claim: Callable[[float], float], fault: str
) -> None:
    blob = published.publish(SLOTS[0], stripes=draw_stripes(SLOTS[0], **options), claim=claim)
    answer = published.node().perform(fetch_piece(SLOTS[0], blob))
    assert not answer.is_held
    assert answer.fault is not None
    assert fault in answer.fault


async def test_index_is_validated_once_for_each_claim(
    published: Round, monkeypatch: pytest.MonkeyPatch
) -> None:
    validate = Mock(wraps=validate_blob)
    monkeypatch.setattr("psyche_p2p.node.jobs.contributions.validate_blob", validate)
    node = published.node()
    members: Any = SimpleNamespace(members=lambda: {peer: peer for peer in PEERS})
    contributions = Contributions(CONFIG, node.store, node, members, Random(0), lambda _: None)
    blob = published.closed.accepted[0]
    accepted = replace(fetch_piece(SLOTS[0], blob), commitment=None)
    await contributions.fetch_index(accepted)
    await contributions.fetch_index(accepted)
    assert validate.call_count == 1

    stolen = replace(blob, batch=SLOTS[1].batch, trainer=SLOTS[1].trainer)
    with pytest.raises(BlobError):
        await contributions.fetch_index(replace(accepted, slot=SLOTS[1], blob=stolen))
    with pytest.raises(BlobError):
        await contributions.fetch_index(replace(accepted, epoch=EpochIndex(EPOCH + 1)))


def test_withheld_piece_is_no_fault(published: Round) -> None:
    blob = published.closed.accepted[0]
    published.store.remove(published.list_pieces()[0][1].blob_hash)
    answer = published.node().perform(fetch_piece(SLOTS[0], blob))
    assert answer == PieceFetched(ROUND, blob, 1, False)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("change", "origin", "fault"),
    [
        (list, replace(ORIGIN, round=RoundIndex(4)), "not that of the sum of shard 1"),
        (lambda stripes: stripes[1:], ORIGIN, "stripes, shard 1 has"),
        (lambda stripes: [replace(s, bits=5) for s in stripes], ORIGIN, "5 bits, the round has 4"),
        (
            lambda stripes: [replace(s, codes_b=s.codes_b + 20) for s in stripes],
            ORIGIN,
            "valid updates give at most 2.25",
        ),
    ],
)
def test_invalid_sum_is_refused(
    published: Round,
    change: Callable[[list[Quantized]], list[Quantized]],
    origin: Origin,
    fault: str,
) -> None:
    named = published.forge(change, origin)
    answer = published.node().perform(FetchSum(EPOCH, published.closed, named, (), None))
    assert answer == SumFetched(ROUND, named, False, answer.fault)
    assert answer.fault is not None
    assert fault in answer.fault


def lengthen_eightfold(stripes: list[Quantized]) -> list[Quantized]:
    return [replace(stripe, codes_b=stripe.codes_b + 12) for stripe in stripes]


@pytest.mark.slow
def test_only_a_witness_bounds_a_sum_by_the_declared_norms(published: Round) -> None:
    request = FetchSum(EPOCH, published.closed, published.forge(lengthen_eightfold), (), None)
    node = published.node()
    assert node.perform(request).is_held
    assert not any(node.store.has(blob.blob_hash) for blob in published.closed.accepted)
    assert "the sum's norm" in node.perform(replace(request, witnessed=OPENED)).fault


@pytest.mark.slow
@pytest.mark.parametrize(("squared_norm", "fault"), [(1.0, "the sum's norm"), (1e6, "is allowed")])
def test_overstated_norm_buys_only_its_trainers_share_of_the_bound(
    published: Round, squared_norm: float, fault: str
) -> None:
    false = published.forge(lengthen_eightfold)
    overstated = published.publish(SLOTS[0], claim=lambda _: squared_norm)
    closed = replace(published.closed, accepted=(overstated, *published.closed.accepted[1:]))
    assert fault in published.node().perform(FetchSum(EPOCH, closed, false, (), OPENED)).fault


@pytest.mark.slow
def test_withheld_index_neither_passes_a_sum_nor_faults_its_signers(published: Round) -> None:
    false = published.forge(lengthen_eightfold)
    published.store.remove(published.closed.accepted[0].blob_hash)
    answer = published.node().perform(FetchSum(EPOCH, published.closed, false, (), OPENED))
    assert answer == SumFetched(ROUND, false, is_held=False)


@pytest.mark.slow
def test_dispute_is_decided_by_one_stripe_without_any_whole_piece(published: Round) -> None:
    node, true, false = published.node(), published.forge(list), published.forge(flip_third)
    assert published.check(node, false, true) == SumsChecked(ROUND, 1, 5, (false,))
    assert not any(node.store.has(row[1].blob_hash) for row in published.list_pieces())


@pytest.mark.slow
def test_spot_check_refutes_only_the_false_stripe(published: Round) -> None:
    node, true, false = published.node(), published.forge(list), published.forge(flip_third)
    assert published.check(node, false, stripe=3) == SumsChecked(ROUND, 1, 3, ())
    assert published.check(node, false, stripe=5) == SumsChecked(ROUND, 1, 5, (false,))
    drawn = published.check(node, true)
    assert (drawn.stripe % SHARDS, drawn.refuted) == (1, ())


@pytest.mark.slow
@pytest.mark.parametrize("stripe", [4, 1001])
def test_stripe_outside_the_shard_is_not_checked(published: Round, stripe: int) -> None:
    answer = published.check(published.node(), published.forge(list), stripe=stripe)
    assert answer == SumsChecked(ROUND, 1, None, ())


@pytest.mark.slow
@pytest.mark.parametrize("offset", [5, -2])
def test_false_excerpt_cannot_refute_a_true_sum(published: Round, offset: int) -> None:
    def tamper(excerpt: bytes) -> bytes:
        changed = bytearray(excerpt)
        changed[offset] ^= 1
        return bytes(changed)

    node = published.node()
    node.tamper = tamper
    assert published.check(node, published.forge(list)) == SumsChecked(ROUND, 1, None, ())
