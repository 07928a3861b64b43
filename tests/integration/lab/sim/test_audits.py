"""False work, false verdicts and rewinds against the production member.

In every run the monitor checks that the surviving rounds train each sample once, without a
convict's failed round, and that all peers have one root.
"""

from dataclasses import replace

import pytest
from lab.attacks.catalogue import Attack
from lab.sim.byzantine import ByzantinePeer
from lab.sim.duties import stub_param_roots
from lab.sim.network import LinkModel
from lab.sim.schedule import Fault, FaultKind, OrderKind, Schedule
from lab.sim.world import World

from psyche_p2p.coordinator import State
from psyche_p2p.coordinator.audits import list_unaudited
from psyche_p2p.coordinator.state.payouts import count_points
from psyche_p2p.member.inputs import LeaveRequested

LINKS = LinkModel(latency_ms=20, jitter_ms=5)
BATCH_MS = 500
ORDER_MS = 38_000
"""After the rewind points of rounds 32 and 64, at `BATCH_MS` a round."""


def finish(world: World) -> State:
    """Run to the end, and return the first peer's state."""
    result = world.run(600_000)
    assert (result.violations, result.is_finished) == ((), True)
    return world.peers[0].state


def make_world(peers: int, rounds: int, *attacks: Attack, count: int = 1, seed: int = 0) -> World:
    """Set up a run whose last `count` peers attack, and in which audits get half of the time."""
    byzantine = tuple((index, attacks) for index in range(peers - count, peers))
    return World(Schedule(seed, peers, rounds, LINKS, byzantine, audit_fraction=0.5))


def list_workers(world: World) -> set[int]:
    """Return the peers with an update in the final weights."""
    closed = {each for state in world.peers[0].disk.states for each in state.closed_rounds}
    kept = (each for each in closed if each.round in world.monitor.surviving)
    return {world.index_of(update.trainer) for each in kept for update in each.accepted}


@pytest.mark.parametrize("others", [(), (Attack.FALSE_PASS,), (Attack.FALSE_ACCUSER,)], ids=str)
def test_false_work_is_ejected_and_undone_despite_a_colluder(others: tuple[Attack, ...]) -> None:
    world = make_world(7, 10, Attack.FALSE_WORK, *others, count=2)
    assert len(+count_points(finish(world))) == 5
    assert list_workers(world) == set(range(5))


@pytest.mark.parametrize("seed", [0, 1], ids=["equivocates", "withdraws"])
def test_cheater_that_runs_away_when_accused_keeps_no_update_and_no_point(seed: int) -> None:
    world = make_world(4, 10, Attack.RUNAWAY, seed=seed)
    assert count_points(finish(world))[world.peer_id(3)] == 0
    assert list_workers(world) == {0, 1, 2}


def test_two_colluders_among_six_voters_eject_no_honest_peer() -> None:
    world = make_world(6, 20, Attack.FALSE_ACCUSER, Attack.FALSE_PASS, count=2)
    state = finish(world)
    assert [len(accusation.signers) for accusation in state.accusations] == [2, 2]
    assert (len(state.voters), state.rewinds, world.monitor.convicts) == (6, (), {})


def test_founder_of_an_owned_run_convicts_the_only_other_trainer_alone() -> None:
    cheating = Schedule(0, 2, 10, LINKS, ((1, (Attack.FALSE_WORK,)),), audit_fraction=0.5)
    world = World(replace(cheating, orders=((1, OrderKind.REPEAT),)))
    finish(world)
    assert list_workers(world) == {0}


def equivocate_in_the_last_round(peers: int, seed: int) -> tuple[int, ...]:
    """Check that the model is unharmed, and return the peers that were banned."""
    world = make_world(peers, 24, seed=seed)

    def watch() -> None:
        attacker = world.peers[-1]
        assert isinstance(attacker, ByzantinePeer)
        if attacker.state.closed_count < 23:
            world.loop.call_at(world.loop.now_ms + 10, watch)
        else:
            attacker.equivocate()

    world.loop.call_at(0, watch)
    state = finish(world)
    assert (state.rewinds, state.param_roots) == ((), stub_param_roots(state.closed_count))
    assert all(len(world.monitor.surviving[index]) == peers for index in range(23))
    return tuple(world.index_of(account.peer) for account in state.accounts if account.is_banned)


@pytest.mark.ci_cases("2")
@pytest.mark.parametrize("peers", [2, 3, 4])
def test_equivocating_in_the_last_round_changes_nothing_in_the_model(peers: int) -> None:
    """The log may end before the proof is in it, and a decider's partner signs no vote."""
    banned = {equivocate_in_the_last_round(peers, seed) for seed in range(4)}
    assert banned - {()} == (set() if peers == 2 else {(peers - 1,)})


@pytest.mark.ci_cases("5")
@pytest.mark.parametrize("seed", range(10))
def test_free_rider_that_claims_a_hundredfold_speed_is_paid_nothing(seed: int) -> None:
    """Its batches are so large that few routine audits end before the budget is spent."""
    speeds, byzantine = (4000,) * 4 + (400_000,), ((4, (Attack.FALSE_WORK,)),)
    world = World(Schedule(seed, 5, 96, LINKS, byzantine, speeds=speeds, samples=64))
    assert set(+count_points(finish(world))) == set(map(world.peer_id, range(4)))
    assert list_workers(world) == set(range(4))


def test_free_rider_that_leaves_before_any_audit_has_ended_is_paid_nothing() -> None:
    speeds, byzantine = (4000,) * 4 + (400_000,), ((4, (Attack.FALSE_WORK,)),)
    world = World(Schedule(0, 5, 96, LINKS, byzantine, speeds=speeds, samples=64))

    def leave_in_time() -> None:
        if world.peers[4].state.closed_count < 25:
            world.loop.call_at(world.loop.now_ms + 100, leave_in_time)
        else:
            assert not world.monitor.convicts
            world.peers[4].handle(LeaveRequested("paid enough"))

    world.loop.call_at(100, leave_in_time)
    assert count_points(finish(world))[world.peer_id(4)] == 0
    assert list_workers(world) == set(range(4))


@pytest.mark.parametrize("tiers", [(0,), (0, 1, 1)], ids=str)
def test_founder_that_no_member_can_audit_finishes_is_named_and_is_paid(
    tiers: tuple[int, ...],
) -> None:
    world = World(Schedule(0, len(tiers), 12, LINKS, tiers=tiers))
    state = finish(world)
    assert list_unaudited(state) == [world.peer_id(0)]
    assert sum(account.points > 0 for account in state.accounts) == len(tiers)


@pytest.mark.nightly
@pytest.mark.parametrize(("forgetful", "points"), [((1, 2), [64]), ((0, 1, 2), [0])])
def test_rewind_goes_further_back_only_if_no_peer_has_the_snapshot(
    forgetful: tuple[int, ...], points: list[int]
) -> None:
    loss = Fault(FaultKind.LOSE_SNAPSHOTS, ORDER_MS, 0, forgetful)
    schedule = Schedule(0, 3, 80, LINKS, faults=(loss,), batch_ms=BATCH_MS)
    state = finish(World(replace(schedule, orders=((ORDER_MS, OrderKind.REWIND),))))
    assert [rewind.to_round for rewind in state.rewinds] == points


def test_sharded_run_rewinds_while_one_peer_restarts_and_another_joins() -> None:
    order_ms = ORDER_MS - 32 * BATCH_MS
    faults = (
        Fault(FaultKind.CRASH, order_ms + 1000, 1500, (1,), after_effects=3),
        Fault(FaultKind.LOSE_DISK, 0, order_ms + 1500, (8,)),
    )
    schedule = Schedule(0, 9, 48, LINKS, faults=faults, newcomers=1)
    orders = ((order_ms, OrderKind.REWIND),)
    world = World(replace(schedule, orders=orders, group_size=4, batch_ms=BATCH_MS))
    assert [rewind.to_round for rewind in finish(world).rewinds] == [32]
    assert world.shards.counts["true sums settled"]
    assert (list_workers(world), world.monitor.diverged) == (set(range(9)), [])
