"""A deliberate straggler at most doubles a round's duration, whichever voters train."""

from collections.abc import Sequence
from itertools import pairwise
from statistics import median

import pytest
from lab.attacks.catalogue import Attack
from lab.sim.network import LinkModel
from lab.sim.schedule import Schedule
from lab.sim.world import SEQUENCE_LENGTH, World

from psyche_p2p.coordinator import State
from tests.support.lab.fairness import with_training_time

ROUNDS = 24


def measure_round_ms(tiers: tuple[int | None, ...], stragglers: int, train_s: float = 4) -> float:
    """Return the median duration of a run's last rounds, in which the last peers straggle."""
    byzantine = tuple((len(tiers) - 1 - index, (Attack.STRAGGLER,)) for index in range(stragglers))
    links = LinkModel(latency_ms=20, jitter_ms=5)
    schedule = Schedule(4711, len(tiers), ROUNDS, links, byzantine, tiers=tiers)
    world = World(with_training_time(schedule, train_s))
    result = world.run(600_000)
    assert result.violations == ()
    assert result.is_finished
    return median(list_last_durations_ms(world.peers[0].disk.states))


def list_last_durations_ms(states: Sequence[State]) -> list[int]:
    closed_ms = {state.closed_count: state.head_since_ms for state in states}
    last = [closed_ms[index] for index in closed_ms if ROUNDS - 10 <= index < ROUNDS]
    return [later - earlier for earlier, later in pairwise(last)]


@pytest.mark.ci_cases("0-4-1")
@pytest.mark.parametrize(("witnesses", "trainers", "stragglers"), [(0, 4, 1), (1, 3, 1), (2, 5, 2)])
def test_stragglers_at_most_double_the_round_time(
    witnesses: int, trainers: int, stragglers: int
) -> None:
    tiers = (None,) * witnesses + (0,) * trainers
    calm_ms, slowed_ms = (measure_round_ms(tiers, count) for count in (0, stragglers))
    assert calm_ms < slowed_ms <= 2 * calm_ms


def test_straggler_adds_at_most_two_seconds_to_a_very_short_round() -> None:
    calm_ms, slowed_ms = (measure_round_ms((0,) * 4, count, train_s=0.25) for count in (0, 1))
    assert calm_ms < slowed_ms <= calm_ms + 2000


def play_slow_links(peers: int, stragglers: int) -> World:
    """Play MuLoCo rounds that train for 16 s at first, beside an exchange of a few seconds."""
    attacks = (Attack.STRAGGLER, Attack.ABSURD_SIZES)
    schedule = Schedule(
        seed=4712,  # with an even seed, attackers ask for the largest rounds
        peers=peers,
        rounds=256,
        links=LinkModel(latency_ms=20, jitter_ms=5, bandwidth_bytes_per_ms=2500),
        byzantine=tuple((peers - 1 - index, attacks) for index in range(stragglers)),
        speeds=(SEQUENCE_LENGTH,) * peers,
        uplinks=(2500,) * peers,
        claimed_speeds=(SEQUENCE_LENGTH,) * peers,
        samples=16 * peers,
        optimizer="muloco",
        parameters=80_000_000 // peers,
        bits=2,
        max_round_s=600.0,
        audit_fraction=0.0,
    )
    world = ShortWorld(schedule)
    assert world.run(100_000_000).violations == ()
    return world


class ShortWorld(World):
    """A world that stops long before its budget is spent, which leaves its rounds room to grow."""

    def _is_done(self) -> bool:
        return self.peers[0].state.closed_count >= ROUNDS


@pytest.mark.parametrize(("peers", "stragglers"), [(4, 1), (7, 2)])
def test_stragglers_cannot_keep_lengthening_rounds_with_early_steps(
    peers: int, stragglers: int
) -> None:
    calm, slowed = (play_slow_links(peers, count).peers[0].disk.states for count in (0, stragglers))
    assert all(closed.lookahead for closed in slowed[-1].closed_rounds)
    assert all(len(closed.accepted) == peers for closed in slowed[-1].closed_rounds)
    assert {state.sizing.growth for state in slowed} == {1}
    calm_ms, slowed_ms = (max(list_last_durations_ms(states)) for states in (calm, slowed))
    assert slowed_ms <= 2 * calm_ms
