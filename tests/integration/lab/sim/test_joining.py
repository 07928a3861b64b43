"""Peers join a run that has begun."""

from statistics import median

import pytest
from lab.attacks.catalogue import Attack
from lab.sim.duties import stub_param_roots
from lab.sim.network import LinkModel
from lab.sim.schedule import Schedule
from lab.sim.world import World

from psyche_p2p.coordinator import committee_at
from tests.support.lab.fairness import list_durations_ms, with_training_time

LIMIT_MS = 600_000
LINKS = LinkModel(latency_ms=20, jitter_ms=5)


def play(
    founders: int,
    newcomers: int,
    rounds: int,
    *attacks: Attack,
    tiers: tuple[int, ...] = (),
    epochs: int = 4,
    train_s: float | None = None,
) -> World:
    """Simulate several short epochs, or a single one, with peers that join whenever they can."""
    peers = founders + newcomers
    schedule = Schedule(
        seed=0,
        peers=peers,
        rounds=rounds,
        links=LINKS,
        byzantine=tuple((index, attacks) for index in range(founders, peers) if attacks),
        tiers=tiers,
        newcomers=newcomers,
        audit_fraction=0.25,
        epoch_s=10.0 if epochs > 1 else 1000.0,
    )
    world = World(schedule if train_s is None else with_training_time(schedule, train_s))
    result = world.run(LIMIT_MS)
    assert result.violations == ()
    assert result.is_finished
    assert world.peers[0].state.epoch >= epochs
    return world


def test_joining_peers_gain_voting_rights_beside_a_single_founder() -> None:
    world = play(1, 3, 110)
    assert len(committee_at(world.peers[0].state)) == 4


def test_joiner_keeps_the_full_model_that_no_founder_holds() -> None:
    state = play(4, 1, 60, tiers=(1, 1, 1, 1, 0)).peers[0].state
    assert state.param_roots == stub_param_roots(state.closed_count)


def test_straggling_joiner_at_most_doubles_the_round_time() -> None:
    """With it the run has four trainers, so one straggler must not set the pace."""
    calm, slowed = (
        play(3, joiners, 40, Attack.STRAGGLER, epochs=1, train_s=4) for joiners in (0, 1)
    )
    calm_ms, slowed_ms = (median(list_durations_ms(world)[-10:]) for world in (calm, slowed))
    assert calm_ms < slowed_ms <= 2 * calm_ms


@pytest.mark.nightly
def test_joining_peers_train_in_the_current_epoch() -> None:
    world = play(4, 3, 100, epochs=1)
    state = world.peers[0].state
    assert state.epoch == 1, "the run had one epoch"
    points = {account.peer: account.points for account in state.accounts}
    assert min(points[world.peer_id(index)] for index in range(4, 7)) > 0
