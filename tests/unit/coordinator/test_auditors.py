"""Auditors among unequal machines: who is chosen, who is paused, and what false claims achieve."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Sequence
from dataclasses import replace

import pytest

from psyche_p2p.coordinator import State
from psyche_p2p.coordinator.auditors import AUDIT_INTERVALS
from psyche_p2p.coordinator.audits import draw_audits, draw_trials
from psyche_p2p.coordinator.membership import with_members
from psyche_p2p.hashing import hash_bytes
from psyche_p2p.ids import BlobHash, PeerId
from psyche_p2p.wire import Phase
from psyche_p2p.wire.records import MemberStatus
from tests.support.coordinator.world import World, identity, make_config, make_join

INTERVAL, DRAWS = 16, 400
UNIT = 10
"""The tokens per second of speed 1: so few that consensus adds nothing to a round's time."""


def peer(number: int) -> PeerId:
    return identity(number + 1).peer_id


def start(speeds: Sequence[int], samples: int = 0, share: float = 1.0) -> World:
    """Train until just before the first draw; by default speed 1 gets one sample per round."""
    sizes = dict.fromkeys(
        ("global_batch_size_start", "global_batch_size_end"), samples or sum(speeds)
    )
    config = make_config(
        run={"total_rounds": 1000},
        members={"init_min_members": len(speeds), "min_members": 1},
        committee={"audit_fraction": share, "audit_interval_rounds": INTERVAL},
        rounds={"equal_batches": False, "epoch_s": 100_000.0, **sizes},
    )
    joins = {
        number + 1: make_join(tokens_per_s=UNIT * speed) for number, speed in enumerate(speeds)
    }
    world = World.start(config, joins)
    world.speeds = {peer(number): UNIT * speed for number, speed in enumerate(speeds)}
    world.run_until(Phase.TRAIN, rounds=INTERVAL)
    return world


def reseed(state: State) -> Iterator[State]:
    return (replace(state, seed=BlobHash(hash_bytes(b"%d" % number))) for number in range(DRAWS))


def draw(world: World) -> list[State]:
    """Return the states after the first draw, for many seeds."""
    before = {member.peer: member for member in world.state.members}
    world.run_until(Phase.TRAIN, rounds=INTERVAL + 1)
    state = replace(with_members(world.state, before), audits=())
    head = state.open_rounds[0]  # the other was planned after the draw
    state = replace(state, open_rounds=(head, replace(head, round=state.open_rounds[1].round)))
    return [draw_audits(seeded) for seeded in reseed(state)]


def count_auditors(states: Sequence[State], audited: int) -> Counter[PeerId]:
    audits = (audit for state in states for audit in state.audits)
    return Counter(audit.auditor for audit in audits if audit.peer == peer(audited))


def list_pauses(state: State) -> dict[PeerId, int]:
    pauses = {member.peer: member.paused_until_round - state.next_round for member in state.members}
    return {member: rounds for member, rounds in pauses.items() if rounds > 0}


def test_fast_trainers_mostly_audit_each_other_and_never_pause() -> None:
    states = draw(start([30, 30, 1]))
    auditors = count_auditors(states, 0)
    assert auditors.total() == DRAWS
    assert 0.05 < auditors[peer(2)] / DRAWS < 0.2
    for state in states:
        slow = [audit for audit in state.audits if audit.auditor == peer(2)]
        assert [audit.replays for audit in slow] in ([], [1])
        assert list_pauses(state).keys() == {audit.auditor for audit in slow}


@pytest.mark.slow
@pytest.mark.parametrize(("speed", "longest"), [(2, INTERVAL), (4, 8), (30, 1)])
def test_slow_auditor_replays_fewer_rounds_and_is_paused_for_them(speed: int, longest: int) -> None:
    """At half speed it replays whole intervals, so no claim just above that ends long audits."""
    states = draw(start([speed, 1, 1]))
    lengths = set()
    for state in states:
        (audit,) = (audit for audit in state.audits if audit.peer == peer(0))
        lengths.add(audit.replays)
        if speed > 2:
            needed = speed * audit.replays
            assert needed <= list_pauses(state)[audit.auditor] < 1.5 * needed
        assert peer(0) not in list_pauses(state)
    assert lengths == {longest}


@pytest.mark.slow
def test_paused_auditor_gets_no_slots_and_no_more_audits_and_stays_a_member() -> None:
    world = start([30, 1])
    world.run_until(Phase.TRAIN, rounds=INTERVAL + 1)
    until = world.state.next_round + list_pauses(world.state)[peer(1)]
    while world.state.next_round < until:
        world.run_until(Phase.TRAIN, rounds=world.state.closed_count + 1)
        state = world.state
        assert [slot.trainer for slot in state.open_rounds[-1].slots] == [peer(0)]
        assert sum(audit.auditor == peer(1) for audit in state.audits) == 1
    world.run_until(Phase.TRAIN, rounds=world.state.closed_count + 1)
    assert peer(1) in {slot.trainer for slot in world.state.open_rounds[-1].slots}
    assert all(member.status is MemberStatus.ACTIVE for member in world.state.members)


def test_trainer_without_a_slot_audits_those_that_it_keeps_up_with() -> None:
    world = start([60, 2, 1], samples=31)
    assert {slot.trainer for slot in world.state.open_rounds[-1].slots} == {peer(0), peer(1)}
    audits = (audit for state in draw(world) for audit in state.audits if audit.peer == peer(1))
    assert max(audit.replays for audit in audits if audit.auditor == peer(2)) > 1


@pytest.mark.slow
def test_light_auditor_is_paused_rather_than_hold_up_the_run() -> None:
    states = draw(start([30, 30, 1, 1]))
    light = {peer(2), peer(3)}
    pauses = [
        list_pauses(state)
        for state in states
        if any({audit.peer, audit.auditor} == light for audit in state.audits)
    ]
    assert pauses
    assert all(len(paused) == 1 and paused.keys() < light for paused in pauses)


@pytest.mark.slow
def test_colluders_that_claim_a_hundredfold_speed_do_not_choose_their_auditor() -> None:
    """As founders they are believed, and take nearly all samples."""
    states = draw(start([100, 100, 1, 1, 1, 1, 1]))
    auditors = count_auditors(states, 0)
    assert len(auditors) == 6
    assert 0.12 < 1 - auditors[peer(1)] / DRAWS < 0.3
    for state in states:
        pauses = list_pauses(state)
        assert len(pauses) <= 2
        assert max(pauses.values(), default=0) <= AUDIT_INTERVALS * INTERVAL


@pytest.mark.slow
@pytest.mark.parametrize("claim", [0, 1, 1 << 60])
def test_claim_without_the_samples_changes_nothing_about_a_trainers_audits(claim: int) -> None:
    honest, lying = start([4] * 5), start([4] * 5)
    attacker = replace(lying.state.members[0], tokens_per_s=claim)
    lying.state = with_members(lying.state, {attacker.peer: attacker})
    for expected, state in zip(draw(honest), draw(lying), strict=True):
        own = (
            audit
            for each in (expected, state)
            for audit in each.audits
            if audit.peer == attacker.peer
        )
        assert len({(audit.auditor, audit.replays) for audit in own}) == 1
        assert list_pauses(state).keys() <= {attacker.peer}


def test_one_light_round_does_not_hide_a_heavy_interval() -> None:
    world = start([30, 1], share=0.0)
    world.speeds[peer(0)] = UNIT
    world.run_until(Phase.TRAIN, rounds=2 * INTERVAL)
    heavy = world.state.find_member(peer(0))
    assert heavy is not None
    assert heavy.largest_batch == 30
    world.run_until(Phase.TRAIN, rounds=2 * INTERVAL + 1)
    assert max(member.largest_batch for member in world.state.members) < 20


def test_slow_auditor_that_the_run_needs_is_not_paused() -> None:
    world = start([1, 1])
    heavy, other = world.state.members
    slowed = replace(other, tokens_per_s=1)
    world.state = with_members(world.state, {other.peer: slowed})
    for state in draw(world):
        assert heavy.peer in {audit.peer for audit in state.audits}
        assert not list_pauses(state)


def test_heavy_trainer_is_not_audited_by_a_second_laptop_that_would_slow_the_run() -> None:
    world = start([30, 1, 1])
    world.run_until(Phase.TRAIN, rounds=2 * INTERVAL + 1)
    assert [audit.first_round for audit in world.state.audits if audit.peer == peer(0)] == [0]
    assert len(list_pauses(world.state)) == 1


def test_trial_replays_four_rounds_whatever_the_audit_fraction() -> None:
    state = start([1, 1], share=0.05).state
    tried = replace(state.members[0], trial_rounds=INTERVAL, trial_permille=900 * INTERVAL)
    (audit,) = draw_trials(with_members(state, {tried.peer: tried})).audits
    assert (audit.is_trial, audit.rounds, audit.replays) == (True, INTERVAL, 4)


def test_trial_of_a_gpu_among_laptops_is_audited() -> None:
    state = start([30, 1, 1]).state
    gpu = state.find_member(peer(0))
    assert gpu is not None
    tried = replace(gpu, trial_rounds=INTERVAL, trial_permille=900 * INTERVAL)
    drawn = draw_trials(with_members(state, {gpu.peer: tried}))
    (audit,) = drawn.audits
    assert (audit.is_trial, audit.replays) == (True, 1)
    assert list_pauses(drawn).keys() == {audit.auditor}
