"""Points: only for aggregated updates, vested after some epochs, and paid once."""

from __future__ import annotations

from dataclasses import replace

import pytest

from psyche_p2p import events
from psyche_p2p.cli.run.report import report_run
from psyche_p2p.coordinator import Mempool, State, due_commands, due_times_ms
from psyche_p2p.coordinator.payouts import VestingHistory, count_points
from psyche_p2p.errors import Rejected
from psyche_p2p.ids import EpochIndex, PeerId, RoundIndex
from psyche_p2p.node.reporting import report_step
from psyche_p2p.observe.run_history import PeerHistory
from psyche_p2p.wire import Phase
from psyche_p2p.wire.commands import CloseEpoch, Exclude, OwnerCommand, PeerSignature
from psyche_p2p.wire.messages import Exclusion, OwnerAction, OwnerOrder, Payout
from tests.support.coordinator.world import World, identity, make_config, total_points
from tests.unit.coordinator.test_owner import MEMBER, OWNER, order

CONFIG = make_config(
    run={"owner": OWNER.peer_id},
    rounds={"epoch_s": 1.2, "warmup_s": 1.0, "cooldown_s": 1.0, "max_round_train_s": 1.0},
    members={"vesting_epochs": 2},
)
VOTERS = sorted(identity(index).peer_id for index in range(1, 5))


def close_epochs(world: World, count: int, history: VestingHistory | None = None) -> State:
    """Train until so many more epochs have closed."""
    end = world.state.epoch + count
    while world.state.epoch < end and world.state.phase is not Phase.FINISHED:
        world.wait(0.5)
        world.step()
        if history is not None:
            history.on_state(world.state)
    return world.state


def exclude(world: World, exclusion: Exclusion, signers: list[str]) -> Exclude:
    signed = (world.sign(peer, exclusion) for peer in world.people if peer in signers)
    signatures = sorted((entry.sender, entry.signature) for entry in signed)
    return Exclude(exclusion, tuple(PeerSignature(*entry) for entry in signatures))


def test_excluded_update_loses_its_points_once_a_quorum_reports_it() -> None:
    world = World.start(CONFIG)
    world.run_until(Phase.TRAIN, rounds=1)
    closed, before = world.state.closed_rounds[0], count_points(world.state)
    exclusion, mempool = Exclusion(closed.round, (1,)), Mempool(world.state)
    for voter in VOTERS[:3]:
        assert not mempool.has_urgent
        assert mempool.take(world.envelope(voter, exclusion))
    assert mempool.has_urgent
    assert not mempool.take(world.envelope(identity(9).peer_id, exclusion))
    (command,) = due_commands(world.state, mempool.statements(), world.clock_ms)
    state = world.decide(command)
    assert before - count_points(state) == {closed.accepted[1].trainer: closed.points[1]}
    assert total_points(state)["issued"] == total_points(state)["pending"]
    with pytest.raises(Rejected, match="no points to take back"):
        world.decide(command)


def test_epoch_waits_a_limited_time_for_the_quorum_of_a_reported_exclusion() -> None:
    world = World.start(CONFIG)
    world.run_until(Phase.COOLDOWN)
    exclusion = Exclusion(world.state.closed_rounds[-1].round, (1,))
    cooled_ms, last_ms = due_times_ms(world.state)

    def list_due(reporters: list[PeerId], now_ms: int) -> list[type]:
        reports = tuple(world.sign(peer, exclusion) for peer in reporters)
        statements = replace(world.statements(), exclusions=reports)
        return [type(command) for command in due_commands(world.state, statements, now_ms)]

    assert list_due([], cooled_ms) == [CloseEpoch]
    assert list_due(VOTERS[:1], last_ms - 1) == []
    assert list_due(VOTERS[:1], last_ms) == [CloseEpoch]
    assert list_due(VOTERS[:3], cooled_ms) == [Exclude, CloseEpoch]


def test_exclusion_needs_a_quorum_of_genuine_reports_about_accepted_updates() -> None:
    world = World.start(CONFIG)
    world.run_until(Phase.TRAIN, rounds=1)
    exclusion = Exclusion(RoundIndex(0), (1,))
    genuine = exclude(world, exclusion, [*VOTERS])
    for command, message in (
        (exclude(world, exclusion, [*VOTERS[:2]]), "signatures of 3 voters"),
        (exclude(world, exclusion, [*VOTERS[:2], identity(9).peer_id]), "signatures of 3 voters"),
        (replace(genuine, signatures=genuine.signatures[:1] * 3), "not unique"),
        (replace(genuine, exclusion=replace(exclusion, places=(2,))), "did not sign"),
        (exclude(world, replace(exclusion, places=(1, 1)), [*VOTERS]), "no points"),
        (exclude(world, replace(exclusion, places=(4,)), [*VOTERS]), "no points"),
    ):
        with pytest.raises(Rejected, match=message):
            world.decide(command)


def test_points_vest_after_two_more_epochs_and_a_ban_takes_the_rest() -> None:
    world, peer = World.start(CONFIG), MEMBER.peer_id
    accounts = [close_epochs(world, 1).find_account(peer) for _ in range(3)]
    first, _, third = filter(None, accounts)
    assert [account and account.points for account in accounts] == [0, 0, first.earned_points]
    state = order(world, OwnerAction.BAN, peer)
    assert count_points(state)[peer] == first.earned_points
    assert state.points_forfeited == third.unvested_points > 0
    world.dead.add(peer)
    assert total_points(close_epochs(world, 99))["pending"] == 0


def test_statements_follow_one_another_without_overlap() -> None:
    def pay(payout: Payout) -> None:
        marked = OwnerOrder(OwnerAction.MARK_PAID, world.state.owner_nonce + 1, payout=payout)
        world.decide(OwnerCommand(marked, world.sign(OWNER.peer_id, marked).signature))

    world, history, start = World.start(CONFIG), VestingHistory(), EpochIndex(0)
    state = close_epochs(world, 2, history)
    with pytest.raises(Rejected, match="no points have vested"):
        history.make_statement(state, "10", start, state.epoch)
    state = close_epochs(world, 1, history)
    first = history.make_statement(state, "10", start, state.epoch)
    assert sorted(share.amount for share in first.shares) == ["2", "2", "3", "3"]
    close_epochs(world, 1, history)
    pay(first.to_payout())
    state = close_epochs(world, 99, history)
    for overlapping in (first, history.make_statement(state, "10", start, state.epoch)):
        with pytest.raises(Rejected, match="paid up to epoch 3"):
            pay(overlapping.to_payout())
    second = history.make_statement(state, "0.10", first.until_epoch, state.epoch)
    assert sum(share.points for share in first.shares + second.shares) == state.points_issued


@pytest.mark.slow
def test_status_and_dashboard_agree_on_the_points_of_present_and_former_members() -> None:
    world, history = World.start(CONFIG), PeerHistory()
    while (before := world.state).phase is not Phase.FINISHED:
        if before.closed_count == 5:
            world.dead.add(MEMBER.peer_id)
        world.wait(0.5)
        if world.step():
            for event in report_step(before, world.state, world.blocks[-1]):
                history.on_event(events.Recorded(0, event))
    rows = report_run(CONFIG, world.state, {})["members"]
    shown = history.run_history.points
    assert shown == {row["peer"]: row["points"] for row in rows}
    assert 0 < shown[MEMBER.peer_id] < max(shown.values())
