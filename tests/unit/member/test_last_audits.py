"""Who audits a trainer that stops during the run, and whose pass clears it."""

from collections import Counter

import pytest

from psyche_p2p.common.ids import PeerId, RoundIndex
from psyche_p2p.member.effects import AuditAtOnce
from psyche_p2p.member.inputs import AuditEnded, BlocksReceived
from psyche_p2p.member.last_audits import HEARTBEAT_MS
from psyche_p2p.wire import Phase
from psyche_p2p.wire.messages import LastAudit, OwnerAction
from tests.support.coordinator.audits import make_verdict, record, sign_order
from tests.support.coordinator.invited import OWNER, close_rounds, withdraw
from tests.support.coordinator.recorded import certify_last
from tests.support.coordinator.world import World, identity, make_config
from tests.support.member.follower import Follower, of_kind, published

pytestmark = pytest.mark.slow
FOUNDER, LEAVER = identity(1).peer_id, identity(2).peer_id
CONFIG = make_config(
    run={"total_rounds": 40, "owner": OWNER.peer_id},
    rounds={"max_round_train_s": 1000.0, "epoch_s": 100_000.0},
    committee={"audit_fraction": 0.1},
)
"""Last audits draw one of five rounds, and the log takes verdicts for 29."""


def leave(peers: int = 7, rounds: int = 6) -> World:
    """Return a run that `LEAVER` has just left, after so many rounds."""
    world = World.start(CONFIG, peers)
    world.run_until(Phase.TRAIN, rounds=rounds)
    withdraw(world, identity(2))
    return world


def list_auditors(world: World) -> list[PeerId]:
    """Return the members that would begin an audit now."""
    members = (member.peer for member in world.state.active_members)
    return [me for me in members if of_kind(AuditAtOnce, Follower(world, CONFIG, me).start())]


def hear_pass(peer: Follower, auditor: PeerId) -> bool:
    """Deliver a pass of the leaver's last audit, and return True if it is cleared."""
    notice = LastAudit(LEAVER, RoundIndex(5), has_passed=True)
    peer.receive(peer.world.sign(auditor, notice))
    return LEAVER not in peer.member.list_left_out()


def test_one_member_audits_a_leaver_after_some_rounds_whatever_its_passes() -> None:
    world = leave()
    record(world, [FOUNDER], make_verdict(LEAVER, 5))
    close_rounds(world, 2)
    assert list_auditors(world) == []
    close_rounds(world, 1)
    (auditor,) = list_auditors(world)
    (request,) = of_kind(AuditAtOnce, Follower(world, CONFIG, auditor).start())
    assert request == AuditAtOnce(LEAVER, last_rounds=tuple(map(RoundIndex, range(1, 6))))


def test_the_auditor_follows_from_blocks_after_the_departure() -> None:
    """The key and the time of leaving are the same, and only the later seeds differ."""
    auditors: Counter[PeerId] = Counter()
    for blocks in range(6):
        world = leave(peers=4)
        for number in range(blocks):
            world.decide(sign_order(world, OwnerAction.BAN, 0, identity(50 + number).peer_id))
        close_rounds(world, 3)
        auditors.update(list_auditors(world))
    assert auditors.total() == 6
    assert len(auditors) > 1


def test_the_drawn_members_pass_clears_a_leaver_and_a_colluders_does_not() -> None:
    world = leave()
    close_rounds(world, 3)
    (auditor,) = list_auditors(world)
    undrawn = (m.peer for m in world.state.active_members if m.peer not in (auditor, FOUNDER))
    me, colluder, *_ = undrawn
    peer = Follower(world, CONFIG, me)
    peer.start()
    assert not hear_pass(peer, colluder)
    peer = Follower(world, CONFIG, me)
    peer.start()
    assert hear_pass(peer, auditor)


def test_a_silent_auditor_is_joined_by_f_others_while_the_work_can_be_replayed() -> None:
    world = leave()
    peers = [Follower(world, CONFIG, member.peer) for member in world.state.active_members]
    for peer in peers:
        peer.start()
    began = []
    while world.state.closed_count < 30:
        before = world.state
        world.wait(1)
        assert world.step()
        blocks = BlocksReceived((certify_last(world, before),))
        for peer in peers:
            began += [world.state.closed_count for _ in of_kind(AuditAtOnce, peer.handle(blocks))]
    assert began == [9, 26, 26]


def test_an_auditor_that_leaves_is_replaced_at_once() -> None:
    world = leave()
    close_rounds(world, 3)
    (first,) = list_auditors(world)
    withdraw(world, world.people[first])
    close_rounds(world, 1)
    assert len(list_auditors(world)) == 1


def test_a_pass_is_repeated_at_the_end_for_the_members_that_missed_it() -> None:
    world = leave(peers=4, rounds=30)
    close_rounds(world, 3)
    (auditor,) = list_auditors(world)
    peer = Follower(world, CONFIG, auditor)
    (request,) = of_kind(AuditAtOnce, peer.start())
    passed = published(LastAudit, peer.handle(AuditEnded(make_verdict(LEAVER, 29), request)))
    assert published(LastAudit, peer.follow_until(Phase.COOLDOWN)) == passed != []

    # A member that has restarted knows no pass, and audits the work again.
    other = next(m.peer for m in world.state.active_members if m.peer != auditor)
    peer.wait(HEARTBEAT_MS)
    heartbeat = LastAudit(LEAVER, RoundIndex(29), has_passed=False, time_ms=world.clock_ms)
    assert published(LastAudit, peer.receive(world.sign(other, heartbeat))) == passed


def test_a_flood_of_heartbeats_makes_an_auditor_repeat_its_pass_only_once_a_period() -> None:
    """If it answered each, the other peers would ban it for exceeding their rate limit."""
    world = leave(peers=7, rounds=30)
    close_rounds(world, 3)
    (auditor,) = list_auditors(world)
    peer = Follower(world, CONFIG, auditor)
    (request,) = of_kind(AuditAtOnce, peer.start())
    peer.handle(AuditEnded(make_verdict(LEAVER, 29), request))
    liars = [m.peer for m in world.state.active_members if m.peer != auditor][:2]
    repeats = []
    for time_ms in range(100):
        heartbeat = LastAudit(LEAVER, RoundIndex(29), has_passed=False, time_ms=time_ms)
        for liar in liars:
            repeats += published(LastAudit, peer.receive(world.sign(liar, heartbeat)))
    assert len(repeats) == 1


def test_after_a_rewind_a_leavers_last_surviving_rounds_are_audited() -> None:
    world = leave(peers=2, rounds=16)
    peer = Follower(world, CONFIG, FOUNDER)
    effects = [*peer.start(), *peer.follow(sign_order(world, OwnerAction.REWIND, 10))]
    effects += [*peer.follow_until(Phase.WARMUP), *peer.follow_until(Phase.TRAIN)]
    (request,) = of_kind(AuditAtOnce, effects)
    assert (request.peer, request.last_rounds) == (LEAVER, tuple(range(5, 10)))
