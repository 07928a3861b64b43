"""When a member takes part in the next decision, and what it makes of others' votes."""

from __future__ import annotations

import pytest

from psyche_p2p import events
from psyche_p2p.coordinator import decode_command, proposer_at
from psyche_p2p.coordinator.proposal import DOOR_AFTER_MS
from psyche_p2p.ids import BlockHash, Height, PeerId, View
from psyche_p2p.member.effects import AskForBlocks, Effect, Report, Send
from psyche_p2p.member.member import PersistedState
from psyche_p2p.member.voting import OTHERS_LOOK_MS, PROPOSER_LOOK_MS
from psyche_p2p.wire import Proposal, Vote, VoteStep
from psyche_p2p.wire.commands import Admit, CloseRound, EjectForVotes
from tests.coordinator.world import World, identity, make_config, make_join
from tests.member.follower import Follower, in_training, of_kind, said

CONFIG = make_config()
A, B = BlockHash(b"a" * 32), BlockHash(b"b" * 32)


@pytest.fixture
def world() -> World:
    return in_training(CONFIG, {1: 0, 2: 0, 3: 0, 4: 0})


def proposer_of(world: World) -> PeerId:
    return proposer_at(world.state, View(0))


def other_of(world: World) -> PeerId:
    return next(one.peer for one in world.state.members if one.peer != proposer_of(world))


def ready_to_close(world: World, me: PeerId, written: PersistedState | None = None) -> Follower:
    """A member that has just heard everything that the round's end needs."""
    member = Follower(world, CONFIG, me, written)
    member.start()
    heard = world.heard()
    for signed in (*heard.commitments, *heard.attestations):
        member.hear(signed)
    return member


def commands_of(effects: list[Effect]) -> list[type]:
    return [
        type(decode_command(data)) for one in said(Proposal, effects) for data in one.block.commands
    ]


def test_the_proposer_speaks_as_soon_as_a_round_is_witnessed(world: World) -> None:
    member = ready_to_close(world, proposer_of(world))
    assert commands_of(member.wait(PROPOSER_LOOK_MS)) == [CloseRound]


def test_the_slowest_witness_gets_a_moment(world: World) -> None:
    """A round that is due is not proposed at the very quorum, or one witness would seem silent."""
    me = world.state.members[0].peer
    member = Follower(world, CONFIG, me)
    member.start()
    while not world.state.usual_round_ms or proposer_of(world) != me:
        member.wait(10_000)
        member.follow()
    member.wait(10_000)
    heard = world.heard()
    for signed in (*heard.commitments, *heard.attestations[:-1]):
        member.hear(signed)
    moment_ms = world.state.usual_round_ms // 4
    assert commands_of(member.wait(moment_ms // 2)) == []
    assert commands_of(member.wait(moment_ms)) == [CloseRound]


def test_a_newcomer_is_let_in_while_a_round_lasts(world: World) -> None:
    member = Follower(world, CONFIG, proposer_of(world))
    member.start()
    join = make_join(nonce=world.clock_ms)
    member.hear(world.say(identity(9).peer_id, join))
    assert commands_of(member.wait(DOOR_AFTER_MS // 2)) == []
    assert commands_of(member.wait(DOOR_AFTER_MS)) == [Admit]


def test_the_others_vote_for_nothing_when_the_proposer_says_nothing(world: World) -> None:
    member = ready_to_close(world, other_of(world))
    assert of_kind(Send, member.wait(OTHERS_LOOK_MS)) == []
    votes = said(Vote, member.wait(2 * OTHERS_LOOK_MS + 1000))
    assert [(vote.step, vote.block_hash) for vote in votes] == [(VoteStep.PREVOTE, None)]


def test_those_who_are_away_are_known_once_a_block_is_due(world: World) -> None:
    me, *others = sorted((one.peer for one in world.state.members), key=proposer_of(world).__ne__)
    member = ready_to_close(world, me)
    assert member.member.awaited == (), "nothing is due"
    member.wait(PROPOSER_LOOK_MS)
    assert set(member.member.awaited) == set(others)
    for peer in others[:2]:
        vote = Vote(Height(world.state.height + 1), View(0), VoteStep.PREVOTE, None)
        member.hear(world.say(peer, vote))
    assert member.member.awaited == (), "three of four decide"


def test_who_may_have_forgotten_a_vote_does_not_speak(world: World) -> None:
    member = ready_to_close(world, proposer_of(world), PersistedState(is_whole=False))
    effects = member.wait(10 * OTHERS_LOOK_MS)
    assert said(Proposal, effects) == []
    assert said(Vote, effects) == []


def test_who_votes_twice_is_named_and_ejected_by_the_next_block(world: World) -> None:
    member = Follower(world, CONFIG, proposer_of(world))
    member.start()
    liar, height = other_of(world), Height(world.state.height + 1)
    effects = []
    for block in (A, B):
        vote = Vote(height, View(0), VoteStep.PREVOTE, block)
        effects += member.hear(world.say(liar, vote))
    assert of_kind(Report, effects) == [Report(events.PeerFaulted(liar, "two votes for one view"))]
    assert commands_of(member.wait(PROPOSER_LOOK_MS)) == [EjectForVotes]


def test_whoever_is_ahead_is_asked_for_the_blocks_between(world: World) -> None:
    member = Follower(world, CONFIG, proposer_of(world))
    member.start()
    ahead, height = other_of(world), Height(world.state.height + 3)
    vote = world.say(ahead, Vote(height, View(0), VoteStep.PREVOTE, A))
    effects = [*member.hear(vote), *member.hear(vote)]
    assert of_kind(AskForBlocks, effects) == [AskForBlocks(ahead)]
