"""A peer that enters mid-epoch votes at once, and a block lets in only a few."""

from dataclasses import replace

import pytest

from psyche_p2p.common.errors import Rejected
from psyche_p2p.common.ids import PeerId
from psyche_p2p.coordinator import compute_quorum, ready_statement
from psyche_p2p.coordinator.mempool import Statements
from psyche_p2p.coordinator.proposal import due_commands
from psyche_p2p.wire import Phase, Role
from psyche_p2p.wire.commands import Enter, PeerSignature
from tests.support.coordinator.invited import close_rounds, make_admit, withdraw
from tests.support.coordinator.world import BOTH, World, identity, make_listed_config

CONFIG = make_listed_config(run={"total_rounds": 4000})


def start(voters: int) -> World:
    world = World.start(CONFIG, voters)
    world.run_until(Phase.TRAIN, rounds=1)
    return world


def join(world: World, count: int, roles: tuple[Role, ...] = BOTH) -> list[PeerId]:
    keys = [identity(40 + number) for number in range(count)]
    world.decide(*(make_admit(world, key, None, roles=roles) for key in keys))
    return sorted(key.peer_id for key in keys)


def make_enter(world: World, *peers: PeerId) -> Enter:
    joins = {applicant.peer: applicant.join for applicant in world.state.applicants}
    ready = (world.sign(peer, ready_statement(world.state, joins[peer])) for peer in peers)
    signatures = tuple(PeerSignature(signed.sender, signed.signature) for signed in ready)
    return Enter(world.state.epoch, signatures)


def test_renewed_join_does_not_make_the_block_of_its_senders_entry_invalid() -> None:
    """Every proposer would build that block, and the run would halt for good."""
    world = start(3)
    (joiner,) = join(world, 1)
    (applicant,) = world.state.applicants
    renewed = replace(applicant.join, nonce=applicant.join.nonce + 1000)
    statements = Statements(
        joins=(world.sign(joiner, renewed),),
        warm=(world.sign(joiner, ready_statement(world.state, applicant.join)),),
    )
    world.wait(2)
    commands = due_commands(world.state, statements, world.clock_ms)
    assert world.decide(*commands).is_voter(joiner)


@pytest.mark.parametrize("roles", [BOTH, (Role.WITNESS,)], ids=["trainer", "witness"])
def test_peer_votes_from_the_block_in_which_it_enters(roles: tuple[Role, ...]) -> None:
    world = start(3)
    (joiner,) = join(world, 1, roles)
    assert not world.state.is_voter(joiner)
    assert world.decide(make_enter(world, joiner)).is_voter(joiner)
    close_rounds(world, 4)
    assert world.state.epoch == 0


def test_joiners_that_never_get_ready_never_vote() -> None:
    world = start(3)
    world.dead.update(join(world, 3))
    close_rounds(world, 4)
    assert (len(world.state.voters), world.state.epoch) == (3, 0)


@pytest.mark.slow
@pytest.mark.parametrize(("voters", "room"), [(1, 1), (2, 1), (5, 1), (6, 2), (9, 3)])
def test_block_adds_at_most_a_third_to_the_voters(voters: int, room: int) -> None:
    world = start(voters)
    joiners = join(world, room + 1)
    with pytest.raises(Rejected, match=f"there is room for {room}"):
        world.decide(make_enter(world, *joiners))
    assert len(world.decide(make_enter(world, *joiners[:room])).voters) == voters + room


def test_proposer_cannot_exceed_that_with_several_commands() -> None:
    world = start(3)
    with pytest.raises(Rejected, match="2 Enter commands"):
        world.decide(*(make_enter(world, joiner) for joiner in join(world, 2)))


@pytest.mark.slow
def test_crowd_enters_within_one_round_and_each_block_leaves_the_voters_a_quorum() -> None:
    world = start(2)
    joiners = join(world, 14)
    world.busy = {member.peer for member in world.state.members}
    before = len(world.state.voters)
    while world.step():
        assert before >= compute_quorum(len(world.state.voters))
        before = len(world.state.voters)
    assert not world.state.applicants
    world.busy = set()
    assert world.step()
    assert world.state.closed_count == 2
    assert {slot.trainer for slot in world.state.open_rounds[-1].slots} >= set(joiners)


def test_peer_enters_at_once_but_only_once_a_round() -> None:
    world = start(4)
    world.busy = {member.peer for member in world.state.members}
    (joiner,) = join(world, 1)
    assert world.step()
    assert world.state.is_voter(joiner)
    withdraw(world, world.people[joiner])
    world.dead.clear()
    world.wait(1)
    join(world, 1)
    assert not world.step()
    with pytest.raises(Rejected, match="not a waiting trainer"):
        world.decide(make_enter(world, joiner))
    world.busy = set()
    close_rounds(world, 1)
    assert world.step()
    assert world.state.is_voter(joiner)


def test_seat_that_a_voter_gets_just_before_the_close_does_not_count_as_silence() -> None:
    world = start(2)
    (joiner,) = join(world, 1, roles=(Role.WITNESS,))
    assert joiner in world.decide(make_enter(world, joiner)).open_rounds[0].committee
    world.dead.add(joiner)
    close_rounds(world, 1)
    assert [m.silent_rounds for m in world.state.members if m.peer == joiner] == [0]


def test_new_epoch_seats_all_entrants_at_once() -> None:
    world = World.start(CONFIG, 1)
    join(world, 6)
    world.run_until(Phase.TRAIN)
    assert len(world.state.voters) == 7
