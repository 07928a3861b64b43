"""Distillation: students train on valid targets only, and are not blamed for a bad teacher."""

import pytest
from lab.attacks.catalogue import Attack
from lab.sim.network import LinkModel
from lab.sim.schedule import Schedule, random_schedule
from lab.sim.world import World

from psyche_p2p.coordinator import State
from psyche_p2p.wire.records import MemberStatus

ROUNDS = 8
LIMIT_MS = 64 * 10_000
"""If the only teacher is bad, only its own update is accepted, and its share can be one sample.

The budget of four peers then takes 64 rounds, of under 10 s each over lossy links.
"""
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
    """Return all states of the first honest peer."""
    return next(peer for peer in world.peers if peer.is_honest).disk.states


@pytest.mark.parametrize("tiers", [(0, 1), (0, 0, 1, 1), (0, 0, 1, 2, 2, 1, 0)], ids=str)
def test_all_students_contribute_in_every_round(tiers: tuple[int, ...]) -> None:
    world = run(tiers)
    closed = {
        settled.round: settled for state in states_of(world) for settled in state.closed_rounds
    }
    assert len(closed) == ROUNDS
    assert all(len(settled.accepted) == len(tiers) for settled in closed.values())


@pytest.mark.ci_cases("tiers0-byzantine0-slow", "tiers2-byzantine2-lossy")
@pytest.mark.parametrize("links", [SLOW, LOSSY], ids=["slow", "lossy"])
@pytest.mark.parametrize(
    ("tiers", "byzantine"),
    [
        ((0, 0, 1, 1), (0,)),
        ((0, 0, 0, 1, 1, 1, 2), (0, 2)),
        ((0, 1, 1, 1), (0,)),  # the only teacher: its students give up
    ],
)
def test_students_report_a_bad_teacher_and_are_not_blamed(
    tiers: tuple[int, ...], byzantine: tuple[int, ...], links: LinkModel
) -> None:
    world = run(tiers, tuple((index, (Attack.BAD_TEACHER,)) for index in byzantine), links)
    culprits = {world.peer_id(index) for index in byzantine}
    assert world.accused == culprits
    if links is SLOW:
        assert bool(world.untaught) == (tiers.count(0) == 1)
        blamed = {
            member.peer
            for state in states_of(world)
            for member in state.members
            if member.missed_rounds or member.status is not MemberStatus.ACTIVE
        }
        assert blamed <= culprits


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


@pytest.mark.parametrize("seed", [1398, 1892])
def test_only_teacher_teaches_again_after_it_has_left_and_returned(seed: int) -> None:
    """It has no invitation, so it needs its vote back before it may teach."""
    result = World(random_schedule(seed)).run(LIMIT_MS)
    assert result.violations == ()
    assert result.is_finished
