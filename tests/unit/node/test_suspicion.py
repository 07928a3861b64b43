"""Suspicion: the cosines between updates, and whom they have audited next."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

import pytest

from psyche_p2p.blobs import BlobError, BlobStore, read_layout
from psyche_p2p.blobs.shards import read_index
from psyche_p2p.common.ids import PeerId, RoundIndex, Tier
from psyche_p2p.node.jobs.suspicion import Suspicion, measure_cosines
from psyche_p2p.optim.aggregation import list_stripes
from psyche_p2p.wire import AttestedBlob
from psyche_p2p.wire.records import ClosedRound, Group
from tests.support.blobs.builders import BITS, MODEL, ORIGIN, make_stripes, seal_stripes
from tests.support.coordinator.world import identity, make_config

CONFIG = make_config().model_copy(update={"model": MODEL})
ME, *OTHERS, SABOTEUR = (identity(index).peer_id for index in range(1, 5))


def store_round(store: BlobStore, shards: int, tier: int) -> ClosedRound:
    """Store equal updates, but for the saboteur's negated one; its tier is 0, the others' this."""
    accepted = []
    for peer in (ME, *OTHERS, SABOTEUR):
        own = Tier(0 if peer == SABOTEUR else tier)
        stripes = make_stripes(shards=shards)
        sign = -1 if peer == SABOTEUR else 1
        parts = [
            replace(part, codes_b=part.codes_b[:count], integers_bk=sign * part.integers_bk[:count])
            for part, small in zip(stripes, make_stripes(tier=own, shards=shards), strict=True)
            for count in [len(small.codes_b)]
        ]
        origin = replace(ORIGIN, producer=peer, tier=own)
        sealed, pieces = seal_stripes(parts, origin, shards=shards)
        for piece in pieces[1:]:  # we reduce the last shard only
            store.add(piece)
        assert origin.batch is not None
        accepted.append(
            AttestedBlob(origin.batch, peer, store.add(sealed), sealed.header.payload_hash)
        )
    groups = (Group(tuple(OTHERS)), Group((ME, SABOTEUR))) if shards > 1 else ()
    return ClosedRound(ORIGIN.round, 0, 1, BITS, tuple(accepted), groups=groups)


@pytest.mark.parametrize(("shards", "tier"), [(1, 0), (1, 1), (2, 0), (2, 1)])
def test_negated_update_opposes_the_others(tmp_path: Path, shards: int, tier: int) -> None:
    store = BlobStore.open(tmp_path, 1 << 30)
    closed = store_round(store, shards, tier)
    for index in range(4):  # each looks at another stripe
        cosines = measure_cosines(CONFIG, store, replace(closed, round=RoundIndex(index)), ME)
        assert cosines == pytest.approx({**dict.fromkeys((ME, *OTHERS), 1), SABOTEUR: -1})


def test_only_the_compared_stripe_is_read_and_it_is_verified(tmp_path: Path) -> None:
    store = BlobStore.open(tmp_path, 1 << 30)
    closed = store_round(store, 2, 0)
    index = read_layout(store.read(closed.accepted[0].blob_hash))
    path = store.folders.blob(read_index(index)[1].blob_hash)
    data = bytearray(path.read_bytes())
    data[-1] ^= 1  # in the last stripe of our shard
    path.chmod(0o644)
    path.write_bytes(data)
    last = len(list_stripes(MODEL, 2)[1::2]) - 1
    assert measure_cosines(CONFIG, store, replace(closed, round=RoundIndex(0)), ME)
    with pytest.raises(BlobError, match=f"stripe {last} is not what the table's hash says"):
        measure_cosines(CONFIG, store, replace(closed, round=RoundIndex(last)), ME)


def test_lone_update_and_peer_without_a_shard_have_no_cosines(tmp_path: Path) -> None:
    store = BlobStore.open(tmp_path, 1 << 30)
    closed = store_round(store, 2, 0)
    assert measure_cosines(CONFIG, store, replace(closed, accepted=closed.accepted[:1]), ME) == {}
    assert measure_cosines(CONFIG, store, closed, identity(9).peer_id) == {}


def watch(suspicion: Suspicion, rounds: range, *cosines: float) -> dict[int, PeerId]:
    """Return the suspects by round, while the saboteur's cosine cycles through these."""
    seen = ({ME: 0.3, SABOTEUR: cosines[index % len(cosines)]} for index in rounds)
    found = zip(rounds, map(suspicion.on_round, map(RoundIndex, rounds), seen), strict=True)
    return {index: peer for index, peer in found if peer is not None}


def test_only_persistent_opposition_is_suspect() -> None:
    assert watch(Suspicion(), range(50), -0.9, -0.9, -0.9, -0.9, 0.01) == {}
    assert watch(Suspicion(), range(10), -0.01) == {4: SABOTEUR}


def test_false_alarms_double_the_rest_until_an_audit_fails() -> None:
    suspicion = Suspicion()
    assert list(watch(suspicion, range(100), -0.5)) == [4, 12, 28, 60]
    suspicion.on_confirmed()
    assert list(watch(suspicion, range(100, 140), -0.5)) == [124, 132]


def test_loss_jump_has_the_least_agreeing_trainer_audited_once() -> None:
    suspicion = Suspicion()
    suspicion.on_loss_jump()
    assert watch(suspicion, range(50), 0.2) == {0: SABOTEUR}
