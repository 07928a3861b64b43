"""Points: vested after some epochs and paid once."""

import pytest

from psyche_p2p.api.status import report_run
from psyche_p2p.common import events
from psyche_p2p.common.errors import Rejected
from psyche_p2p.common.ids import EpochIndex
from psyche_p2p.coordinator import State
from psyche_p2p.coordinator.state.payouts import VestingHistory, count_points
from psyche_p2p.node.status.reporting import report_step
from psyche_p2p.observe.run_history import PeerHistory
from psyche_p2p.wire import Phase
from psyche_p2p.wire.commands import OwnerCommand
from psyche_p2p.wire.messages import OwnerAction, OwnerOrder, Payout
from tests.support.coordinator.world import World, make_config, total_points
from tests.unit.coordinator.test_owner import MEMBER, OWNER, order

CONFIG = make_config(
    run={"owner": OWNER.peer_id},
    rounds={"epoch_s": 1.2, "warmup_s": 1.0, "cooldown_s": 1.0, "max_round_train_s": 1.0},
    members={"vesting_epochs": 2},
    committee={"audit_fraction": 0.0},  # else points wait for a pass
)


def close_epochs(world: World, count: int, history: VestingHistory | None = None) -> State:
    """Train until so many more epochs have closed."""
    end = world.state.epoch + count
    while world.state.epoch < end and world.state.phase is not Phase.FINISHED:
        world.wait(0.5)
        world.step()
        if history is not None:
            history.on_state(world.state)
    return world.state


@pytest.mark.slow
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


@pytest.mark.slow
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
        with pytest.raises(Rejected, match="paid up to period 3"):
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
