"""Verdicts in the log: cheaters are convicted, honest trainers never, and passes prove."""

from collections.abc import Sequence
from dataclasses import replace
from typing import Any

import pytest

from psyche_p2p.common.errors import Rejected
from psyche_p2p.common.ids import BlockHash, PeerId
from psyche_p2p.coordinator import Mempool, Statements, due_commands
from psyche_p2p.coordinator.audits import (
    can_convict,
    list_unaudited,
)
from psyche_p2p.coordinator.membership import with_members
from psyche_p2p.coordinator.misconduct import find_misconduct
from psyche_p2p.coordinator.state.intervals import LONGEST
from psyche_p2p.wire import Phase, Verdict
from psyche_p2p.wire.commands import CloseRound, RecordVerdict
from psyche_p2p.wire.messages import OwnerAction
from psyche_p2p.wire.records import MemberStatus
from tests.support.coordinator.audits import (
    account_of,
    convict,
    make_verdict,
    record,
    sign_verdict,
    skip_rounds,
)
from tests.support.coordinator.invited import (
    OWNER,
    begin_next_epoch,
    close_rounds,
    withdraw,
)
from tests.support.coordinator.world import (
    LISTED,
    World,
    admit,
    identity,
    make_config,
    make_join,
    sign,
)
from tests.unit.coordinator.test_owner import order

PEERS = [identity(number).peer_id for number in range(1, 11)]
FOUNDER, CHEAT, JUDGE = PEERS[:3]
OWNED = {"total_rounds": 4000, "owner": OWNER.peer_id}


def start(tiers: Sequence[int] = (0,) * 4, **sections: Any) -> World:
    """Close three rounds of founders with these tiers, in the order of `PEERS`."""
    config = make_config(**{"run": {"total_rounds": 4000}} | sections)
    joins = {number: make_join(tier=tier) for number, tier in enumerate(tiers, 1)}
    world = World.start(config, joins)
    world.run_until(Phase.TRAIN, rounds=3)
    return world


def failure(peer: PeerId = CHEAT, index: int = 2, tier: int = 0) -> Verdict:
    return make_verdict(peer, index, tier, is_failed=True)


# Convictions


@pytest.mark.slow
@pytest.mark.parametrize(
    ("tiers", "needed"),
    [
        ((0,) * 3, 2),
        ((0,) * 4, 2),
        ((0,) * 6, 3),
        ((0,) * 9, 5),
        ((0,) * 4 + (1,) * 3, 3),  # two are a majority of the judges, but f is two
        ((0,) * 6 + (1,) * 4, 4),
    ],
)
def test_conviction_takes_most_judges_and_more_than_f_voters(tiers: list[int], needed: int) -> None:
    world = start(tiers, members={"allowlist": PEERS})
    *first, last = [peer for peer in PEERS if peer != CHEAT][:needed]
    state = record(world, first, failure())
    assert (account_of(world, CHEAT).is_banned, state.rewind_target) == (False, None)
    unvested = account_of(world, CHEAT).unvested_points
    after = record(world, [last], failure())
    assert (account_of(world, CHEAT).is_banned, after.rewind_target) == (True, 0)
    assert (after.points_forfeited, after.accusations) == (unvested, ())
    assert [fault.peer for fault in find_misconduct(state, after, world.blocks[-1])] == [CHEAT]


def test_signatures_over_different_work_do_not_add_up() -> None:
    world = start((0,) * 5)
    verdicts = failure(), failure(index=1), failure(tier=1), replace(failure(), student=JUDGE)
    for accuser, verdict in zip((FOUNDER, *PEERS[2:5]), verdicts, strict=True):
        record(world, [accuser], verdict)
    assert [len(accusation.signers) for accusation in world.state.accusations] == [1] * 4


@pytest.mark.slow
@pytest.mark.parametrize("tiers", [(0,) * 6, (1, 1, 1, 1, 0, 0)])
def test_two_colluders_among_six_voters_eject_no_honest_peer(tiers: list[int]) -> None:
    """Nor by naming a tier that only they hold."""
    world, colluders = start(tiers), PEERS[4:6]
    if tiers[1]:
        with pytest.raises(Rejected, match="no peer keeps work"):
            record(world, colluders, failure(tier=0))
    record(world, colluders, failure(tier=tiers[1]))
    close_rounds(world, 3)
    assert (account_of(world, CHEAT).failed_round, world.state.rewind_target) == (None, None)


def grow(count: int, run: dict[str, Any]) -> World:
    """Start a run whose only founder is joined by invited peers."""
    world = World.start(make_config(run=run, members={"allowlist": PEERS[:count]}), 1)
    keys = (identity(number) for number in range(2, count + 1))
    world.decide(*(admit(key, make_join(), world.run_id) for key in keys))
    world.run_until(Phase.TRAIN, rounds=3)
    assert len(world.state.voters) == count
    return world


@pytest.mark.slow
@pytest.mark.parametrize(
    ("count", "run", "accuser", "accused", "is_convicted"),
    [
        (2, OWNED, FOUNDER, CHEAT, True),
        (2, OWNED, CHEAT, FOUNDER, False),
        (2, {}, FOUNDER, CHEAT, False),
        (3, OWNED, FOUNDER, CHEAT, False),
    ],
)
def test_only_an_owners_founder_convicts_alone_and_only_without_other_judges(
    count: int, run: dict[str, Any], accuser: PeerId, accused: PeerId, is_convicted: bool
) -> None:
    world = grow(count, run)
    assert can_convict(world.state, failure(accused)) == (is_convicted or count == 3)
    record(world, [accuser], failure(accused))
    assert account_of(world, accused).is_banned == is_convicted


@pytest.mark.slow
@pytest.mark.parametrize(
    ("holders", "signers", "is_convicted"),
    [
        (4, (FOUNDER, JUDGE), True),
        (4, (JUDGE, FOUNDER), True),
        (4, (FOUNDER,), False),
        (4, (JUDGE, PEERS[3]), False),
        (5, (FOUNDER, JUDGE), False),
    ],
)
def test_owners_peer_breaks_only_a_tie_that_colluders_can_cause(
    holders: int, signers: tuple[PeerId, ...], is_convicted: bool
) -> None:
    """Of seven voters, the cheater and one judge may collude. But so may two accusers."""
    world = start((0,) * holders + (1,) * (7 - holders), run=OWNED)
    record(world, signers, failure())
    assert account_of(world, CHEAT).is_banned == is_convicted


def test_the_last_voter_is_convicted_only_once_it_can_be_ejected() -> None:
    """A conviction ends all audits of a trainer, so it must not outlast one."""
    world = grow(2, OWNED)
    before, founder = world.state, world.state.find_member(FOUNDER)
    assert founder is not None
    world.state = with_members(before, {FOUNDER: replace(founder, status=MemberStatus.DROPPED)})
    with pytest.raises(Rejected, match="last voter"):
        record(world, [FOUNDER], failure())
    world.state = before
    assert record(world, [FOUNDER], failure()).rewind_target == 0


@pytest.mark.slow
@pytest.mark.parametrize("is_banned", [False, True])
def test_leaving_or_getting_banned_first_does_not_keep_forged_work(is_banned: bool) -> None:
    world = start(run=OWNED)
    if is_banned:
        order(world, OwnerAction.BAN, CHEAT)
    else:
        withdraw(world, identity(2))
    begin_next_epoch(world)
    assert (world.state.find_member(CHEAT), world.state.rewind_target) == (None, None)
    assert convict(world, CHEAT, 2).rewind_target == 0
    assert (account_of(world, CHEAT).is_banned, account_of(world, CHEAT).earned_points) == (True, 0)


def test_in_report_mode_a_conviction_is_named_and_changes_nothing_else() -> None:
    world = start(committee={"audit_action": "report"})
    before, account = record(world, [FOUNDER], failure()), account_of(world, CHEAT)
    after = record(world, [JUDGE], failure())
    assert [fault.peer for fault in find_misconduct(before, after, world.blocks[-1])] == [CHEAT]
    assert account_of(world, CHEAT) == replace(account, failed_round=failure().round)
    assert (after.rewind_target, len(after.active_members)) == (None, 4)


@pytest.mark.parametrize(("action", "most"), [("eject", 0.5), ("report", 0.5), ("strict", 0.0)])
def test_only_strict_audits_allow_no_small_differences(action: str, most: float) -> None:
    world = World.start(make_config(committee={"audit_action": action}), 1)
    assert world.state.rules.audit_tolerance == most


# Bad verdicts


@pytest.mark.slow
def test_an_accuser_is_heard_once_in_256_rounds_but_may_always_confirm() -> None:
    world = start((0,) * 6, members={"allowlist": PEERS[:6]})
    record(world, [FOUNDER], failure())
    skip_rounds(world, LONGEST.long_rounds - 2)
    close_rounds(world, 1)
    assert world.state.accusations == ()
    with pytest.raises(Rejected, match="heard again in round 259"):
        record(world, [FOUNDER], failure(JUDGE, 250))
    record(world, [JUDGE, FOUNDER], failure(CHEAT, 250))
    close_rounds(world, 1)
    assert len(record(world, [FOUNDER], failure(JUDGE, 250)).accusations) == 2


def test_the_owners_peer_has_one_open_accusation_of_each_trainer_and_no_wait() -> None:
    world = grow(4, OWNED)
    for verdict in (failure(index=0), failure(JUDGE, 0), failure(index=2)):
        record(world, [FOUNDER], verdict)
    assert [old.verdict for old in world.state.accusations] == [failure(JUDGE, 0), failure()]
    for replayed in (failure(index=0), failure(tier=1), failure()):
        with pytest.raises(Rejected, match="already"):
            record(world, [FOUNDER], replayed)
    record(world, [JUDGE], failure(index=0))
    with pytest.raises(Rejected, match="heard again"):
        record(world, [JUDGE], failure(index=1))


def test_the_owners_peer_convicts_by_signing_again_once_the_other_judge_is_gone() -> None:
    world = grow(3, OWNED)
    record(world, [FOUNDER], failure())
    withdraw(world, identity(3))
    assert not account_of(world, CHEAT).is_banned
    record(world, [FOUNDER], failure())
    assert account_of(world, CHEAT).is_banned


def test_an_accuser_that_was_right_is_heard_again_at_once() -> None:
    world = start((0,) * 5)
    record(world, [FOUNDER, *PEERS[2:4]], failure())
    assert record(world, [FOUNDER], failure(JUDGE)).accusations


def test_repeated_old_and_forged_verdicts_are_rejected_with_their_reason() -> None:
    world, stranger = start((0, 0, 0, 0, 0, 1), members=LISTED), identity(30)
    world.decide(admit(stranger, make_join(), world.run_id))
    skip_rounds(world, LONGEST.auditable_rounds)
    accusation, passed = failure(index=3), make_verdict(CHEAT, 3)
    world.decide(sign_verdict(world, FOUNDER, accusation), sign_verdict(world, FOUNDER, passed))
    true = sign_verdict(world, JUDGE, accusation)
    elsewhere = sign(identity(3), accusation, BlockHash(bytes(32)))
    for command, reason in (
        (sign_verdict(world, FOUNDER, accusation), "signed this accusation already"),
        (sign_verdict(world, FOUNDER, passed), "such a pass"),
        (sign_verdict(world, JUDGE, failure(index=2)), "no peer keeps"),
        (sign_verdict(world, JUDGE, failure(index=world.state.closed_count)), "no peer keeps"),
        (sign_verdict(world, JUDGE, failure(index=3, tier=3)), "no peer keeps"),
        (sign_verdict(world, JUDGE, make_verdict(stranger.peer_id, 3)), "has no work"),
        (sign_verdict(world, JUDGE, failure(identity(31).peer_id, 3)), "has no work"),
        (sign_verdict(world, CHEAT, passed), "cannot audit"),
        (sign_verdict(world, PEERS[5], accusation), "cannot audit"),
        (sign_verdict(world, stranger.peer_id, accusation), "cannot audit"),
        (replace(true, auditor=PEERS[3]), "did not sign"),
        (replace(sign_verdict(world, JUDGE, passed), verdict=accusation), "did not sign"),
        (replace(true, signature=elsewhere.signature), "did not sign"),
    ):
        with pytest.raises(Rejected, match=reason):
            world.decide(command)
    world.decide(true)


def test_the_verdicts_of_a_conviction_cannot_be_replayed_even_after_a_pardon() -> None:
    world = start(run=OWNED)
    record(world, [FOUNDER, JUDGE], failure())
    with pytest.raises(Rejected, match="convicted already"):
        record(world, [FOUNDER], failure())
    order(world, OwnerAction.INVITE, CHEAT)
    with pytest.raises(Rejected, match="no peer keeps"):
        record(world, [FOUNDER], failure())


def test_a_run_without_audits_takes_no_verdict() -> None:
    with pytest.raises(Rejected, match="no audits"):
        record(start(committee={"audit_fraction": 0.0}), [FOUNDER], failure())


def test_mempool_keeps_one_pass_and_one_failure_of_an_auditor_until_they_are_logged() -> None:
    world = start()
    pool, last = Mempool(world.state), (make_verdict(CHEAT, 2), failure())
    for verdict in (make_verdict(CHEAT, 1), failure(index=1), *last):
        assert pool.take(world.envelope(FOUNDER, verdict))
        assert not pool.take(world.envelope(FOUNDER, verdict))
    assert not pool.take(world.envelope(FOUNDER, failure(index=3)))
    assert tuple(signed.message for signed in pool.statements().verdicts) == last
    pool.forget_before(world.decide(*due_commands(world.state, pool.statements(), world.clock_ms)))
    assert (pool.statements().verdicts, pool.has_urgent) == ((), False)


# Passes


@pytest.mark.slow
def test_a_pass_waits_for_the_next_block_except_at_the_runs_end() -> None:
    world = start(run={"total_rounds": 6})
    alone = Statements(verdicts=(world.sign(FOUNDER, make_verdict(CHEAT, 2)),))
    assert due_commands(world.state, alone, world.clock_ms) == ()
    joint = replace(world.statements(), verdicts=alone.verdicts)
    due = due_commands(world.state, joint, world.clock_ms)
    assert [type(command) for command in due] == [RecordVerdict, CloseRound]
    world.run_until(Phase.COOLDOWN)
    assert due_commands(world.state, alone, world.clock_ms) == due[:1]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("tiers", "auditors"),
    [
        pytest.param((0,) * 6, [JUDGE], id="no room for a colluder"),
        pytest.param((0,) * 7, [JUDGE, PEERS[3]], id="one colluder"),
        pytest.param((0, 0, 0, 1, 1, 1, 1), [FOUNDER], id="the owner's peer"),
    ],
)
def test_a_trainer_is_audited_once_a_pass_must_be_honest(
    tiers: list[int], auditors: list[PeerId]
) -> None:
    world = start(tiers)
    for auditor in auditors:
        assert CHEAT in list_unaudited(world.state)
        record(world, [auditor], make_verdict(CHEAT, 2))
    assert CHEAT not in list_unaudited(world.state)


@pytest.mark.slow
def test_one_pass_stays_too_few_when_the_other_judge_leaves() -> None:
    world = start((1, 0, 0, 0, 1, 1, 1))
    record(world, [JUDGE], make_verdict(CHEAT, 1))
    with pytest.raises(Rejected, match="such a pass"):
        record(world, [JUDGE], make_verdict(CHEAT, 2))
    withdraw(world, identity(4))
    with pytest.raises(Rejected, match="such a pass"):
        record(world, [JUDGE], make_verdict(CHEAT, 2))
    assert CHEAT in list_unaudited(world.state)


def test_the_only_holder_of_the_full_model_does_not_prove_a_smaller_tier_alone() -> None:
    world = start((0, 1, 1, 1))
    with pytest.raises(Rejected, match="no peer keeps work"):
        record(world, [FOUNDER], make_verdict(CHEAT, 2, tier=0))


@pytest.mark.slow
def test_the_log_keeps_eight_passes_that_are_16_rounds_apart() -> None:
    world = start((0,) * 3)
    for index in range(2, 160, 16):
        record(world, [FOUNDER], make_verdict(CHEAT, index))
        skip_rounds(world, 16)
        with pytest.raises(Rejected, match="such a pass"):
            record(world, [FOUNDER], make_verdict(CHEAT, index + 15))
        record(world, [JUDGE], make_verdict(CHEAT, index + 15))
    assert account_of(world, CHEAT).passed_rounds == tuple(range(34, 160, 16))


@pytest.mark.slow
@pytest.mark.parametrize("count", [7, 10])
def test_the_passes_of_all_its_colluders_vest_none_of_a_cheaters_points(count: int) -> None:
    """Two honest voters leave meanwhile, which takes no colluder along."""
    world = start((0,) * count, run=OWNED, members={"vesting_epochs": 0})
    colluders = PEERS[3 : 3 + (count - 1) // 3 - 1]
    for number in (count, count - 1):
        withdraw(world, identity(number))
    record(world, colluders, make_verdict(CHEAT, 1))
    for _ in range(2):
        begin_next_epoch(world)
    assert CHEAT in list_unaudited(world.state)
    assert account_of(world, CHEAT).points == 0
    record(world, [JUDGE], make_verdict(CHEAT, 2))
    begin_next_epoch(world)
    assert account_of(world, CHEAT).points > 0


@pytest.mark.slow
@pytest.mark.parametrize(("tiers", "is_held"), [((0, 0, 0), True), ((1, 0, 1), False)])
def test_points_wait_for_a_pass_only_if_a_voter_could_audit(
    tiers: list[int], is_held: bool
) -> None:
    world = start(tiers, members={"vesting_epochs": 0})
    for _ in range(2):
        begin_next_epoch(world)
    earned = account_of(world, CHEAT).earned_points
    assert account_of(world, CHEAT).points == (0 if is_held else earned)
    if is_held:
        record(world, [FOUNDER], make_verdict(CHEAT, 2))
    begin_next_epoch(world)
    assert account_of(world, CHEAT).points == account_of(world, CHEAT).earned_points > earned


@pytest.mark.slow
def test_all_points_vest_at_the_runs_end() -> None:
    world = start(run={"total_rounds": 6})
    world.run_until(Phase.FINISHED)
    assert account_of(world, CHEAT).points == account_of(world, CHEAT).earned_points > 0
    with pytest.raises(Rejected, match="finished"):
        record(world, [FOUNDER], failure())
