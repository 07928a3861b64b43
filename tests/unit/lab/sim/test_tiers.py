"""Mixed-tier runs: all parameter roots advance, and Byzantine peers cannot change them."""

import pytest
from lab.attacks.catalogue import Attack
from lab.sim.duties import stub_param_roots
from lab.sim.network import LinkModel
from lab.sim.schedule import Fault, FaultKind, Schedule, random_schedule
from lab.sim.world import World

from psyche_p2p.coordinator import State, apply
from psyche_p2p.wire import Phase
from psyche_p2p.wire.records import MemberStatus

ROUNDS = 6
LIMIT_MS = 120_000
LINKS = LinkModel(latency_ms=20, jitter_ms=10)
FALSE = (Attack.FALSE_PARAMETERS,)
MIXTURES: list[tuple[int | None, ...]] = [
    (0,),
    (0, 1),
    (0, None),
    (0, 1, 1),
    (0, None, None, None),
    (0, 0, 0, 1),
    (0, 1, 2, None),
    (0, 0, 1, 1, 2, None, None),
    (None, 0, 2, 2, 2, 1, 0, 1, None, 0),
]


def run(
    tiers: tuple[int | None, ...],
    byzantine: tuple[int, ...] = (),
    faults: tuple[Fault, ...] = (),
    limit_ms: int = LIMIT_MS,
) -> World:
    """Simulate a run and assert that no invariant is violated; it need not finish."""
    attackers = tuple((index, FALSE) for index in byzantine)
    schedule = Schedule(
        4, len(tiers), ROUNDS, links=LINKS, byzantine=attackers, faults=faults, tiers=tiers
    )
    world = World(schedule)
    assert world.run(limit_ms).violations == ()
    return world


def states_of(world: World, index: int = 0) -> list[State]:
    """Replay all states of peer `index`."""
    states = [world.genesis]
    for decided in world.peers[index].disk.decided:
        states.append(apply(states[-1], decided.block, world.notary.verify))
    return states


@pytest.mark.ci_cases("(0,)", "(0, 1)", "(0, None)", "(0, 1, 2, None)")
@pytest.mark.slow
@pytest.mark.parametrize("tiers", MIXTURES, ids=str)
def test_every_root_advances_in_every_round(tiers: tuple[int | None, ...]) -> None:
    states = states_of(run(tiers))
    assert states[-1].phase is Phase.FINISHED
    assert all(state.param_roots == stub_param_roots(state.param_round) for state in states)
    in_training = {state.param_round for state in states if state.phase is Phase.TRAIN}
    # a round's committee names the parameters that its training began with
    assert in_training >= set(range(ROUNDS - 2))
    assert states[-1].param_round == ROUNDS


def test_pure_witnesses_are_seated_and_paid_but_get_no_batch() -> None:
    world = run((0, 1, None, None))
    witnesses = {world.peer_id(2), world.peer_id(3)}
    for state in states_of(world):
        for opened in state.open_rounds:
            assert witnesses <= set(opened.committee)
            assert witnesses.isdisjoint(slot.trainer for slot in opened.slots)
    final = world.peers[2].state
    assert all(member.status is MemberStatus.ACTIVE for member in final.members)
    points = {account.peer: account.points for account in final.accounts}
    assert all(points[peer] >= ROUNDS for peer in witnesses)


@pytest.mark.slow
def test_without_its_witnesses_a_trainer_has_no_quorum() -> None:
    """Three that only witness are a quorum's worth of four: one may be gone, two may not."""
    gone = [Fault(FaultKind.CRASH, 1500, 10 * LIMIT_MS, (index,)) for index in (2, 3)]
    single, both = (run((0, None, None, None), faults=tuple(gone[:count])) for count in (1, 2))
    assert single.peers[0].state.phase is Phase.FINISHED
    assert both.peers[0].state.phase is Phase.TRAIN


@pytest.mark.slow
@pytest.mark.parametrize(
    ("tiers", "byzantine"),
    [
        ((0, 0, 0, 1), (1,)),
        ((0, 0, 1, 1), (2,)),
        ((0, 0, None, 2), (3,)),
        ((0, 0, 0, 0, 1, 1, 1), (0, 4)),
        ((0, 0, 0, 0, 1, 2, None), (6, 4)),
    ],
)
def test_attackers_within_each_tiers_fault_bound_change_no_root(
    tiers: tuple[int | None, ...], byzantine: tuple[int, ...]
) -> None:
    honest = next(index for index in range(len(tiers)) if index not in byzantine)
    states = states_of(run(tiers, byzantine), honest)
    assert states[-1].phase is Phase.FINISHED
    assert all(state.param_roots == stub_param_roots(state.param_round) for state in states)
    assert states[-1].param_round == ROUNDS


@pytest.mark.slow
def test_false_root_of_the_only_tier_0_holder_blocks_the_epoch_and_changes_no_root() -> None:
    states = states_of(run((0, 1, 1, 1), (0,), limit_ms=40_000), index=1)
    assert states[-1].phase is Phase.COOLDOWN
    assert states[-1].param_roots == stub_param_roots(0)


@pytest.mark.slow
def test_run_finishes_when_the_only_tier_0_holder_returns() -> None:
    away = Fault(FaultKind.CRASH, 1500, 20_000, (0,))
    world = run((0, 1, 1, 1), faults=(away,))
    assert world.peers[1].state.phase is Phase.FINISHED
    assert world.peers[1].state.param_roots == stub_param_roots(world.peers[1].state.closed_count)


def test_most_random_schedules_mix_tiers_and_some_peers_have_no_model() -> None:
    schedules = [random_schedule(seed) for seed in range(200)]
    mixed = [schedule for schedule in schedules if len(set(schedule.tiers)) > 1]
    assert len(mixed) > 80
    assert {tier for schedule in mixed for tier in schedule.tiers} == {0, 1, 2, None}
    attackers = [
        schedule
        for schedule in mixed
        for _, attacks in schedule.byzantine
        if Attack.FALSE_PARAMETERS in attacks
    ]
    assert len(attackers) > 20
