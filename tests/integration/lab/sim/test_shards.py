"""Sharded aggregation under attacks and crashes; the monitor checks every settled round."""

from dataclasses import replace

import pytest
from lab.attacks.catalogue import Attack
from lab.sim.schedule import SHARD_ATTACKS, Fault, FaultKind, Schedule, sharded_schedule
from lab.sim.world import World

from psyche_p2p.wire.records import MemberStatus

CALM = Schedule(seed=5, peers=8, rounds=4, group_size=4)


def play(schedule: Schedule, limit_ms: int = 120_000) -> World:
    world = World(schedule)
    assert world.run(limit_ms).violations == ()
    return world


def list_first_group(schedule: Schedule) -> list[int]:
    """Return the seats of the first shard, which attacks on later phases do not change."""
    world = play(schedule, 1500)
    return [world.index_of(seat) for seat in world.peers[0].state.open_rounds[0].groups[0].seats]


def conspire(count: int, *attacks: Attack, rounds: int = 4) -> Schedule:
    """Make the first seats of the first group Byzantine."""
    schedule = replace(CALM, peers=10, rounds=rounds)
    return replace(
        schedule, byzantine=tuple((seat, attacks) for seat in list_first_group(schedule)[:count])
    )


def test_without_faults_witnesses_do_no_work_of_the_groups() -> None:
    counts = +play(CALM).shards.counts
    assert counts.pop("pieces fetched by witnesses", 0) < 16, "a late receipt may cause a few"
    assert counts == {"true sums settled": 8}


@pytest.mark.parametrize("attack", SHARD_ATTACKS)
def test_attackers_in_one_group_change_no_sum_and_get_no_member_dropped(attack: Attack) -> None:
    world = play(conspire(2 if attack is Attack.WITHHELD_PIECES else 3, attack))
    counts = world.shards.counts
    assert (counts["true sums settled"] >= 6, counts["void shards"]) == (True, 0)
    assert bool(counts["strikes"]) == (attack in (Attack.FALSE_SUM, Attack.IDLE_REDUCER))


@pytest.mark.ci_cases("0")
@pytest.mark.parametrize("seed", range(4))
def test_two_attackers_of_seven_settle_no_false_sum_when_their_third_seat_crashes(
    seed: int,
) -> None:
    """The worst draw. With these seeds the first false sum is wrong in a single stripe.

    The four honest witnesses are no quorum, so the attackers can still void shards.
    """
    schedule = replace(
        CALM, seed=6 * seed + 3, peers=7, rounds=2, optimizer="muloco", batch_ms=2000
    )
    *attackers, third = list_first_group(schedule)
    assert len(attackers) == 2
    byzantine = tuple((seat, (Attack.FALSE_SUM,)) for seat in attackers)
    crash = Fault(FaultKind.CRASH, 900, 60_000, (third,))
    world = play(replace(schedule, byzantine=byzantine, faults=(crash,)), 200_000)
    assert world.shards.counts["false sums signed"]
    assert world.shards.counts["shards reduced by witnesses"]
    assert not world.shards.counts["false sums settled"]


def test_false_receipts_for_withheld_pieces_void_a_shard_and_cost_the_seats() -> None:
    world = play(conspire(3, Attack.FALSE_RECEIPT, Attack.WITHHELD_PIECES, rounds=6))
    assert 0 < world.shards.counts["void shards"] <= 3
    assert world.peers[0].state.closed_rounds[-1].void_shards == ()


def test_group_that_dies_whole_loses_at_most_its_own_shard() -> None:
    """It may take its own members' pieces with it. The witnesses reduce what is left."""
    schedule = replace(CALM, peers=13)
    crash = Fault(FaultKind.CRASH, 1200, 10**7, tuple(list_first_group(schedule)))
    world = play(replace(schedule, faults=(crash,)), 45_000)
    states = next(peer for peer in world.peers if peer.is_online).disk.states
    assert states[-1].trained_samples == states[-1].rules.total_samples
    assert sum(member.status is MemberStatus.ACTIVE for member in states[-1].members) == 9
    assert world.shards.counts["shards reduced by witnesses"]
    assert {closed.void_shards for state in states for closed in state.closed_rounds} <= {(), (0,)}


@pytest.mark.ci_cases("0", "1")
@pytest.mark.parametrize("seed", range(6))
def test_invariants_hold_in_random_schedules(seed: int) -> None:
    assert World(sharded_schedule(seed, rounds=3)).run(600_000).is_finished


def test_restarted_witness_does_not_help_f_attackers_to_strike_honest_reducers() -> None:
    play(sharded_schedule(670, rounds=2))
