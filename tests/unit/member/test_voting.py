"""When a member starts consensus on the next block, and how it handles others' votes."""

import pytest

from psyche_p2p.common import events
from psyche_p2p.common.ids import BlockHash, Height, PeerId, View
from psyche_p2p.consensus import Persist
from psyche_p2p.coordinator import decode_command, proposer_at
from psyche_p2p.member.effects import AskForBlocks, Effect, Report, Send
from psyche_p2p.member.member import PersistedState
from psyche_p2p.member.voting import FOLLOWER_POLL_MS, PROPOSER_POLL_MS
from psyche_p2p.wire import Phase, Proposal, Role, Vote, VoteStep
from psyche_p2p.wire.commands import Admit, CloseEpoch, CloseRound, EjectForVotes
from psyche_p2p.wire.messages import RoundSize
from tests.support.coordinator.world import (
    World,
    identity,
    make_join,
    make_listed_config,
)
from tests.support.member.follower import Follower, in_training, of_kind, published

CONFIG = make_listed_config()
TIERS = {1: 0, 2: 0, 3: 0, 4: 0}
TIMED = RoundSize(growth=1, bits=4, exchange_ms=10_000)
A, B = BlockHash(b"a" * 32), BlockHash(b"b" * 32)


@pytest.fixture
def world() -> World:
    return in_training(CONFIG, TIERS)


def proposer_of(world: World) -> PeerId:
    return proposer_at(world.state, View(0))


def other_of(world: World) -> PeerId:
    return next(member.peer for member in world.state.members if member.peer != proposer_of(world))


def receive_statements(member: Follower) -> None:
    statements = member.world.statements()
    for signed in (*statements.commitments, *statements.attestations):
        member.receive(signed)


def ready_to_close(world: World, me: PeerId, persisted: PersistedState | None = None) -> Follower:
    """Return a member that has just received all statements needed to close the round."""
    member = Follower(world, CONFIG, me, persisted)
    member.start()
    receive_statements(member)
    return member


def commands_of(effects: list[Effect]) -> list[type]:
    return [
        type(decode_command(data))
        for proposal in published(Proposal, effects)
        for data in proposal.block.commands
    ]


def test_proposer_proposes_as_soon_as_a_round_is_attested(world: World) -> None:
    member = ready_to_close(world, proposer_of(world))
    assert commands_of(member.wait(PROPOSER_POLL_MS)) == [CloseRound]


def test_restarted_proposer_repeats_its_proposal_and_signs_no_other(world: World) -> None:
    before = ready_to_close(world, proposer_of(world)).wait(PROPOSER_POLL_MS)
    records = [effect.record for effect in of_kind(Persist, before)]
    world.wait(1)  # a new block would have another time
    member = Follower(world, CONFIG, proposer_of(world), PersistedState(records))
    after = member.start()
    receive_statements(member)
    after += member.wait(5000)
    sent = [send.envelope.message for send in of_kind(Send, after)]
    assert {m for m in sent if isinstance(m, Proposal)} == {*published(Proposal, before)}


@pytest.mark.slow
def test_proposer_closes_the_epoch_as_soon_as_the_cooldown_is_over(world: World) -> None:
    twin = in_training(CONFIG, TIERS)
    twin.run_until(Phase.COOLDOWN)
    member = Follower(world, CONFIG, proposer_of(twin))
    member.start()
    member.follow_until(Phase.COOLDOWN)
    for signed in world.statements().attestations:
        member.receive(signed)
    left_ms = world.state.phase_since_ms + world.state.rules.cooldown_ms - world.clock_ms
    assert commands_of(member.wait(left_ms - 1)) == []
    assert commands_of(member.wait(PROPOSER_POLL_MS)) == [CloseEpoch]


@pytest.mark.slow
def test_slowest_witness_gets_extra_time(world: World) -> None:
    """A round is not proposed at the bare quorum, or one witness would appear silent."""
    me = world.state.members[0].peer
    world.wanted_sizes = {member.peer: TIMED for member in world.state.members}
    member = Follower(world, CONFIG, me)
    member.start()
    while not world.state.usual_round_ms or proposer_of(world) != me:
        member.wait(10_000)
        member.follow()
    member.wait(10_000)
    statements = world.statements()
    for signed in (*statements.commitments, *statements.attestations[:-1]):
        member.receive(signed)
    moment_ms = world.state.usual_round_ms // 4
    assert commands_of(member.wait(moment_ms // 2)) == []
    assert commands_of(member.wait(moment_ms)) == [CloseRound]


@pytest.mark.slow
def test_silent_witness_gets_extra_time_again_before_it_is_dropped() -> None:
    """Otherwise one late attestation would get a witness dropped that is always the slowest."""
    joins = {1: make_join(), 2: make_join(), 3: make_join(), 4: make_join([Role.WITNESS])}
    world, witness = World.start(CONFIG, joins), identity(4).peer_id
    world.run_until(Phase.TRAIN)
    world.wanted_sizes = {member.peer: TIMED for member in world.state.members}
    world.dead.add(witness)
    while world.state.closed_count < CONFIG.members.max_missed_rounds:
        world.wait(10)
        world.step()
    member = Follower(world, CONFIG, proposer_of(world))
    member.start()
    assert witness in {voter.peer for voter in world.state.active_voters}
    member.wait(10_000)
    statements = world.statements()
    for signed in (*statements.commitments, *statements.attestations):
        member.receive(signed)
    slack_ms = world.state.usual_round_ms // 4
    assert commands_of(member.wait(slack_ms // 2)) == []
    assert commands_of(member.wait(slack_ms)) == [CloseRound]


def test_join_gets_a_block_during_a_round(world: World) -> None:
    member = Follower(world, CONFIG, proposer_of(world))
    member.start()
    join = make_join(nonce=world.clock_ms)
    effects = member.receive(world.sign(identity(9).peer_id, join))
    assert commands_of([*effects, *member.wait(500)]) == [Admit]


def test_others_prevote_nil_when_the_proposer_is_silent(world: World) -> None:
    member = ready_to_close(world, other_of(world))
    assert of_kind(Send, member.wait(FOLLOWER_POLL_MS)) == []
    votes = published(Vote, member.wait(2 * FOLLOWER_POLL_MS + 1000))
    assert [(vote.step, vote.block_hash) for vote in votes] == [(VoteStep.PREVOTE, None)]


def test_silent_voters_are_reported_once_a_block_is_due(world: World) -> None:
    me, *others = sorted(
        (member.peer for member in world.state.members), key=proposer_of(world).__ne__
    )
    member = ready_to_close(world, me)
    assert member.member.awaited == (), "nothing is due"
    member.wait(PROPOSER_POLL_MS)
    assert set(member.member.awaited) == set(others)
    for peer in others[:2]:
        vote = Vote(Height(world.state.height + 1), View(0), VoteStep.PREVOTE, None)
        member.receive(world.sign(peer, vote))
    assert member.member.awaited == (), "three of four decide"


def test_member_with_a_lost_wal_neither_proposes_nor_votes(world: World) -> None:
    member = ready_to_close(world, proposer_of(world), PersistedState(is_whole=False))
    effects = member.wait(10 * FOLLOWER_POLL_MS)
    assert published(Proposal, effects) == []
    assert published(Vote, effects) == []


def test_equivocating_voter_is_reported_and_ejected_by_the_next_block(world: World) -> None:
    member = Follower(world, CONFIG, proposer_of(world))
    member.start()
    equivocator, height = other_of(world), Height(world.state.height + 1)
    effects = []
    for block in (A, B):
        vote = Vote(height, View(0), VoteStep.PREVOTE, block)
        effects += member.receive(world.sign(equivocator, vote))
    assert of_kind(Report, effects) == [
        Report(events.PeerFaulted(equivocator, "two votes for one view"))
    ]
    assert commands_of(member.wait(PROPOSER_POLL_MS)) == [EjectForVotes]


def test_peer_that_is_ahead_is_asked_for_the_missing_blocks(world: World) -> None:
    member = Follower(world, CONFIG, proposer_of(world))
    member.start()
    ahead, height = other_of(world), Height(world.state.height + 3)
    vote = world.sign(ahead, Vote(height, View(0), VoteStep.PREVOTE, A))
    effects = [*member.receive(vote), *member.receive(vote)]
    assert of_kind(AskForBlocks, effects) == [AskForBlocks(ahead)]
