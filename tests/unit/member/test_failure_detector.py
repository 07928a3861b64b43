"""When a peer counts as gone, and the waits that end on evidence although the deadline is hours."""

from dataclasses import replace

import pytest

from psyche_p2p.common.errors import Rejected
from psyche_p2p.common.events import Suspected
from psyche_p2p.common.ids import View
from psyche_p2p.config.load import with_changes
from psyche_p2p.coordinator import Statements, build_block, due_commands, proposer_at
from psyche_p2p.coordinator.audits import compute_closing_ms
from psyche_p2p.coordinator.final_roots import skip_closing_wait
from psyche_p2p.member.effects import AuditAtOnce, Report
from psyche_p2p.member.failure_detector import STALL_MS
from psyche_p2p.member.inputs import (
    AuditEnded,
    CallFailed,
    ChunkReceived,
    DataReceived,
    ParametersMissing,
)
from psyche_p2p.member.voting import FollowedRun
from psyche_p2p.wire import Phase
from psyche_p2p.wire.messages import LastAudit, OwnerAction
from tests.support.coordinator.audits import sign_order, sign_verdict
from tests.support.coordinator.closing import with_usual_round
from tests.support.coordinator.invited import OWNER
from tests.support.coordinator.world import World, make_config
from tests.support.member.follower import Follower, of_kind, published
from tests.unit.coordinator.test_audits import CHEAT, FOUNDER, JUDGE, failure
from tests.unit.member.test_audits import list_finals

CONFIG = make_config(
    run={"total_rounds": 6, "owner": OWNER.peer_id},
    rounds={"max_round_train_s": 7200.0, "epoch_s": 14400.0, "warmup_s": 600.0},
)
DETECTION_MS = 28_000
"""Among six members."""


def start(phase: Phase, rounds: int = 3) -> World:
    world = World.start(CONFIG, 6)
    world.run_until(phase, rounds=rounds)
    return world


@pytest.mark.parametrize("received", [ChunkReceived, DataReceived])
def test_peer_is_gone_after_a_failed_call_and_silence_until_it_sends_again(
    received: type[ChunkReceived | DataReceived],
) -> None:
    peer = Follower(start(Phase.TRAIN), CONFIG, JUDGE)
    peer.start()
    mempool = peer.member.mempool
    for _ in range(2):
        peer.handle(received(CHEAT))
        peer.handle(CallFailed(CHEAT))
        peer.wait(DETECTION_MS)
        assert not mempool.gone
    assert Report(Suspected((CHEAT,))) in peer.wait(1000)
    assert mempool.gone == {CHEAT}, "the others are as silent, but no call to them has failed"
    assert Report(Suspected(())) in peer.handle(received(CHEAT))
    assert not mempool.gone


def test_own_sleep_does_not_count_as_the_silence_of_another_peer() -> None:
    peer = Follower(start(Phase.TRAIN), CONFIG, JUDGE)
    peer.start()
    peer.handle(CallFailed(CHEAT))
    peer.world.wait(3600)  # no timer fires while this machine is suspended
    peer.wait(DETECTION_MS)
    assert not peer.member.mempool.gone
    peer.wait(1000)
    assert peer.member.mempool.gone == {CHEAT}


def test_voter_refuses_an_early_start_without_an_entrant_that_it_hears() -> None:
    world = start(Phase.WARMUP, rounds=0)
    state = world.state
    heard = Statements(warm=tuple(s for s in world.statements().warm if s.sender != CHEAT))
    lost = replace(heard, gone=frozenset({CHEAT}))
    assert not due_commands(state, heard, state.time_ms)
    commands = due_commands(state, lost, state.time_ms)
    proposer = proposer_at(state, View(0))
    sign = world.people[proposer].sign
    block = build_block(state, View(0), proposer, sign, commands, state.time_ms)
    assert FollowedRun(state, JUDGE, sign, lambda: heard, state.time_ms).find_untimely(block, 0)
    voter = FollowedRun(state, JUDGE, sign, lambda: lost, state.time_ms)
    assert voter.find_untimely(block, 0) is None
    garbled = replace(block, commands=(b"\xff",))
    assert voter.find_untimely(garbled, 0) or voter.find_fault(garbled)


def test_only_a_decider_may_close_an_epoch_without_the_others() -> None:
    with pytest.raises(Rejected, match="only a decider"):
        skip_closing_wait(start(Phase.COOLDOWN).state)


def test_rewound_weights_are_given_up_once_their_download_has_stalled() -> None:
    world = start(Phase.TRAIN)
    world.decide(sign_order(world, OwnerAction.REWIND, 1))
    world.run_until(Phase.COOLDOWN)
    peer = Follower(world, CONFIG, JUDGE)
    peer.start()
    peer.follow()
    missing = ParametersMissing(world.state.closed_count)
    peer.handle(missing)
    peer.wait(STALL_MS)
    peer.handle(ChunkReceived(FOUNDER))
    assert list_finals(peer.handle(missing)) == []
    peer.wait(STALL_MS)
    assert list_finals(peer.handle(missing)) == [0]


def test_accusation_holds_up_the_end_while_a_judge_is_at_work() -> None:
    world = start(Phase.COOLDOWN)
    world.decide(sign_verdict(world, FOUNDER, failure()))
    judge = Follower(world, CONFIG, JUDGE)
    judge.start()
    beats = published(LastAudit, judge.wait(5000))
    beat = next(each for each in beats if each.last_round == failure().round)
    assert (beat.peer, beat.has_passed) == (CHEAT, False)
    accuser = Follower(world, CONFIG, FOUNDER)
    effects = accuser.start()
    while requests := of_kind(AuditAtOnce, effects):
        effects = accuser.handle(AuditEnded(None, requests[0]))
    effects += accuser.wait(STALL_MS // 2)
    accuser.receive(world.sign(JUDGE, beat))
    assert list_finals([*effects, *accuser.wait(STALL_MS - 1)]) == []
    assert list_finals(accuser.wait(5000)) == [3]


@pytest.mark.parametrize(("round_s", "closing_s"), [(1, 1200), (600, 3600), (3600, 14400)])
def test_heartbeats_hold_up_the_end_for_a_few_rounds_at_most(round_s: int, closing_s: int) -> None:
    state = with_usual_round(start(Phase.COOLDOWN).state, 1000 * round_s)
    assert compute_closing_ms(state) == 1000 * closing_s


def test_peer_that_is_rarely_called_gets_a_whole_turn() -> None:
    config = with_changes(CONFIG, {"network.anti_entropy_s": 10.0})
    peer = Follower(start(Phase.TRAIN), config, JUDGE)
    peer.start()
    peer.handle(ChunkReceived(CHEAT))
    peer.wait(50_000)
    peer.handle(CallFailed(CHEAT))
    assert not peer.member.mempool.gone
    peer.wait(20_000)
    assert peer.member.mempool.gone == {CHEAT}


def test_dropped_voter_is_still_awaited() -> None:
    """A quorum may need its vote, so anti-entropy must not leave it out after failed calls."""
    world = start(Phase.TRAIN, rounds=1)
    world.busy.add(CHEAT)
    world.run_until(Phase.TRAIN, rounds=5)
    assert CHEAT not in {member.peer for member in world.state.active_members}
    assert CHEAT in {voter.peer for voter in world.state.voters}
    assert Follower(world, CONFIG, JUDGE).member.is_awaited(CHEAT)
