"""A member's audit duties: judging, the audits that end a run, and its statements in a rewind."""

from dataclasses import replace
from itertools import product

import pytest

from psyche_p2p.common.ids import PeerId, RoundIndex, Tier
from psyche_p2p.config.load import with_changes
from psyche_p2p.coordinator import final_attestation
from psyche_p2p.coordinator.audits import compute_closing_ms, compute_working_ms
from psyche_p2p.member.effects import AuditAtOnce, Effect, RecountParameters
from psyche_p2p.member.inputs import (
    AuditEnded,
    AuditHurried,
    ParametersMissing,
    ParametersRecounted,
)
from psyche_p2p.member.last_audits import HEARTBEAT_MS
from psyche_p2p.member.membership import RECOUNT_AFTER_MS
from psyche_p2p.wire import Attestation, Phase, Verdict
from psyche_p2p.wire.messages import LastAudit, OwnerAction, Recount
from tests.support.coordinator.audits import (
    make_verdict,
    record,
    sign_order,
    sign_verdict,
)
from tests.support.coordinator.invited import OWNER
from tests.support.coordinator.world import World, make_config, make_join, param_roots
from tests.support.member.follower import Follower, of_kind, published
from tests.unit.coordinator.test_audits import CHEAT, FOUNDER, JUDGE, PEERS, failure

CONFIG = make_config(run={"total_rounds": 6, "owner": OWNER.peer_id})
ROUND_MS = 60_000
HURRIED = with_changes(CONFIG, {"rounds.max_round_train_s": ROUND_MS / 1000})
SMALL = PEERS[5]
"""The only peer of tier 1."""


def start(phase: Phase) -> World:
    world = World.start(CONFIG, {number: make_join(tier=number // 6) for number in range(1, 7)})
    world.run_until(phase, rounds=3)
    return world


def list_finals(effects: list[Effect]) -> list[int]:
    """Return the number of roots in each published attestation."""
    return [len(final.param_roots) for final in published(Attestation, effects)]


# Judging


@pytest.mark.parametrize(("me", "count"), [(JUDGE, 1), (FOUNDER, 0), (CHEAT, 0), (SMALL, 0)])
@pytest.mark.slow
def test_each_other_holder_of_the_tier_replays_an_accusation_once(me: PeerId, count: int) -> None:
    world = start(Phase.TRAIN)
    peer = Follower(world, CONFIG, me)
    effects = [*peer.start(), *peer.follow(sign_verdict(world, FOUNDER, failure()))]
    request = AuditAtOnce(CHEAT, make_verdict(CHEAT, 2))
    effects += [*peer.handle(AuditEnded(None, request)), *peer.follow(), *peer.wait(10_000)]
    assert of_kind(AuditAtOnce, effects) == [request] * count
    assert of_kind(AuditAtOnce, Follower(world, CONFIG, me).start()) == [request] * count


def test_replaced_accusations_queue_no_replays() -> None:
    world = start(Phase.TRAIN)
    peer = Follower(world, CONFIG, JUDGE)
    effects = peer.start()
    for index in range(3):
        effects += peer.follow(sign_verdict(world, FOUNDER, failure(index=index)))
    (first,) = of_kind(AuditAtOnce, effects)
    (second,) = of_kind(AuditAtOnce, peer.handle(AuditEnded(None, first)))
    assert (first.work, second.work) == (make_verdict(CHEAT, 0), make_verdict(CHEAT, 2))


def test_a_pass_is_repeated_once_a_round_until_the_log_has_it() -> None:
    world = start(Phase.TRAIN)
    peer, verdict = Follower(world, CONFIG, JUDGE), make_verdict(CHEAT, 2)
    peer.start()
    assert published(Verdict, peer.handle(AuditEnded(verdict))) == [verdict]
    assert published(Verdict, peer.wait(10_000)) == []
    assert published(Verdict, peer.follow()) == [verdict]
    effects = [*peer.follow(sign_verdict(world, JUDGE, verdict)), *peer.follow()]
    assert published(Verdict, [*effects, *peer.handle(AuditEnded(verdict))]) == []


def test_passes_are_published_one_at_a_time_and_a_failure_at_once() -> None:
    world = start(Phase.TRAIN)
    peer = Follower(world, CONFIG, JUDGE)
    first, second = (make_verdict(trainer, 2) for trainer in PEERS[3:5])
    peer.start()
    ended = [AuditEnded(verdict) for verdict in (first, second, failure())]
    assert [published(Verdict, peer.handle(each)) for each in ended] == [[first], [], [failure()]]
    assert set(published(Verdict, peer.wait(10_000))) == {failure()}
    assert published(Verdict, peer.follow(sign_verdict(world, JUDGE, first))) == [second]


# The run's end


@pytest.mark.slow
def test_the_final_attestation_waits_for_an_audit_of_each_trainer_whatever_its_passes() -> None:
    world = start(Phase.COOLDOWN)
    record(world, [FOUNDER], make_verdict(CHEAT, 2))
    peer, audited = Follower(world, CONFIG, JUDGE), []
    effects = peer.start()
    while requests := of_kind(AuditAtOnce, effects):
        assert (len(requests), list_finals(effects)) == (1, [])
        audited.append(requests[0].peer)
        effects = peer.handle(AuditEnded(None, requests[0]))
    assert sorted(audited) == sorted(set(PEERS[:6]) - {JUDGE})
    assert list_finals(effects) == [3]


@pytest.mark.slow
def test_audits_hold_up_the_end_for_two_round_deadlines_at_most() -> None:
    peer = Follower(start(Phase.COOLDOWN), CONFIG, JUDGE)
    held = [*peer.start(), *peer.wait(2 * ROUND_MS - 1)]
    assert (list_finals(held), of_kind(RecountParameters, held)) == ([], [])
    assert list_finals(peer.wait(5000)) == [3]


def log_passes(world: World) -> World:
    """Log a pass of each trainer, without which a notice ends no audit."""
    for member in world.state.members:
        auditor = JUDGE if member.peer == FOUNDER else FOUNDER
        record(world, [auditor], make_verdict(member.peer, 2, member.join.tier))
    return world


def hear_pass(peer: Follower, auditor: PeerId, trainer: PeerId, last: int = 5) -> list[Effect]:
    notice = LastAudit(trainer, RoundIndex(last), has_passed=True)
    return peer.receive(peer.world.sign(auditor, notice))


def start_and_hear_all_passes(peer: Follower) -> list[Effect]:
    effects = peer.start()
    for auditor, trainer in product(PEERS[1:4], PEERS[:6]):
        effects += hear_pass(peer, auditor, trainer)
    return effects


@pytest.mark.slow
def test_members_begin_with_different_trainers_of_about_their_own_speed() -> None:
    speeds = {number: 1000 * number for number in range(1, 9)}
    config = with_changes(CONFIG, {"rounds.equal_batches": False, "rounds.global_batch_size": 72})
    world = World.start(config, {n: make_join(tokens_per_s=speed) for n, speed in speeds.items()})
    world.speeds = dict(zip(PEERS, speeds.values(), strict=False))
    world.run_until(Phase.COOLDOWN)
    firsts = {}
    for me in PEERS[:8]:
        (request,) = of_kind(AuditAtOnce, Follower(world, config, me).start())
        firsts[me] = request.peer
    assert set(firsts.values()) == set(firsts)
    assert all(world.speeds[peer] <= world.speeds[me] + 2000 for me, peer in firsts.items())


@pytest.mark.slow
def test_one_last_audit_of_another_member_excuses_ours() -> None:
    world = World.start(CONFIG, 6)
    world.run_until(Phase.COOLDOWN)
    peer = Follower(log_passes(world), CONFIG, JUDGE)
    (request,) = of_kind(AuditAtOnce, peer.start())
    honest, *_ = (other for other in PEERS if other not in (JUDGE, request.peer))
    for auditor in (request.peer, PEERS[9]):
        hear_pass(peer, auditor, request.peer)
    hear_pass(peer, honest, request.peer, last=4)  # replayed, from an earlier absence
    assert peer.member.last_audit == request
    (following,) = of_kind(AuditAtOnce, hear_pass(peer, honest, request.peer))
    assert following.peer != request.peer
    assert set(peer.member.list_left_out()) == set(PEERS[:6]) - {request.peer}


@pytest.mark.slow
def test_a_recount_waits_for_a_slow_auditor_and_not_for_a_dead_one() -> None:
    auditor = Follower(start(Phase.COOLDOWN), CONFIG, JUDGE)
    bystander = Follower(start(Phase.COOLDOWN), CONFIG, SMALL)
    auditor.start()
    effects = bystander.start()
    for _ in range(60):
        for heartbeat in published(LastAudit, auditor.wait(1000)):
            effects += bystander.receive(bystander.world.sign(JUDGE, heartbeat))
        effects += bystander.wait(1000)
    assert not of_kind(RecountParameters, effects)
    assert of_kind(RecountParameters, bystander.wait(2 * RECOUNT_AFTER_MS))


def start_with_long_replays() -> World:
    """Return a run at its end, for which heartbeats count two minutes, and real work longer."""
    joins = {number: make_join(tier=number // 6, tokens_per_s=1) for number in range(1, 7)}
    world = World.start(HURRIED, joins)
    world.speeds = dict.fromkeys(PEERS, 1)
    world.run_until(Phase.COOLDOWN)
    assert compute_closing_ms(world.state) == 2 * ROUND_MS
    return world


@pytest.mark.slow
@pytest.mark.parametrize(
    ("auditors", "is_replayed", "waits"),
    [
        (PEERS[1:2], False, False),
        (PEERS[1:3], False, True),
        (PEERS[:1], False, True),
        (PEERS[:1], True, False),
    ],
    ids=["f attackers", "more than f", "the owner's peer", "its old heartbeat"],
)
def test_a_recount_waits_longer_only_for_heartbeats_that_attackers_cannot_fake(
    auditors: list[PeerId], is_replayed: bool, waits: bool
) -> None:
    world = start_with_long_replays()
    bystander = Follower(world, HURRIED, SMALL)
    effects = bystander.start()
    for passed_ms in range(0, 3 * ROUND_MS, HEARTBEAT_MS):
        signed_ms = world.state.time_ms + (0 if is_replayed else passed_ms)
        heartbeat = LastAudit(PEERS[4], RoundIndex(5), has_passed=False, time_ms=signed_ms)
        for auditor in auditors:
            effects += bystander.receive(world.sign(auditor, heartbeat))
        effects += bystander.wait(HEARTBEAT_MS)
    assert bool(of_kind(RecountParameters, effects)) != waits


@pytest.mark.slow
def test_own_replay_holds_up_the_end_for_longer_but_not_for_ever() -> None:
    world = start_with_long_replays()
    auditor = Follower(world, HURRIED, JUDGE)
    assert list_finals([*auditor.start(), *auditor.wait(3 * ROUND_MS)]) == []
    working_ms = compute_working_ms(world.state, HURRIED.rounds.global_batch_size)
    assert list_finals(auditor.wait(working_ms))


@pytest.mark.slow
def test_an_open_accusation_holds_up_its_signers_and_the_others_recounts() -> None:
    """Two recounts would end the run before the judges are done."""
    world = start(Phase.COOLDOWN)
    assert list_finals(start_and_hear_all_passes(Follower(world, CONFIG, FOUNDER))) == []
    log_passes(world)
    assert list_finals(start_and_hear_all_passes(Follower(world, CONFIG, FOUNDER))) == [3]
    record(world, [FOUNDER], failure())
    assert list_finals(start_and_hear_all_passes(Follower(world, CONFIG, FOUNDER))) == []
    bystander = Follower(world, CONFIG, SMALL)
    assert list_finals(bystander.start()) == [2]
    assert of_kind(RecountParameters, bystander.wait(2 * ROUND_MS)) == []


@pytest.mark.slow
def test_a_suspicion_holds_up_the_final_attestation_although_others_pass_every_trainer() -> None:
    peer = Follower(log_passes(start(Phase.COOLDOWN)), CONFIG, FOUNDER)
    effects = [*peer.start(), *peer.handle(AuditHurried(make_verdict(CHEAT, 5)))]
    for auditor, trainer in product(PEERS[1:4], PEERS[:6]):
        effects += hear_pass(peer, auditor, trainer)
    assert list_finals([*effects, *peer.wait(10_000)]) == []
    assert list_finals(peer.handle(AuditHurried(None))) == [3]


def test_an_earlier_cooldown_has_no_audits() -> None:
    world = start(Phase.TRAIN)
    world.wait(1000)
    world.run_until(Phase.COOLDOWN)
    effects = Follower(world, CONFIG, JUDGE).start()
    assert (of_kind(AuditAtOnce, effects), list_finals(effects)) == ([], [3])


# Rewinds


def order_rewind() -> Follower:
    """Return a peer in a cooldown after five rounds, whose next block is a rewind."""
    world = start(Phase.TRAIN)
    world.decide(sign_order(world, OwnerAction.REWIND, 1))
    world.run_until(Phase.COOLDOWN)
    peer = Follower(world, CONFIG, JUDGE)
    peer.start()
    return peer


@pytest.mark.slow
def test_a_peer_attests_its_lack_after_a_deadline_and_the_roots_once_it_has_them() -> None:
    peer, missing = order_rewind(), ParametersMissing(RoundIndex(6))
    assert list_finals([*peer.follow(), *peer.handle(missing), *peer.wait(ROUND_MS - 1)]) == []
    assert list_finals([*peer.handle(missing), *peer.wait(1)]) == []
    assert list_finals(peer.handle(ParametersMissing(RoundIndex(5)))) == []
    assert published(Attestation, peer.handle(missing)) == [final_attestation(peer.world.state, ())]
    (final,) = published(Attestation, peer.catch_up())
    assert final.param_roots == param_roots(0)
    assert [kept.message for kept in peer.member.mempool.statements().attestations] == [final]


def test_missing_weights_are_attested_only_in_a_rewind() -> None:
    peer, missing = order_rewind(), ParametersMissing(RoundIndex(5))
    assert 0 not in list_finals(
        [*peer.handle(missing), *peer.wait(ROUND_MS), *peer.handle(missing)]
    )


@pytest.mark.slow
def test_a_recount_from_before_a_rewind_is_void_and_made_anew() -> None:
    peer = order_rewind()
    old = ParametersRecounted(peer.world.state.epoch, RoundIndex(5), param_roots(5))
    assert published(Recount, peer.handle(old))
    assert published(Recount, [*peer.follow(), *peer.handle(old)]) == []
    assert of_kind(RecountParameters, peer.wait(RECOUNT_AFTER_MS + 10_000)) == [], "it is loading"
    peer.catch_up()
    (request,) = of_kind(RecountParameters, peer.wait(RECOUNT_AFTER_MS + 10_000))
    assert request == RecountParameters(old.epoch, Tier(0), RoundIndex(6))
    new = replace(old, rounds=RoundIndex(6), roots=param_roots(0))
    assert [recount.param_round for recount in published(Recount, peer.handle(new))] == [6]


@pytest.mark.slow
def test_the_history_returns_with_the_weights() -> None:
    world = World.start(CONFIG, 4)
    peer = Follower(world, CONFIG, JUDGE)
    peer.start()
    peer.follow_until(Phase.COOLDOWN)
    peer.follow(sign_order(world, OwnerAction.REWIND, 1))
    peer.follow()
    history = peer.member.history
    agreed = history.agreement(RoundIndex(7))
    assert agreed is not None
    assert (agreed.roots, agreed.first_sample, agreed.tokens) == (param_roots(0), 0, 0)
    assert [index for index in range(8) if not history.is_undone(RoundIndex(index))] == [0, 7]
    assert [history.find_branch_start(RoundIndex(index)) for index in (6, 7)] == [0, 7]
