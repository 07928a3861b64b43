"""Random schedules: no invariant is violated while faults stay within the bounds."""

import os
from dataclasses import replace

import pytest
from lab.sim.__main__ import LIMIT_MS as CAMPAIGN_LIMIT_MS
from lab.sim.duties import LOAD_MS
from lab.sim.schedule import (
    Fault,
    FaultKind,
    Schedule,
    collusion_schedule,
    conviction_schedule,
    random_schedule,
    return_schedule,
)
from lab.sim.shrink import describe, replay_command, shrink
from lab.sim.world import World

from psyche_p2p.coordinator import committee_at

SAMPLES = os.environ.get("PSYCHE_TEST_SAMPLES", "default")
COUNT = {"fast": 10, "default": 50, "long": 10_000}[SAMPLES]
BATCHES = 10
LIMIT_MS = 120_000
HOLDER_LEAVES = Schedule(
    seed=0,
    peers=2,
    rounds=10,
    tiers=(0, 1),
    faults=(Fault(FaultKind.WITHDRAW, 2000, 60_000, (0,)),),
)


def require_no_violation(
    seed: int, peers: int | None, byzantine: int | None, limit_ms: int, *, is_uniform: bool = False
) -> None:
    schedule = random_schedule(seed, peers, byzantine, rounds=3)
    if is_uniform:
        schedule = replace(schedule, tiers=())
    result = World(schedule).run(limit_ms)
    if result.violations:
        smallest = shrink(
            schedule, lambda candidate: bool(World(candidate).run(limit_ms).violations)
        )
        pytest.fail(
            f"{result.violations[0]}\n{describe(smallest)}\n"
            f"again: {replay_command(smallest, schedule)}"
        )


@pytest.mark.ci_cases("0", "1", "2")
@pytest.mark.slow
@pytest.mark.parametrize("batch", range(BATCHES))
def test_invariants_hold_in_small_networks(batch: int) -> None:
    """1 to 13 peers: up to f Byzantine ones from 4 peers on, and only crashes below that."""
    for seed in range(batch, COUNT, BATCHES):
        require_no_violation(seed, None, None, LIMIT_MS)


@pytest.mark.slow
@pytest.mark.parametrize(("rounds", "count"), [(4, max(6, COUNT // 10)), (40, max(1, COUNT // 25))])
def test_runs_keep_the_invariants_and_finish_through_rewinds(rounds: int, count: int) -> None:
    worlds = [World(conviction_schedule(seed, rounds)) for seed in range(count)]
    for world in worlds:
        result = world.run(5 * LIMIT_MS)
        again = f"tools/sim --random --convictions --rounds {rounds} --seed {world.schedule.seed}"
        assert (result.violations, result.is_finished) == ((), True), again
    assert any(world.peers[0].state.rewinds for world in worlds)


@pytest.mark.slow
def test_runs_keep_the_invariants_and_finish_when_holders_and_judges_collude() -> None:
    for seed in range(max(4, COUNT // 10)):
        result = World(collusion_schedule(seed)).run(5 * LIMIT_MS)
        again = f"tools/sim --random --collusions --seed {seed}"
        assert (result.violations, result.is_finished) == ((), True), again


@pytest.mark.slow
def test_runs_keep_the_invariants_and_finish_when_voters_change_places() -> None:
    for seed in range(max(6, COUNT // 10)):
        result = World(return_schedule(seed)).run(5 * LIMIT_MS)
        again = f"tools/sim --random --returns --seed {seed}"
        assert (result.violations, result.is_finished) == ((), True), again


@pytest.mark.ci_cases("9037")
@pytest.mark.slow
@pytest.mark.parametrize("seed", [9037, 9264])
def test_equivocating_attacker_is_not_checked_as_an_honest_peer(seed: int) -> None:
    """Found by the 10,000: a double voter's proof of a block repeats both of its own votes."""
    require_no_violation(seed, None, None, LIMIT_MS, is_uniform=True)


@pytest.mark.slow
@pytest.mark.parametrize("seed", [529, 2226, 21137, 5485])
def test_run_finishes_when_one_of_two_tier_0_holders_reports_false_roots(seed: int) -> None:
    """Also found by the 10,000: their epochs never ended, as neither of the two is a quorum."""
    result = World(random_schedule(seed, None, None, rounds=3)).run(CAMPAIGN_LIMIT_MS)
    assert result.violations == ()
    assert result.is_finished


@pytest.mark.slow
def test_no_first_voter_but_the_founder_convicts_alone() -> None:
    """The founder withdraws, which leaves a false accuser as a trainer's only judge."""
    assert World(random_schedule(411)).run(LIMIT_MS).violations == ()


def test_drawn_withdrawals_leave_the_attackers_within_their_bound() -> None:
    for schedule in map(random_schedule, range(700)):
        gone = {fault.peers for fault in schedule.faults if fault.kind is FaultKind.WITHDRAW}
        assert not schedule.byzantine or 3 * len(schedule.byzantine) < schedule.peers - len(gone)


def test_several_joiners_crash_while_they_load_in_some_drawn_runs() -> None:
    crowded = [each for each in map(random_schedule, range(200)) if each.newcomers > 1]
    assert len(crowded) >= 20
    for schedule in crowded:
        crashes = (fault for fault in schedule.faults if fault.kind is FaultKind.CRASH)
        struck = {peer for fault in crashes if fault.at_ms < LOAD_MS for peer in fault.peers}
        assert struck >= set(range(schedule.founders, schedule.peers))


def test_most_drawn_runs_have_the_default_mode_and_every_mode_has_joiners() -> None:
    schedules = [random_schedule(seed) for seed in range(200)]
    assert sum(not each.owner_decides for each in schedules) > 120
    joined = {each.owner_decides for each in schedules if each.newcomers}
    assert joined == {False, True}


@pytest.mark.slow
@pytest.mark.parametrize(
    ("owner_decides", "signers"), [(False, 3), (True, 1)], ids=["quorum", "centralized"]
)
def test_joiners_vote_and_the_mode_decides_whether_they_sign(
    owner_decides: bool, signers: int
) -> None:
    world = World(Schedule(0, 3, 10, newcomers=2, owner_decides=owner_decides))
    result = world.run(LIMIT_MS)
    assert (result.violations, result.is_finished) == ((), True)
    state = world.peers[0].state
    assert (len(state.voters), len(committee_at(state))) == (3, signers)


def test_replay_command_names_only_a_size_that_was_given() -> None:
    drawn = random_schedule(411)
    given = random_schedule(411, drawn.peers, len(drawn.byzantine))
    assert "--peers" not in replay_command(drawn, drawn)
    assert "--peers" in replay_command(given, given)


@pytest.mark.slow
def test_same_seed_gives_the_same_result() -> None:
    first, second = (World(random_schedule(7)).run(LIMIT_MS) for _ in range(2))
    assert first == second


@pytest.mark.slow
@pytest.mark.parametrize(
    ("schedule", "is_lost"),
    [
        (replace(random_schedule(2592), rounds=12), True),
        (replace(random_schedule(1939), seed=1), True),
        (HOLDER_LEAVES, False),
    ],
    ids=["a decider loses its disk", "one of six does, and one is silent", "the holder leaves"],
)
def test_halt_for_a_lost_wal_is_told_from_other_waits(schedule: Schedule, is_lost: bool) -> None:
    world = World(schedule)
    assert not world.run(12_000).is_finished
    assert world.is_quorum_lost() == is_lost
