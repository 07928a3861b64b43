"""Reputation: detecting and reporting harmful updates that pass the public filters."""

from __future__ import annotations

import random
import re
from dataclasses import replace

import numpy as np
import pytest
import torch

from psyche_p2p.codec import SignUpdate
from psyche_p2p.config import OptimizerConfig
from psyche_p2p.ids import PeerId, Tier
from psyche_p2p.model.nn.transformer import initial_model
from psyche_p2p.optim import reputation
from psyche_p2p.optim.aggregation import Contribution, SignAggregator
from psyche_p2p.optim.optimizer import SignMuon
from psyche_p2p.optim.reputation import (
    FIRST_ROUNDS,
    MOST_ROUNDS,
    Drift,
    Gains,
    GradientSignSample,
    Reputation,
)
from psyche_p2p.wire.messages import MAX_DISTRUSTED
from tests.support.optim.rounds import MODEL, make_contributions, make_layout

WE, ATTACKER, HONEST = PeerId("we"), PeerId("attacker"), PeerId("honest")
DOWNHILL = np.array([200, 50])
LAYOUT, SIGNS_A_RATE = make_layout(0), 0.5
STEP = 0.1
"""A Muon step, in signs."""


def make_reputation() -> Reputation:
    return Reputation(np.random.default_rng(1))


def add_round(
    tracker: Reputation, index: int, gains: Gains = DOWNHILL, drift: float = 0
) -> tuple[PeerId, ...]:
    """Add a round of three peers with the attacker's figures, and return the reports."""
    members = {WE: DOWNHILL, HONEST: DOWNHILL, ATTACKER: gains}
    tracker.on_round(index, members, {ATTACKER: drift}, members, SIGNS_A_RATE)
    return tracker.peers


@pytest.mark.parametrize("sampled", [1 << 18, 5000])
def test_signs_are_checked_against_the_unpublished_gradient(
    monkeypatch: pytest.MonkeyPatch, sampled: int
) -> None:
    monkeypatch.setattr(reputation, "_SAMPLED", sampled)
    layout = make_layout(0)
    gradient = torch.randn(layout.size, generator=torch.Generator().manual_seed(0))
    sample = GradientSignSample.of(layout.split(gradient), layout, np.random.default_rng(0))
    right = -gradient.sign().to(torch.int8).numpy()
    seen = sample.count_gains(0, right)
    sizes = [
        sum(np.prod(shape) for name, shape in layout.shapes.items() if re.search(kind, name))
        for kind in ("proj", "embed|lm_head")
    ]
    assert seen * sample.stride == pytest.approx(sizes, rel=0.005)
    assert np.array_equal(sample.count_gains(0, -right), -seen)
    middle = layout.size // 2 + 1
    halves = sample.count_gains(0, right[:middle]) + sample.count_gains(middle, right[middle:])
    assert np.array_equal(halves, seen)
    own = SignUpdate(np.arange(middle, layout.size, 2), right[middle::2] < 0)
    sample.hide(middle, own.on(slice(middle, layout.size)))
    repeated = np.zeros_like(right)
    repeated[own.positions] = own.values
    assert not sample.count_gains(0, repeated).any(), "copying our update earns no credit"
    assert all(sample.count_gains(0, right - repeated) > seen / 2)


@pytest.mark.slow
@pytest.mark.parametrize(("tier", "reported"), [(0, ()), (1, (ATTACKER,)), (2, (ATTACKER,))])
def test_trainer_checks_its_own_tier_and_smaller_ones(tier: int, reported: tuple[PeerId]) -> None:
    parameters = dict(initial_model(MODEL, 0, Tier(1)).named_parameters())
    optimizer = SignMuon(OptimizerConfig(), MODEL, parameters, Tier(1))
    rng, size = np.random.default_rng(0), make_layout(tier).size
    for index in range(12):
        optimizer.begin_round(0, index, 1e-3)
        optimizer.step({name: torch.ones_like(tensor) for name, tensor in parameters.items()})
        optimizer.commit_update(index, SignUpdate(np.zeros(0, int), np.zeros(0, bool)))
        positions = np.flatnonzero(rng.random(size) < 0.01)  # too few for a drift
        updates = [
            Contribution(Tier(tier), SignUpdate(positions, np.full(len(positions), is_down)), peer)
            for peer, is_down in ((WE, True), (HONEST, True), (ATTACKER, False))
        ]
        optimizer.apply(index, updates, 1e-3)
    assert optimizer.reputation.peers == reported


def test_member_is_judged_by_one_machine_a_round_drawn_by_weight() -> None:
    """Summed, three light machines that point downhill would cover the heavy one."""
    tracker, ones = make_reputation(), np.ones(LAYOUT.size, np.int8)
    light = replace(make_contributions([0], seed=0)[0], peer=ATTACKER)
    machines = [light, replace(light, weight=9), replace(light), replace(light)]
    seen = []
    for _ in range(400):
        observation = tracker.watch(GradientSignSample(0, 1, ones[None]), lambda _: True, machines)
        for machine in machines:
            observation.observe_signs(machine, 0, ones[:10] if machine.weight == 1 else -ones[:10])
        seen.append(observation.gains[ATTACKER][0])
    assert set(seen) == {10, -10}
    assert seen.count(-10) == pytest.approx(300, abs=30)


def draw_secrets(rng: np.random.Generator | None) -> tuple[bytes, bytes]:
    """Return an optimizer's secret samples, drawn after seeding every global generator."""
    random.seed(0)
    np.random.seed(0)
    torch.manual_seed(0)
    parameters = dict(initial_model(MODEL, 0, Tier(0)).named_parameters())
    optimizer = SignMuon(OptimizerConfig(), MODEL, parameters, rng=rng)
    offsets = []
    for index in range(8):
        optimizer.begin_round(0, index, 0.01)
        optimizer.step({name: torch.ones_like(tensor) for name, tensor in parameters.items()})
        sample = optimizer._gradient_sample
        assert sample is not None
        offsets.append(sample.first)
    update = replace(make_contributions([0], seed=0)[0], peer=HONEST)
    observation = optimizer.reputation.watch(
        GradientSignSample(0, 1, np.zeros(0, np.int8)), lambda _: True, [update]
    )
    observation.observe_matrix(update, 0, np.zeros((8, 8), np.float32))
    (drift,) = observation.trackers[HONEST].values()
    return bytes(offsets), drift._right_c.tobytes()


def test_secret_samples_ignore_global_seeds(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(reputation, "_SAMPLED", LAYOUT.size // 100)
    for first, second in zip(draw_secrets(None), draw_secrets(None), strict=True):
        assert first != second


def test_secret_samples_follow_the_injected_generator(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(reputation, "_SAMPLED", LAYOUT.size // 100)
    first, again, other = (draw_secrets(np.random.default_rng(seed)) for seed in (1, 1, 2))
    assert first == again != other


def test_report_expires_and_doubles_on_repeat() -> None:
    tracker = make_reputation()
    reports = [add_round(tracker, index, drift=index % 100 == 10) for index in range(200)]
    assert reports[:100].count((ATTACKER,)) == FIRST_ROUNDS
    assert reports[100:].count((ATTACKER,)) == 2 * FIRST_ROUNDS


@pytest.mark.parametrize("gains", [(-5, 9000), (9000, -5), (-9000, 0)], ids=str)
def test_ten_uphill_rounds_in_either_kind_of_tensor_are_reported(gains: tuple[int, int]) -> None:
    tracker = make_reputation()
    reports = [add_round(tracker, index, np.array(gains)) for index in range(10)]
    assert reports == [()] * 9 + [(ATTACKER,)]


@pytest.mark.slow
def test_noisy_judge_does_not_report_a_peer_that_is_downhill_on_average() -> None:
    """A third of the rounds look uphill, as they may to a judge with a single sample."""
    tracker, rng = make_reputation(), np.random.default_rng(0)
    rounds = rng.normal(400, 1000, (3000, 2)).astype(int)
    assert not any(add_round(tracker, index, gains) for index, gains in enumerate(rounds))


@pytest.mark.parametrize("attack", ["uphill", "drift"])
def test_one_stripe_is_enough_for_a_report(attack: str) -> None:
    tracker, rng = make_reputation(), np.random.default_rng(0)
    name = "model.layers.1.mlp.up_proj.weight"
    place, shape = LAYOUT.parts[name].start, LAYOUT.shapes[name]
    updates = [replace(make_contributions([0], seed=0)[0], peer=p) for p in (HONEST, ATTACKER)]
    for index in range(12):
        gradient = rng.choice([-1, 1], shape)
        sample = GradientSignSample.of({name: torch.tensor(gradient)}, LAYOUT, rng)
        honest = -gradient * (rng.random(shape) < 0.1)
        poisoned = -honest if attack == "uphill" else np.where(honest == 0, 1, honest)
        seen = tracker.watch(sample, lambda _: True, updates)
        for update, signs in zip(updates, (honest, poisoned), strict=True):
            seen.observe_signs(update, place, signs.astype(np.int8).ravel())
            seen.observe_matrix(update, place, np.array(signs, np.float32))
        tracker.on_round(index, seen.gains, seen.drifts, seen.gains, SIGNS_A_RATE)
    assert tracker.peers == (ATTACKER,)


@pytest.mark.slow
@pytest.mark.parametrize("shape", [(128, 128), (64, 256), (256, 64)])
@pytest.mark.parametrize("steps", [0, 3, 8])
def test_drift_is_measured_through_noise(shape: tuple[int, int], steps: int) -> None:
    """In a single round the noise alone looks like a drift of five steps."""
    rng, drift = np.random.default_rng(0), Drift(*shape, np.random.default_rng(1))
    pull = np.outer(*(rng.choice([-1, 1], size) for size in shape))
    share = steps * STEP / min(shape) ** 0.5
    for _ in range(120):
        noise = rng.choice([-1, 0, 1], shape, p=[0.04, 0.92, 0.04])
        signs = np.where(rng.random(shape) < share, pull, noise)
        measured = drift.follow(torch.from_numpy(signs).float())
    assert measured / STEP == pytest.approx(steps, abs=0.4)


@pytest.mark.parametrize(("steps", "reported"), [(1.9, ()), (2.1, (ATTACKER,))])
def test_drift_above_two_steps_is_reported(steps: float, reported: tuple[PeerId, ...]) -> None:
    assert add_round(make_reputation(), 0, drift=steps * STEP) == reported


def test_discarded_keys_do_not_crowd_a_contributor_out_of_the_reports() -> None:
    tracker = make_reputation()
    for key in range(MAX_DISTRUSTED):
        tracker.on_failed_audit(PeerId(str(key)))
    add_round(tracker, 0)
    late = PeerId("late")
    tracker.on_round(1, {late: DOWNHILL}, {late: 4 * STEP}, (), SIGNS_A_RATE)
    assert (tracker.peers[0], len(tracker.peers)) == (late, MAX_DISTRUSTED)


def test_failed_audit_is_reported_for_the_maximum_duration() -> None:
    tracker = make_reputation()
    tracker.on_failed_audit(ATTACKER)
    reported = [add_round(tracker, index) for index in range(MOST_ROUNDS + 1)]
    assert reported == [(ATTACKER,)] * MOST_ROUNDS + [()]


def test_audits_are_ignored_if_most_peers_fail_them() -> None:
    """Otherwise machines with different numerics would exclude each other and stall the run."""
    tracker = make_reputation()
    for index, (peer, reported) in enumerate([(ATTACKER, (ATTACKER,)), (HONEST, ())]):
        tracker.on_failed_audit(peer)
        assert add_round(tracker, index) == reported


@pytest.mark.slow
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
        updates = [replace(update, distrusted=(ATTACKER, ATTACKER)) for update in others[:naming]]
        contributions = [replace(suspect, peer=ATTACKER), *updates, *others[naming:]]
        included = (
            SignAggregator(MODEL, Tier(0))
            .aggregate(contributions, fault_bound=fault_bound)
            .included
        )
        assert included == (naming < needed, *[True] * len(others))
