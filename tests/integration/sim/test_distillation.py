"""Distillation: a teacher of invalid targets is blamed, and false refusals are ignored."""

from __future__ import annotations

import pytest
from lab.attacks.catalogue import Attack
from lab.sim.network import LinkModel
from lab.sim.schedule import Schedule, random_schedule
from lab.sim.world import World

from psyche_p2p.coordinator import State, apply
from psyche_p2p.wire.records import MemberStatus

ROUNDS = 8
LIMIT_MS = 480_000
"""With the only teacher bad, one update of four is accepted, and the run needs as much longer."""
SLOW = LinkModel(latency_ms=50, jitter_ms=20)
LOSSY = LinkModel(latency_ms=50, jitter_ms=50, loss=0.25, duplication=0.05, reordering=0.1)
Attackers = tuple[tuple[int, tuple[Attack, ...]], ...]


def run(
    tiers: tuple[int, ...], byzantine: Attackers = (), links: LinkModel = SLOW, seed: int = 4
) -> World:
    """Simulate a distilling run and assert that it finishes without violations."""
    schedule = Schedule(
        seed, len(tiers), ROUNDS, links=links, byzantine=byzantine, tiers=tiers, is_distilling=True
    )
    world = World(schedule)
    result = world.run(LIMIT_MS)
    assert result.violations == ()
    assert result.is_finished
    return world


def states_of(world: World) -> list[State]:
    """Replay all states of the first honest peer."""
    honest = next(peer for peer in world.peers if peer.is_honest)
    states = [world.genesis]
    for decided in honest.disk.decided:
        states.append(apply(states[-1], decided.block, world.notary.verify))
    return states


@pytest.mark.parametrize("tiers", [(0, 1), (0, 0, 1, 1), (0, 0, 1, 2, 2, 1, 0)], ids=str)
def test_all_students_contribute_in_every_round(tiers: tuple[int, ...]) -> None:
    world = run(tiers)
    assert world.monitor.named == set()
    closed = {
        settled.round: settled for state in states_of(world) for settled in state.closed_rounds
    }
    assert len(closed) == ROUNDS
    assert all(len(settled.accepted) == len(tiers) for settled in closed.values())


@pytest.mark.parametrize("links", [SLOW, LOSSY], ids=["slow", "lossy"])
@pytest.mark.parametrize(
    ("tiers", "byzantine"),
    [
        ((0, 0, 1, 1), (0,)),
        ((0, 0, 0, 1, 1, 1, 2), (0, 2)),
        ((0, 1, 1, 1), (0,)),  # the only teacher: it is blamed in every round, and stays
    ],
)
def test_bad_teacher_is_blamed_and_its_students_are_not(
    tiers: tuple[int, ...], byzantine: tuple[int, ...], links: LinkModel
) -> None:
    world = run(tiers, tuple((index, (Attack.BAD_TEACHER,)) for index in byzantine), links)
    culprits = {world.peer_id(index) for index in byzantine}
    assert world.monitor.named
    assert world.monitor.named <= culprits
    if links is SLOW:
        blamed = {
            member.peer
            for state in states_of(world)
            for member in state.members
            if member.missed_rounds or member.status is not MemberStatus.ACTIVE
        }
        assert blamed <= culprits


@pytest.mark.parametrize("links", [SLOW, LOSSY], ids=["slow", "lossy"])
@pytest.mark.parametrize(
    ("tiers", "byzantine"),
    [
        ((0, 0, 1, 1), (2,)),  # the student itself
        ((0, 0, 0, 1, 1, 1, 2), (4, 6)),  # two students, or two witnesses
        ((0, 0, 0, 1, 1, 1, 2), (0, 5)),  # another teacher and a student
    ],
)
def test_false_refusals_blame_no_teacher(
    tiers: tuple[int, ...], byzantine: tuple[int, ...], links: LinkModel
) -> None:
    world = run(tiers, tuple((index, (Attack.FRAMING_WITNESS,)) for index in byzantine), links)
    assert world.monitor.named == set()


def test_bad_teacher_is_blamed_despite_a_colluding_witness() -> None:
    byzantine = ((0, (Attack.BAD_TEACHER,)), (3, (Attack.FRAMING_WITNESS,)))
    world = run((0, 0, 0, 1, 1, 1, 2), byzantine)
    assert world.monitor.named == {world.peer_id(0)}


def test_random_schedules_distil_too() -> None:
    drawn = [random_schedule(seed) for seed in range(200)]
    attacks = [
        attack
        for schedule in drawn
        if schedule.is_distilling
        for _, several in schedule.byzantine
        for attack in several
    ]
    assert attacks.count(Attack.BAD_TEACHER) > 5
    assert attacks.count(Attack.FRAMING_WITNESS) > 5
