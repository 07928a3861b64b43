"""Who hands in noise, copies or next to nothing is looked at first."""

from __future__ import annotations

import numpy as np
import pytest
from numpy.typing import NDArray

from psyche_p2p.blobs import Origin, Update
from psyche_p2p.blobs.anomaly_score import most_anomalous_peer
from psyche_p2p.blobs.layout import draft_header
from psyche_p2p.codec import SignUpdate, VectorLayout
from psyche_p2p.identity import Identity
from psyche_p2p.ids import BatchInterval, EpochIndex, PeerId, RoundIndex, RunId, SchemaHash, Tier
from psyche_p2p.wire import BlobKind

ROUNDS, SIZE = 4, 20_000
LAYOUT = VectorLayout({"weight": (SIZE,)})
PEERS = [Identity.from_seed(bytes([seed]) * 32).peer_id for seed in range(5)]
LIAR = PEERS[2]


def update(peer: PeerId, index: int, wishes: NDArray[np.float64]) -> Update:
    """Votes wherever somebody wishes much."""
    positions = np.flatnonzero(abs(wishes) > 2)
    origin = Origin(
        RunId(bytes(32)),
        EpochIndex(0),
        RoundIndex(index),
        Tier(0),
        SchemaHash(bytes(32)),
        BatchInterval(0, 1),
        peer,
    )
    header = draft_header(BlobKind.UPDATE, origin, ())
    return Update(header, LAYOUT, SignUpdate(positions, wishes[positions] < 0))


def play(lie: str, likeness: float = 1.0) -> PeerId | None:
    """Rounds of trainers who wish for more or less the same, but for one of them.

    There is less to wish for in the first, since all memory has just ended.
    """
    rng = np.random.default_rng(1)
    common = rng.normal(size=SIZE) * likeness
    rounds, last, due = [], np.zeros(SIZE), common + rng.normal(size=SIZE)
    for index in range(ROUNDS):
        strength = 1 if index else 0.4
        batches = {peer: rng.normal(size=SIZE) for peer in PEERS}
        wishes = {peer: (common + batch) * strength for peer, batch in batches.items()}
        another = batches[PEERS[-index % len(PEERS)]]
        lies = {
            "noise": rng.normal(size=SIZE) * 2**0.5,
            "the opposite": -wishes[LIAR],
            "hardly anything": wishes[LIAR] / 2,
            "the same again": last if index else wishes[LIAR],
            "a push": np.where(np.arange(SIZE) % 50, wishes[LIAR], -3.0),
            "a copy": wishes[PEERS[0]] * 1.01,
            "a round late": due,
            "another's batch": (common + 0.8 * another + 0.6 * batches[LIAR]) * strength,
        }
        due = wishes[LIAR]
        last = wishes[LIAR] = lies[lie]
        rounds.append({peer: update(peer, index, one) for peer, one in wishes.items()})
    return most_anomalous_peer(rounds, frozenset(PEERS))


@pytest.mark.parametrize(
    "lie", ["noise", "the opposite", "hardly anything", "the same again", "a round late"]
)
def test_whoever_does_no_work_is_the_oddest(lie: str) -> None:
    assert play(lie) == LIAR


def test_whoever_trains_on_others_batches_stands_out_once_trainers_disagree() -> None:
    assert play("another's batch", likeness=0.3) == LIAR


def test_whoever_pushes_beside_its_work_stands_out_by_repeating_itself() -> None:
    assert play("a push", likeness=0.15) == LIAR


def test_of_two_alike_it_is_one() -> None:
    assert play("a copy") in (LIAR, PEERS[0])


def test_of_nobody_nothing_is_known() -> None:
    assert most_anomalous_peer([{}], frozenset(PEERS)) is None
