"""Anti-entropy alone keeps a run going when messages are lost, also beside colluders."""

import statistics

import pytest
from lab.attacks.catalogue import Attack
from lab.sim.network import LinkModel
from lab.sim.schedule import Fault, FaultKind, Schedule
from lab.sim.world import World

LOSSY = LinkModel(latency_ms=50, jitter_ms=10, loss=0.1)
COLLUSION = (
    Attack.VOTE_WITHHOLDER,
    Attack.EQUIVOCATING_PROPOSER,
    Attack.FALSE_FULL_MODEL,
    Attack.FALSE_ACCUSER,
)


def time_run_s(schedule: Schedule) -> float:
    result = World(schedule).run(900_000)
    assert (result.violations, result.is_finished) == ((), True)
    return result.virtual_ms / 1000


@pytest.mark.ci_cases("honest-1", "colluders-1")
@pytest.mark.parametrize("seeds", [1, 5])
@pytest.mark.parametrize(("colluders", "most_s"), [(0, 35), (5, 250)], ids=["honest", "colluders"])
def test_sixteen_voters_finish_in_time_although_a_tenth_is_lost(
    colluders: int, most_s: int, seeds: int
) -> None:
    """They play three sharded rounds, and a partition of 5 s leaves neither side a quorum."""
    byzantine = tuple((index, COLLUSION) for index in range(16 - colluders, 16))
    split = Fault(FaultKind.PARTITION, 2000, 5000, (0, 1, 2, 3, 4, 11, 12))
    schedules = (
        Schedule(seed, 16, 3, LOSSY, byzantine, (split,), optimizer="muloco", group_size=4)
        for seed in range(seeds)
    )
    assert statistics.median(map(time_run_s, schedules)) <= most_s


@pytest.mark.ci_cases("0")
@pytest.mark.parametrize("seed", range(5))
def test_flooders_that_withhold_their_votes_halt_nothing(seed: int) -> None:
    """They churn their quota in every pool, while one honest peer leaves and another restarts."""
    attacks = (Attack.FORGER, Attack.VOTE_WITHHOLDER)
    faults = (
        Fault(FaultKind.WITHDRAW, 3000, 20_000, (1,)),
        Fault(FaultKind.CRASH, 6000, 8000, (2,), after_effects=1),
    )
    schedule = Schedule(seed, 8, 4, LOSSY, ((6, attacks), (7, attacks)), faults)
    result = World(schedule).run(600_000)
    assert (result.violations, result.is_finished) == ((), True)
