"""Lies are votes that everybody would take for work, and differ from it."""

from __future__ import annotations

import numpy as np
import pytest
from lab.attacks.poisoning import LIES

from psyche_p2p.codec import SignUpdate, VectorLayout, decode_signs, encode_signs
from psyche_p2p.ids import Tier
from psyche_p2p.optim import aggregation as counting
from tests.optim.rounds import MODEL, make_contributions, make_layout

PUSHED = {
    "embedding": "model.embed_tokens.weight",
    "one-matrix": "model.layers.1.self_attn.o_proj.weight",
    "norms": "model.norm.weight",
}
COVERED = [name for name in LIES if name.startswith("covered-")]
LAYOUT = VectorLayout.of(dict(zip(PUSHED.values(), [(40, 16), (16, 16), (2000,)], strict=True)))


def some_votes(seed: int) -> SignUpdate:
    generator = np.random.default_rng(seed)
    positions = np.sort(generator.choice(LAYOUT.size, 200, replace=False))
    return SignUpdate(positions, generator.random(200) < 1 / 2)


def tell(name: str) -> tuple[SignUpdate, SignUpdate]:
    """Honest votes, and what others read in their place."""
    honest, others = some_votes(0), [some_votes(1), some_votes(2)]
    lie = LIES[name](honest, others, LAYOUT)
    read = decode_signs(encode_signs(lie, LAYOUT.size), LAYOUT.size)
    assert np.array_equal(read.positions, lie.positions)
    return honest, read


@pytest.mark.parametrize(
    "name", sorted(LIES.keys() - {*PUSHED, *COVERED, "half-down", "mostly-down"})
)
def test_a_lie_is_well_formed_and_says_no_more_than_the_truth(name: str) -> None:
    honest, lie = tell(name)
    assert 0.9 * len(honest) < len(lie) <= len(honest)
    same = np.intersect1d(2 * lie.positions + lie.down, 2 * honest.positions + honest.down)
    assert len(same) < 0.7 * len(honest)


def test_half_a_push_leaves_every_other_vote_as_it_was() -> None:
    honest, lie = tell("half-down")
    assert np.array_equal(lie.positions, honest.positions)
    assert np.array_equal(lie.down[::2], honest.down[::2])
    assert lie.down[1::2].all()


def test_most_of_a_push_is_honest_wherever_others_vote() -> None:
    honest, lie = tell("mostly-down")
    is_seen = np.isin(honest.positions, [some_votes(1).positions, some_votes(2).positions])
    assert np.array_equal(lie.positions, honest.positions)
    assert np.array_equal(lie.down[is_seen], honest.down[is_seen])
    assert lie.down[~is_seen].mean() == pytest.approx(7 / 8, abs=0.05)


@pytest.mark.parametrize("name", PUSHED)
def test_a_push_takes_a_whole_tensor_and_nothing_else(name: str) -> None:
    honest, lie = tell(name)
    for tensor, part in LAYOUT.parts.items():
        said, true = lie.on(part), honest.on(part)
        if tensor == PUSHED[name]:
            assert said.down.sum() == part.stop - part.start
        else:
            assert np.array_equal(said.positions, true.positions)
            assert np.array_equal(said.down, true.down)


@pytest.mark.parametrize("name", COVERED)
def test_a_covered_push_passes_every_rule_that_only_counts_votes(
    name: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    honest, *others = make_contributions([0, 0, 0], seed=1)
    lie = LIES[name](honest.votes, [one.votes for one in others], make_layout(0))
    unheard = np.setdiff1d(lie.positions, np.concatenate([one.votes.positions for one in others]))
    assert len(unheard) > len(lie) / (5 if name == "covered-fainter" else 4)
    contributions = [counting.Contribution(Tier(0), lie), *others]
    counter = counting.SignAggregator(MODEL, Tier(0))
    assert counter.count(contributions).counted[0] is (name != "covered-pair")
    monkeypatch.setattr(counting, "FREE_SHARPNESS", 100)
    assert all(counter.count(contributions).counted)
