"""False work, false accusations and false verdicts against the production member."""

from __future__ import annotations

import pytest
from lab.attacks.catalogue import Attack
from lab.sim.schedule import Schedule
from lab.sim.world import World

from psyche_p2p.coordinator.audits import MAX_FALSE_ACCUSATIONS
from psyche_p2p.wire.records import Account

ATTACKERS = (1, 4)


def play(
    *attacks: Attack, interval: int = 1, abstainers: tuple[int, ...] = ()
) -> tuple[World, list[Account]]:
    """Run with every round audited; return the world and the attackers' accounts."""
    byzantine = tuple((index, attacks) for index in ATTACKERS)
    world = World(
        Schedule(
            seed=3,
            peers=7,
            rounds=20,
            byzantine=byzantine,
            audit_interval_rounds=interval,
            abstainers=abstainers,
        )
    )
    result = world.run(200_000)
    assert result.violations == ()
    assert result.is_finished
    accounts = [world.peers[0].state.find_account(world.peer_id(index)) for index in ATTACKERS]
    return world, [account for account in accounts if account is not None]


@pytest.mark.parametrize(
    "others", [(), (Attack.FALSE_JUDGE,), (Attack.FALSE_ACCUSER,), (Attack.OBSTRUCTING_JUDGE,)]
)
def test_false_work_is_ejected_despite_colluders(
    others: tuple[Attack, ...],
) -> None:
    world, byzantine = play(Attack.FALSE_WORK, *others)
    assert [account.is_banned for account in byzantine] == [True, True]
    assert world.monitor.judged == {account.peer for account in byzantine}


def test_late_false_work_is_convicted_despite_a_colluder_and_a_judge_without_memory() -> None:
    _, byzantine = play(Attack.LATE_FALSE_WORK, Attack.FALSE_JUDGE, interval=4, abstainers=(2,))
    assert all(account.failed_round is not None for account in byzantine)


def test_unauditable_work_counts_against_its_trainer_without_a_conviction() -> None:
    world, byzantine = play(Attack.UNAUDITABLE_WORK)
    assert [account.is_suspect for account in byzantine] == [True, True]
    assert world.monitor.judged == set()


def test_withdrawing_after_a_failed_audit_forfeits_points() -> None:
    _, byzantine = play(Attack.RUNAWAY)
    assert all(
        account.failed_round is not None and account.epoch_points == 0 for account in byzantine
    )


def test_false_accusers_convict_no_peer_and_lose_their_audits() -> None:
    world, byzantine = play(Attack.FALSE_ACCUSER, Attack.FALSE_JUDGE)
    assert all(account.false_accusations >= MAX_FALSE_ACCUSATIONS for account in byzantine)
    assert world.monitor.judged == {account.peer for account in byzantine}
    last = world.peers[0].disk.states[-3].audits
    assert last
    assert {audit.auditor for audit in last}.isdisjoint(account.peer for account in byzantine)


def test_four_peers_are_too_few_to_convict() -> None:
    """Three jurors cannot tell which of them is Byzantine."""
    world = World(
        Schedule(
            seed=3,
            peers=4,
            rounds=8,
            byzantine=((1, (Attack.FALSE_WORK,)),),
            audit_interval_rounds=1,
        )
    )
    assert world.run(100_000).is_finished
    assert world.monitor.judged == set()
