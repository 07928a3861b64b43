"""A quorum takes the vote of a voter that is gone, and the voter's return restores it."""

from collections.abc import Iterable, Sequence
from dataclasses import replace
from typing import Any

import pytest

from psyche_p2p.common.errors import Rejected
from psyche_p2p.common.ids import PeerId
from psyche_p2p.coordinator import Signed, Statements, committee_at, due_commands
from psyche_p2p.coordinator.absences import ABSENCE_LIFE_MS
from psyche_p2p.coordinator.audits import is_convicting
from psyche_p2p.coordinator.mempool import Mempool
from psyche_p2p.coordinator.shards.settlement import make_settle_round
from psyche_p2p.coordinator.state.roots import find_unconfirmed
from psyche_p2p.wire import Phase, Role, Withdraw
from psyche_p2p.wire.commands import DatedSignature, RecordAbsence
from psyche_p2p.wire.messages import Absence
from tests.support.coordinator.audits import make_verdict
from tests.support.coordinator.closing import close_without
from tests.support.coordinator.invited import begin_next_epoch, close_rounds, make_admit
from tests.support.coordinator.shards import attest_sums
from tests.support.coordinator.world import World, identity, make_config, make_join

FOUNDER, SECOND, THIRD, SLEEPER, *_ = PEERS = [identity(i).peer_id for i in range(1, 9)]


def start(voters: Any = 4, **sections: dict[str, Any]) -> World:
    """Start a run, and let its first round last for two minutes."""
    rounds = {"max_round_train_s": 3600.0, "epoch_s": 7200.0}
    config = make_config(run={"total_rounds": 4000}, rounds=rounds, **sections)
    world = World.start(config, voters)
    world.run_until(Phase.TRAIN)
    world.wait(120)
    return world


def report(world: World, peer: PeerId, reporters: Iterable[PeerId]) -> tuple[Signed, ...]:
    return tuple(world.sign(reporter, Absence(peer, world.clock_ms)) for reporter in reporters)


def make_record(world: World, peer: PeerId, reporters: Iterable[PeerId]) -> RecordAbsence:
    statements = report(world, peer, sorted(reporters))
    reports = (DatedSignature(s.sender, s.message.time_ms, s.signature) for s in statements)
    return RecordAbsence(peer, tuple(reports))


def fall_asleep(world: World, peer: PeerId) -> None:
    world.dead.add(peer)
    awake = [voter.peer for voter in world.state.voters if voter.peer not in world.dead]
    statements = Statements(absences=report(world, peer, awake))
    world.decide(*due_commands(world.state, statements, world.clock_ms))


def offer_join(world: World, peer: PeerId) -> Statements:
    world.dead.discard(peer)
    world.wait(1)
    join = make_admit(world, world.people[peer], None).join
    return Statements(joins=(world.sign(peer, join),))


def come_back(world: World, peer: PeerId) -> None:
    world.decide(*due_commands(world.state, offer_join(world, peer), world.clock_ms))


def test_absent_voter_keeps_its_slot_and_its_join_restores_the_vote_within_the_round() -> None:
    world = start()
    opened = world.state.open_rounds
    fall_asleep(world, SLEEPER)
    assert set(committee_at(world.state)) == {FOUNDER, SECOND, THIRD}
    come_back(world, SLEEPER)
    assert world.state.is_voter(SLEEPER)
    assert (world.state.open_rounds, world.state.applicants) == (opened, ())
    close_rounds(world, 1)
    assert len(world.state.closed_rounds[0].accepted) == 4


@pytest.mark.parametrize("is_heard", [True, False], ids=["attesting", "catching up"])
def test_going_absent_and_returning_clears_no_missed_round(is_heard: bool) -> None:
    world = start()
    close_rounds(world, 3)
    close_without(world, SLEEPER)
    fall_asleep(world, SLEEPER)
    come_back(world, SLEEPER)
    for _ in range(3):
        assert SLEEPER in {member.peer for member in world.state.active_members}
        close_without(world, SLEEPER, is_heard=is_heard)
    assert SLEEPER not in {member.peer for member in world.state.active_members}


@pytest.mark.parametrize(("voters", "reporters"), [(3, 1), (4, 2), (7, 4), (8, 4), (8, 5)], ids=str)
def test_no_side_of_a_partition_takes_a_vote_without_a_quorum(voters: int, reporters: int) -> None:
    world = start(voters)
    peer = PEERS[voters - 1]
    statements = Statements(absences=report(world, peer, PEERS[:reporters]))
    assert not due_commands(world.state, statements, world.clock_ms)
    with pytest.raises(Rejected, match="have found this peer gone"):
        world.decide(make_record(world, peer, PEERS[:reporters]))


def test_attackers_cannot_make_up_a_quorum() -> None:
    world = start()
    with pytest.raises(Rejected, match="not unique"):
        world.decide(make_record(world, SLEEPER, [SECOND, SECOND, THIRD]))
    with pytest.raises(Rejected, match="has no vote"):
        world.decide(make_record(world, SLEEPER, [SECOND, THIRD, PEERS[7]]))
    with pytest.raises(Rejected, match="did not sign"):
        world.decide(replace(make_record(world, SLEEPER, PEERS[:3]), peer=FOUNDER))


def test_statements_of_an_earlier_outage_count_for_nothing() -> None:
    world = start()
    record = make_record(world, SLEEPER, PEERS[:3])
    world.decide(record)
    come_back(world, SLEEPER)
    with pytest.raises(Rejected, match="joined within the last minute"):
        world.decide(record)

    record = make_record(world, THIRD, [FOUNDER, SECOND, SLEEPER])
    world.wait(ABSENCE_LIFE_MS / 1000 + 1)
    with pytest.raises(Rejected, match="expired"):
        world.decide(record)


def test_third_voter_hands_over_to_a_decider_which_takes_no_vote() -> None:
    world = start(3)
    fall_asleep(world, THIRD)
    assert committee_at(world.state) == (FOUNDER,)
    with pytest.raises(Rejected, match="waits for no quorum"):
        world.decide(make_record(world, SECOND, [FOUNDER, SECOND]))


def test_absent_witness_is_dropped_and_ends_no_epoch() -> None:
    joins = {index: make_join() for index in (1, 2, 3)} | {4: make_join([Role.WITNESS])}
    world = start(joins)
    fall_asleep(world, SLEEPER)
    close_rounds(world, 8)
    assert len(world.state.active_members) == 3
    assert world.state.epoch == 0


def test_dropped_sleeper_votes_only_once_it_has_the_weights() -> None:
    """Several that come back together would otherwise raise the quorum, and attest nothing."""
    world = start()
    fall_asleep(world, SLEEPER)
    close_rounds(world, 4)
    come_back(world, SLEEPER)
    assert not world.state.is_voter(SLEEPER)
    close_rounds(world, 1)
    assert world.state.is_voter(SLEEPER)


def test_returning_vote_does_not_void_the_block_that_closes_a_round() -> None:
    world = start()
    fall_asleep(world, SLEEPER)
    world.pool = offer_join(world, SLEEPER)
    world.dead |= {SLEEPER, THIRD}  # two of three are a quorum, and two of four are not
    assert world.step()
    assert world.state.closed_count == 0


@pytest.mark.slow
def test_sleeper_votes_after_one_round_every_morning_of_a_week_and_ends_no_epoch() -> None:
    world = start()
    for night in range(1, 8):
        fall_asleep(world, SLEEPER)
        begin_next_epoch(world)
        assert world.state.find_member(SLEEPER) is None
        come_back(world, SLEEPER)
        close_rounds(world, 1)
        assert world.state.is_voter(SLEEPER)
        close_rounds(world, 4)
        assert world.state.epoch == night
        world.wait(120)


def test_mempool_keeps_only_the_statements_of_voters_about_voters() -> None:
    world = start()
    pool = Mempool(world.state)
    pool.time_ms = world.clock_ms
    assert not pool.take(world.envelope(PEERS[7], Absence(SLEEPER, world.clock_ms)))
    assert not pool.take(world.envelope(SECOND, Absence(PEERS[7], world.clock_ms)))
    for reporter in PEERS[:3]:
        assert not pool.has_urgent
        assert pool.take(world.envelope(reporter, Absence(SLEEPER, world.clock_ms)))
    assert pool.has_urgent


def silence_all_but_one(world: World, colluders: Sequence[PeerId]) -> None:
    """Cut off one honest voter after another, the founder first."""
    honest = [peer for peer in PEERS if world.state.is_voter(peer) and peer not in colluders]
    for peer in honest[:-1]:
        fall_asleep(world, peer)
    assert len(world.state.voters) == len(colluders) + 1


def test_colluders_that_have_silenced_the_others_confirm_no_root_and_convict_nobody() -> None:
    colluders = (SECOND, THIRD)
    world = start(7, members={"max_missed_rounds": 2})
    silence_all_but_one(world, colluders)
    world.dead.add(PEERS[6])
    world.wait(3600)
    world.run_until(Phase.TRAIN, rounds=1)
    world.wait(3600)
    world.run_until(Phase.COOLDOWN)
    assert world.state.param_round > 0, "their signatures alone have settled a root"
    assert find_unconfirmed(world.state.unconfirmed, 0) is not None
    verdict = make_verdict(PEERS[6], 0, 0, is_failed=True)
    assert not is_convicting(world.state, verdict, frozenset(colluders))


@pytest.mark.parametrize(("invitees", "attackers"), [(8, 2), (10, 3)])
def test_colluders_that_have_silenced_the_others_settle_no_false_sum(
    invitees: int, attackers: int
) -> None:
    colluders = PEERS[1 : 1 + attackers]
    world = start(8, committee={"group_size": 4})
    world.state = replace(
        world.state, invitees=tuple(sorted(identity(i + 1).peer_id for i in range(invitees)))
    )
    assert world.step()
    silence_all_but_one(world, colluders)
    settlement = make_settle_round(world.state, attest_sums(world, colluders))
    with pytest.raises(Rejected, match="undecided"):
        world.decide(settlement)
    world.wait(2 * 3600)
    assert world.decide(settlement).closed_rounds[0].void_shards == (0, 1)


def test_former_voter_that_keeps_leaving_and_joining_gets_two_blocks_in_a_round() -> None:
    world = start()
    pool = Mempool(world.state)
    for _ in range(3):
        first_height = world.state.height
        for _ in range(5):
            world.wait(1)
            pool.forget_before(world.state)
            pool.time_ms = world.clock_ms
            pool.take(world.envelope(SLEEPER, Withdraw(world.state.epoch, "", world.clock_ms)))
            pool.take(world.envelope(SLEEPER, make_join(nonce=world.clock_ms + 1)))
            pool.take(world.envelope(SLEEPER, Withdraw(world.state.epoch, "", world.clock_ms + 2)))
            if commands := due_commands(world.state, pool.statements(), world.clock_ms):
                world.decide(*commands)
        assert world.state.height - first_height == 2
        close_rounds(world, 1)
        assert world.state.is_voter(SLEEPER)
    assert world.state.epoch == 0
