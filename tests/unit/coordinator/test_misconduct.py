"""Ejection needs a proof, and any proof ejects."""

from dataclasses import replace

import pytest

from psyche_p2p.common.errors import Rejected
from psyche_p2p.common.ids import BlockHash, Height, ParamRoot, PeerId, RoundIndex, View
from psyche_p2p.coordinator import AnyCommand, Mempool, due_commands, genesis_state
from psyche_p2p.coordinator.misconduct import find_misconduct
from psyche_p2p.coordinator.state.replicated import UNHELD
from psyche_p2p.wire import Commitment, Phase, Vote, VoteStep
from psyche_p2p.wire.commands import (
    EjectForCommitments,
    EjectForVotes,
)
from psyche_p2p.wire.records import MemberStatus, UnconfirmedRoot
from tests.support.coordinator.world import (
    START_MS,
    World,
    admit,
    identity,
    make_commitment,
    make_config,
    make_genesis,
    make_join,
    make_listed_config,
    total_points,
)

ONE, OTHER = BlockHash(bytes(32)), BlockHash(b"\1" * 32)


def training(peers: int = 5) -> World:
    world = World.start(make_config(), peers)
    world.run_until(Phase.TRAIN, rounds=2)
    return world


def vote(block: BlockHash | None = ONE, view: int = 0) -> Vote:
    return Vote(Height(3), View(view), VoteStep.PRECOMMIT, block)


def double_vote(world: World, peer: PeerId, first: Vote, second: Vote) -> EjectForVotes:
    signed, again = world.sign(peer, first), world.sign(peer, second)
    return EjectForVotes(peer, first, signed.signature, second, again.signature)


def double_commitment(
    world: World, peer: PeerId, first: Commitment, second: Commitment
) -> EjectForCommitments:
    signed, again = world.sign(peer, first), world.sign(peer, second)
    return EjectForCommitments(peer, first, signed.signature, second, again.signature)


def commitment(world: World, peer: PeerId, salt: bytes = b"") -> Commitment:
    opened = world.state.head_round
    assert opened is not None
    (slot,) = (slot for slot in opened.slots if slot.trainer == peer)
    return make_commitment(world.state, opened, slot, salt)


def assert_ejected(world: World, peer: PeerId) -> None:
    member, account = world.state.find_member(peer), world.state.find_account(peer)
    assert member is not None
    assert account is not None
    assert member.status is MemberStatus.EJECTED
    assert account.is_banned
    assert account.epoch_points == 0
    totals = total_points(world.state)
    assert totals["forfeited"] > 0
    assert totals["issued"] == totals["pending"] + totals["settled"] + totals["forfeited"]


def proofs(world: World, peer: PeerId) -> list[AnyCommand]:
    return [
        double_vote(world, peer, vote(ONE), vote(OTHER)),
        double_vote(world, peer, vote(ONE), vote(None)),
        double_commitment(world, peer, commitment(world, peer), commitment(world, peer, b"x")),
    ]


@pytest.mark.slow
@pytest.mark.parametrize("index", range(3))
def test_each_proof_ejects_for_good(index: int) -> None:
    world = training()
    peer = world.state.members[0].peer
    proof = proofs(world, peer)[index]
    world.decide(proof)
    assert_ejected(world, peer)
    with pytest.raises(Rejected, match="has been ejected"):
        world.decide(proof)
    with pytest.raises(Rejected, match="has been ejected"):
        world.decide(admit(world.people[peer], make_join(nonce=world.clock_ms), world.run_id))
    world.dead.add(peer)
    world.run_until(Phase.FINISHED)
    assert_ejected(world, peer)


def test_votes_that_prove_nothing() -> None:
    world = training()
    peer, other = (member.peer for member in world.state.members[:2])
    with pytest.raises(Rejected, match="agree"):
        world.decide(double_vote(world, peer, vote(ONE), vote(ONE)))
    with pytest.raises(Rejected, match="same step"):
        world.decide(double_vote(world, peer, vote(ONE), vote(OTHER, view=1)))
    proof = double_vote(world, peer, vote(ONE), vote(OTHER))
    with pytest.raises(Rejected, match="did not sign this Vote"):
        world.decide(replace(proof, peer=other))
    stranger = identity(40).peer_id
    with pytest.raises(Rejected, match="never been admitted"):
        world.decide(double_vote(world, stranger, vote(ONE), vote(OTHER)))


def test_key_without_an_account_is_not_accused() -> None:
    """Its statements count for nothing, and a ban is stored forever."""
    world = World.start(make_listed_config(), 5)
    world.run_until(Phase.TRAIN, rounds=2)
    stranger = identity(40)
    mempool = Mempool(world.state)
    soon = replace(commitment(world, world.state.members[0].peer), round=world.state.next_round)
    for size_bytes in (1, 2):
        signed = replace(soon, size_bytes=size_bytes)
        assert mempool.take(world.envelope(stranger.peer_id, signed))
    assert not mempool.has_urgent


def test_commitments_that_prove_nothing() -> None:
    world = training()
    peer, other = (member.peer for member in world.state.members[:2])
    mine = commitment(world, peer)
    with pytest.raises(Rejected, match="agree"):
        world.decide(double_commitment(world, peer, mine, mine))
    with pytest.raises(Rejected, match="not to the same batch"):
        world.decide(double_commitment(world, peer, mine, replace(mine, round=RoundIndex(9))))
    proof = double_commitment(world, peer, mine, commitment(world, peer, b"x"))
    with pytest.raises(Rejected, match="did not sign this Commitment"):
        world.decide(replace(proof, peer=other))


def test_two_conflicting_commitments_in_the_mempool_become_an_ejection() -> None:
    world = training()
    mempool = Mempool(world.state)
    peer = world.state.members[0].peer
    for salt in (b"", b"x"):
        mempool.take(world.envelope(peer, commitment(world, peer, salt)))
    commands = due_commands(world.state, mempool.statements(), world.clock_ms)
    assert [type(command) for command in commands] == [EjectForCommitments]
    world.decide(*commands)
    assert_ejected(world, peer)


def test_the_last_voter_is_not_ejected() -> None:
    world = World.start(make_config(), 1)
    world.run_until(Phase.TRAIN, rounds=1)
    peer = world.state.members[0].peer
    with pytest.raises(Rejected, match="last voter"):
        world.decide(double_vote(world, peer, vote(ONE), vote(OTHER)))


def begun(time_ms: int) -> World:
    """Start a run with the same configuration and keys, but another genesis time."""
    config, joins = make_config(), {index: make_join() for index in range(1, 5)}
    world = World.start(config, joins)
    world.state = genesis_state(config, replace(make_genesis(config, joins), time_ms=time_ms))
    world.clock_ms = time_ms
    world.run_until(Phase.TRAIN, rounds=2)
    return world


def test_statements_from_another_genesis_prove_nothing() -> None:
    first, second = begun(START_MS), begun(START_MS + 3_600_000)
    assert first.run_id == second.run_id
    peer = second.state.members[0].peer
    signed, again = first.sign(peer, vote(ONE)), second.sign(peer, vote(OTHER))
    with pytest.raises(Rejected, match="did not sign this Vote"):
        second.decide(
            EjectForVotes(peer, signed.message, signed.signature, again.message, again.signature)
        )
    new = commitment(second, peer)
    old = replace(commitment(first, peer, b"first"), batch=new.batch)
    signed, again = first.sign(peer, old), second.sign(peer, new)
    with pytest.raises(Rejected, match="did not sign this Commitment"):
        second.decide(EjectForCommitments(peer, old, signed.signature, new, again.signature))


def test_holder_of_a_tier_that_the_log_has_lost_has_not_diverged() -> None:
    world = World.start(make_config(), 4)
    world.run_until(Phase.TRAIN, rounds=2)
    before, height = world.state, len(world.blocks)
    world.run_until(Phase.TRAIN, rounds=3)
    (block,) = world.blocks[height:]
    for root, faults in ((UNHELD, 0), (ParamRoot(b"x" * 32), 1)):
        after = replace(world.state, param_roots=(*world.state.param_roots[:-1], root))
        assert min(1, len(list(find_misconduct(before, after, block)))) == faults


def test_only_a_confirmed_root_blames_the_witnesses_that_contradict_it() -> None:
    world = training(4)
    before, height = world.state, len(world.blocks)
    world.run_until(Phase.TRAIN, rounds=3)
    (block,) = world.blocks[height:]
    roots = (*world.state.param_roots[:-1], ParamRoot(b"x" * 32))
    confirmed = replace(world.state, param_roots=roots)
    assert list(find_misconduct(before, confirmed, block))
    forged = replace(confirmed, unconfirmed=(UnconfirmedRoot(len(roots) - 1, RoundIndex(1), ()),))
    assert not list(find_misconduct(before, forged, block))
