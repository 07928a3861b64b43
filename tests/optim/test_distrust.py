"""Votes that pass every count and do harm: who sees it, and what follows."""

from __future__ import annotations

import random
from dataclasses import replace

import numpy as np
import pytest
import torch

from psyche_p2p.codec import SignUpdate
from psyche_p2p.config import OptimizerConfig
from psyche_p2p.ids import PeerId, Tier
from psyche_p2p.model.nn.transformer import initial_model
from psyche_p2p.optim import reputation as distrust
from psyche_p2p.optim.aggregation import Contribution, SignAggregator
from psyche_p2p.optim.optimizer import SignMuon
from psyche_p2p.optim.reputation import (
    FIRST_ROUNDS,
    MOST_ROUNDS,
    Drift,
    GradientSignSample,
    Reputation,
)
from psyche_p2p.wire.messages import MAX_DISTRUSTED
from tests.optim.rounds import MODEL, make_contributions, make_layout

LIAR, HONEST = PeerId("liar"), PeerId("honest")
DOWNHILL, UPHILL = (5100, 4900), (2000, 8000)
LAYOUT, VOTE_SIZE = make_layout(0), 2.0
STEP = 0.1
"""A Muon step, in votes."""


@pytest.mark.parametrize("sampled", [1 << 18, 5000])
def test_votes_are_held_against_the_gradient_where_we_were_silent(
    monkeypatch: pytest.MonkeyPatch, sampled: int
) -> None:
    monkeypatch.setattr(distrust, "_SAMPLED", sampled)
    layout = make_layout(0)
    gradient = torch.randn(layout.size, generator=torch.Generator().manual_seed(0))
    slope = GradientSignSample.of(layout.split(gradient), layout)
    right = -gradient.sign().to(torch.int8).numpy()
    seen, wrong = slope.count(0, right)
    inside = sum(np.prod(one) for name, one in layout.shapes.items() if "proj" in name)
    assert seen == pytest.approx(inside / slope.stride, rel=0.005)
    assert wrong == 0
    assert slope.count(0, -right) == (0, seen)
    middle = layout.size // 2 + 1
    assert slope.count(0, right[:middle])[0] + slope.count(middle, right[middle:])[0] == seen
    own = SignUpdate(np.arange(middle, layout.size, 2), right[middle::2] < 0)
    slope.hide(middle, own.on(slice(middle, layout.size)))
    repeated = np.zeros_like(right)
    repeated[own.positions] = own.signs
    assert slope.count(0, repeated) == (0, 0), "to repeat what we said earns nothing"
    assert slope.count(0, right - repeated)[0] > seen / 2


@pytest.mark.parametrize(("tier", "named"), [(0, ()), (1, (LIAR,)), (2, (LIAR,))])
def test_a_trainer_judges_its_own_tier_and_smaller_ones(tier: int, named: tuple[PeerId]) -> None:
    parameters = dict(initial_model(MODEL, 0, Tier(1)).named_parameters())
    optimizer = SignMuon(OptimizerConfig(), MODEL, parameters, Tier(1))
    optimizer.begin_round(0, 0, 0.01)
    optimizer.step({name: torch.ones_like(one) for name, one in parameters.items()})
    said = [Contribution(Tier(1), optimizer.make_update(0), PeerId("we"))]
    size = make_layout(tier).size
    for peer in (LIAR, HONEST):
        votes = SignUpdate(np.arange(size), np.full(size, peer == HONEST))
        said.append(Contribution(Tier(tier), votes, peer))
    optimizer.apply(0, said, 0.01)
    assert optimizer.distrust.peers == named


def test_distrust_ends_and_lasts_longer_each_time() -> None:
    found, rounds = Reputation(LAYOUT, VOTE_SIZE), [0, 0]
    for index in range(400):
        ways = UPHILL if index % 200 == 100 else DOWNHILL
        found.on_round(index, {LIAR: ways}, {})
        rounds[index // 200] += found.peers == (LIAR,)
    assert FIRST_ROUNDS <= rounds[0] == rounds[1] - FIRST_ROUNDS
    assert found.peers == ()


def test_a_few_votes_prove_nothing_and_a_header_has_room_for_the_worst() -> None:
    found = Reputation(LAYOUT, VOTE_SIZE)
    found.on_round(0, {HONEST: (45, 55)}, {})
    assert HONEST not in found.peers
    found.on_round(1, {PeerId(str(one)): UPHILL for one in range(40)} | {LIAR: (0, 10_000)}, {})
    assert (found.peers[0], len(found.peers)) == (LIAR, MAX_DISTRUSTED)


@pytest.mark.parametrize("shape", [(128, 128), (64, 256), (256, 64)])
@pytest.mark.parametrize("steps", [0, 3, 8])
def test_a_steady_pull_is_measured_through_votes_that_point_anywhere(
    shape: tuple[int, int], steps: int
) -> None:
    """In one round those look like a pull of five steps."""
    random.seed(0)
    rng, drift = np.random.default_rng(0), Drift(*shape)
    pull = np.outer(*(rng.choice([-1, 1], size) for size in shape))
    share = steps * STEP / min(shape) ** 0.5
    for _ in range(60):
        noise = rng.choice([-1, 0, 1], shape, p=[0.04, 0.92, 0.04])
        votes = np.where(rng.random(shape) < share, pull, noise)
        found = drift.follow(torch.from_numpy(votes).float())
    assert found / STEP == pytest.approx(steps, abs=0.4)


@pytest.mark.parametrize(
    ("steps", "named"),
    [
        ((0.1, 0.2, 1.2), ()),
        ((0.1, 0.2, 1.3), (LIAR,)),
        ((1.2, 1.3, 1.6), ()),  # honest peers at a very low learning rate
        ((1.2, 1.3, 2.7), (LIAR,)),
        ((0.0, 1.3, 1.3), ()),  # a liar that keeps still makes nobody seem fast
    ],
)
def test_who_drifts_faster_than_steps_and_than_others_is_named(
    steps: tuple[float, ...], named: tuple[PeerId, ...]
) -> None:
    found, peers = Reputation(LAYOUT, VOTE_SIZE), (PeerId("we"), HONEST, LIAR)
    found.on_round(0, {}, {peer: one * STEP for peer, one in zip(peers, steps, strict=True)})
    assert found.peers == named


def test_untrusted_peers_are_judged_but_do_not_move_the_median() -> None:
    """Still Sybil keys would make honest peers seem to drift."""
    sybils = dict.fromkeys(map(PeerId, "abc"), 0.0) | {LIAR: 4 * STEP}
    found = Reputation(LAYOUT, VOTE_SIZE)
    found.on_round(0, {}, {PeerId("we"): 1.5 * STEP, HONEST: 1.6 * STEP} | sybils, sybils)
    assert found.peers == (LIAR,)


def test_discarded_keys_do_not_crowd_a_contributor_out_of_the_reports() -> None:
    found = Reputation(LAYOUT, VOTE_SIZE)
    for key in range(MAX_DISTRUSTED):
        found.on_other_work(PeerId(str(key)))
    found.on_round(0, {LIAR: DOWNHILL}, {PeerId("we"): 0.0, HONEST: 0.0, LIAR: 4 * STEP})
    assert LIAR in found.peers


def find_named(pushed: str, push: float, usual: float, tier: int = 0) -> set[PeerId]:
    """Of three peers whose votes lead nowhere, and some of them go the same way in every round.

    The shares of these are `usual`, and in some tensors the liar's `push`.
    """
    random.seed(0)
    rng, found = np.random.default_rng(0), Reputation(LAYOUT, VOTE_SIZE)
    way, none = rng.choice([-1, 1], LAYOUT.size), SignUpdate(np.zeros(0, int), np.zeros(0, bool))
    shares = {peer: np.full(LAYOUT.size, usual, float) for peer in (PeerId("we"), HONEST, LIAR)}
    for name, tensor in LAYOUT.split(shares[LIAR]).items():
        tensor[...] = push if pushed in name else usual
    for index in range(80):
        sighting = found.watch(GradientSignSample(0, 1, np.zeros(LAYOUT.size, np.int8)), Tier(tier))
        for peer, share in shares.items():
            noise = rng.choice([-1, 0, 1], LAYOUT.size, p=[0.02, 0.96, 0.02])
            said_n = np.where(rng.random(LAYOUT.size) < share, way, noise).astype(np.int8)
            for place, part in ((0, said_n[:5000]), (5000, said_n[5000:])):
                sighting.observe_signs(Contribution(Tier(0), none, peer), place, part)
        found.on_round(index, sighting.ways, {})
    return set(found.peers)


@pytest.mark.parametrize(
    ("pushed", "push", "usual", "named"),
    [
        (".layers.", 0.2 * STEP, 0, set()),
        (".layers.", 0.7 * STEP, 0, {LIAR}),
        ("lm_head", 1.2 * STEP, 0, set()),  # steps of tokens' rows are four times as long
        ("lm_head", 3 * STEP, 0, {LIAR}),
        ("embed_tokens", 3 * STEP, 0, {LIAR}),
        (".layers.", 1.2 * STEP, 0.8 * STEP, set()),  # honest peers at a very low learning rate
        (".layers.", 2.2 * STEP, 0.8 * STEP, {LIAR}),
    ],
)
def test_who_keeps_pushing_the_same_way_is_named_however_good_its_other_votes_are(
    pushed: str, push: float, usual: float, named: set[PeerId]
) -> None:
    assert find_named(pushed, push, usual) == named


def test_nobody_judges_the_habits_of_a_larger_model() -> None:
    """What only it holds moves less, so it has to ask more often."""
    assert find_named(".layers.", 1.0, 0, tier=1) == set()


def test_other_work_is_remembered_long_however_good_its_votes_are() -> None:
    found, named = Reputation(LAYOUT, VOTE_SIZE), []
    found.on_other_work(LIAR)
    for index in range(MOST_ROUNDS + 1):
        found.on_round(index, {LIAR: DOWNHILL, HONEST: DOWNHILL}, {})
        named.append(found.peers)
    assert named == [(LIAR,)] * MOST_ROUNDS + [()]


def test_who_can_repeat_nobodys_work_names_nobody() -> None:
    """Or machines that compute in unlike ways would leave each other out, and nobody learn."""
    found, speakers = (
        Reputation(LAYOUT, VOTE_SIZE),
        dict.fromkeys((PeerId("we"), HONEST, LIAR), 0.0),
    )
    for index, (peer, named) in enumerate([(LIAR, (LIAR,)), (HONEST, ())]):
        found.on_other_work(peer)
        found.on_round(index, {}, speakers)
        assert found.peers == named


@pytest.mark.parametrize(
    ("peers", "fault_bound", "needed"),
    [(2, 0, 2), (3, 0, 2), (3, 1, 2), (4, 1, 3), (5, 1, 3), (5, 2, 4), (7, 2, 4), (3, 2, 3)],
)
def test_exclusion_takes_a_majority_of_reports_and_two_more_than_f(
    peers: int, fault_bound: int, needed: int
) -> None:
    """Of four, a Byzantine reporter and one honest mistake are not enough. Repeats count once."""
    suspect, *others = make_contributions([0] * peers, seed=3)
    for naming in range(peers):
        said = [replace(one, distrusted=(LIAR, LIAR)) for one in others[:naming]]
        everybody = [replace(suspect, peer=LIAR), *said, *others[naming:]]
        counted = SignAggregator(MODEL, Tier(0)).count(everybody, fault_bound=fault_bound).counted
        assert counted == (naming < needed, *[True] * len(others))
