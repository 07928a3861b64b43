"""Joining an open run: honest peers gain voting rights, Sybil identities do not."""

from __future__ import annotations

from statistics import median

import pytest
from lab.attacks.catalogue import Attack
from lab.sim.duties import stub_param_roots
from lab.sim.network import LinkModel
from lab.sim.schedule import Schedule
from lab.sim.world import World

from psyche_p2p.coordinator import committee_at
from tests.support.lab.fairness import list_durations_ms

LIMIT_MS = 300_000
LINKS = LinkModel(latency_ms=20, jitter_ms=5)


def play(
    founders: int,
    newcomers: int,
    rounds: int,
    *attacks: Attack,
    tiers: tuple[int, ...] = (),
    epochs: int = 4,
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
        is_open=True,
        audit_fraction=0.25,
        epoch_s=10.0 if epochs > 1 else 1000.0,
    )
    world = World(schedule)
    result = world.run(LIMIT_MS)
    assert result.violations == ()
    assert result.is_finished
    assert world.peers[0].state.epoch >= epochs
    return world


@pytest.mark.ci_cases("3")
@pytest.mark.parametrize("keys", [3, 9])
def test_silent_sybils_gain_no_voting_rights(keys: int) -> None:
    """The monitor sees to it that the honest stay a quorum."""
    world = play(4, keys, 45, Attack.SILENT_ONCE_WARM)
    honest = {world.peer_id(index) for index in range(4)}
    assert set(committee_at(world.peers[0].state)) == honest


def test_joining_peers_gain_voting_rights_beside_a_single_founder() -> None:
    world = play(1, 3, 110)
    assert len(committee_at(world.peers[0].state)) == 4


def test_joining_peer_that_no_voter_can_audit_stays_on_probation() -> None:
    """The founders hold a smaller model, and go on with it."""
    world = play(4, 1, 60, tiers=(1, 1, 1, 1, 0))
    assert world.peers[0].state.is_on_probation(world.peer_id(4))
    assert world.peers[0].state.param_roots[:-1] == stub_param_roots(60)[:-1]


@pytest.mark.ci_cases("2")
@pytest.mark.parametrize("founders", [2, 4])
def test_sybil_keys_that_fake_their_work_are_never_aggregated_and_never_vote(founders: int) -> None:
    """Two founders are too few to convict a key, and need not: probation fails closed."""
    world = play(founders, 6, 80, Attack.FALSE_WORK)
    states, honest = world.peers[0].disk.states, set(map(world.peer_id, range(founders)))
    closed = {settled for state in states for settled in state.closed_rounds}
    assert len({update.trainer for settled in closed for update in settled.probation}) >= 4
    assert all({update.trainer for update in settled.accepted} == honest for settled in closed)
    assert {voter.peer for state in states for voter in state.voters} == honest


def test_straggling_keys_at_most_double_the_round_time() -> None:
    """Three founders tolerate no straggler of their own, so the keys must not set the pace."""
    calm, slowed = (play(3, keys, 40, Attack.STRAGGLER, epochs=1) for keys in (0, 1))
    calm_ms, slowed_ms = (median(list_durations_ms(world)[-10:]) for world in (calm, slowed))
    assert calm_ms < slowed_ms <= 2 * calm_ms


@pytest.mark.nightly
def test_joining_peers_train_in_the_current_epoch() -> None:
    world = play(4, 3, 100, epochs=1)  # probation takes turns of 16 rounds, at times two
    state = world.peers[0].state
    assert state.epoch == 1, "the run had one epoch"
    points = {account.peer: account.points for account in state.accounts}
    assert min(points[world.peer_id(index)] for index in range(4, 7)) > 0


@pytest.mark.nightly
def test_rejoining_silent_sybils_do_not_slow_rounds() -> None:
    """Except in the first rounds, before the silent keys have been identified."""
    calm, disturbed = (play(4, count, 80, Attack.SILENT_ONCE_WARM, epochs=1) for count in (0, 9))
    waited_ms = disturbed.peers[0].state.time_ms - calm.peers[0].state.time_ms
    assert waited_ms < 20_000, "two rounds last 8 s; to wait in all of them takes a minute more"
