"""Anchors: what proves a state to a peer that skips an epoch, and what does not."""

from collections.abc import Callable, Sequence
from dataclasses import fields, replace
from functools import cache, partial
from itertools import islice

import pytest

from psyche_p2p.common.ids import Height, PeerId
from psyche_p2p.consensus import InvalidChain, SignatureChecker
from psyche_p2p.consensus.anchors import (
    MAX_CONFIRMATIONS,
    AnchorBuilder,
    count_needed,
    list_signers,
    verify_anchor,
)
from psyche_p2p.coordinator import State, compute_block_hash, encode_state, state_root
from psyche_p2p.coordinator.state.committee import find_decider
from psyche_p2p.coordinator.state.replicated import genesis_state
from psyche_p2p.wire import Block, DecidedBlock, decode, encode
from psyche_p2p.wire.messages import Anchor
from psyche_p2p.wire.records import StateRecord
from tests.support.coordinator.epochs import Epochs, make_short_epochs
from tests.support.coordinator.recorded import JOINS, certify
from tests.support.coordinator.world import identity, make_genesis, make_join


@cache
def play() -> Epochs:
    return Epochs(make_short_epochs()).play(3)


def build_anchors(run: Epochs) -> list[Anchor]:
    builder = AnchorBuilder(run.states[0])
    built = (
        builder.on_state(state, partial(run.decided.__getitem__, state.height - 1))
        for state in run.states[1:]
    )
    return list(filter(None, built))


def verify(anchor: Anchor, epoch: int = 0) -> State:
    start = play().start_of(epoch)
    return verify_anchor(start, anchor, SignatureChecker(start.genesis))


def confirm(block: Block, signers: Sequence[PeerId]) -> tuple[bytes, ...]:
    """Return a made-up child of a block, with these peers' precommits."""
    child = replace(block, height=Height(block.height + 1), prev_hash=compute_block_hash(block))
    digest = compute_block_hash(child)
    certificate = certify(play().world, child.height, child.view, digest, list(signers))
    return (encode(DecidedBlock(child, certificate)),)


def voters() -> list[PeerId]:
    return sorted(list_signers(play().states[0]))


def test_anchors_lead_from_genesis_to_each_epochs_state() -> None:
    run = play()
    state, checker = run.states[0], SignatureChecker(run.states[0].genesis)
    for epoch, anchor in enumerate(build_anchors(run), 1):
        state = verify_anchor(state, anchor, checker)
        assert state == run.start_of(epoch)
    assert state.epoch == 3


def test_every_field_of_the_state_is_serialized() -> None:
    """The codec refuses a record whose fields differ from its message's; this covers the rest."""
    assert {spec.name for spec in fields(State)} - {spec.name for spec in fields(StateRecord)} == {
        "rules"
    }, "a field of State belongs in StateRecord, or an anchor loses it"


@pytest.mark.slow
def test_of_two_voters_only_the_decider_confirms_an_anchor() -> None:
    run = Epochs(make_short_epochs(), dict(islice(JOINS.items(), 2))).play(1)
    start, (anchor,) = run.states[0], build_anchors(run)
    checker = SignatureChecker(start.genesis)
    assert verify_anchor(start, anchor, checker) == run.start_of(1)
    (partner,) = {voter.peer for voter in start.voters} - {find_decider(start)}
    decided = decode(DecidedBlock, anchor.confirmations[0])
    signed = decided.certificate
    other = certify(run.world, signed.height, signed.view, signed.block_hash, [partner])
    forged = replace(anchor, confirmations=(encode(replace(decided, certificate=other)),))
    with pytest.raises(InvalidChain, match="was no voter"):
        verify_anchor(start, forged, checker)


def with_state(anchor: Anchor, change: Callable[[State], State]) -> Anchor:
    return replace(anchor, state=encode_state(change(play().start_of(1))))


def enrich(state: State) -> State:
    account = replace(next(iter(state.accounts)), points=10**9)
    return replace(state, accounts=state.accounts.updated({account.peer: account}))


def forge(anchor: Anchor, signers: Sequence[PeerId]) -> Anchor:
    """Return an anchor of a false state that is consistent in itself."""
    state = enrich(play().start_of(1))
    block = replace(anchor.block, state_root=state_root(state))
    data = encode_state(replace(state, block_hash=compute_block_hash(block)))
    return replace(anchor, block=block, state=data, confirmations=confirm(block, signers))


def swap_signatures(anchor: Anchor) -> Anchor:
    decided = decode(DecidedBlock, anchor.confirmations[0])
    first, second, *rest = decided.certificate.signatures
    swapped = (replace(first, signature=second.signature), second, *rest)
    forged = replace(decided, certificate=replace(decided.certificate, signatures=swapped))
    return replace(anchor, confirmations=(encode(forged),))


def borrow_certificate(anchor: Anchor) -> Anchor:
    forged, genuine = forge(anchor, []), decode(DecidedBlock, anchor.confirmations[0])
    child = decode(DecidedBlock, forged.confirmations[0]).block
    return replace(forged, confirmations=(encode(replace(genuine, block=child)),))


def move_into_the_epoch(anchor: Anchor) -> Anchor:
    """Build a genuine proof of a later state, which is no epoch's start."""
    run, height = play(), anchor.block.height + 1
    data, confirmation = encode_state(run.states[height]), encode(run.decided[height])
    return replace(
        anchor, block=run.decided[height - 1].block, state=data, confirmations=(confirmation,)
    )


def repeat_accounts(anchor: Anchor) -> Anchor:
    record = decode(StateRecord, anchor.state)
    return replace(anchor, state=encode(replace(record, accounts=(*record.accounts,) * 2)))


STRANGERS = [identity(index).peer_id for index in range(50, 54)]
FAULTS: list[tuple[Callable[[Anchor], Anchor], str]] = [
    (lambda anchor: replace(anchor, confirmations=()), "0 voters confirm it, 3 are needed"),
    (lambda anchor: forge(anchor, voters()[:2]), "2 voters confirm it, 3 are needed"),
    (lambda anchor: forge(anchor, voters()[:1] * 3), "or repeats"),
    (lambda anchor: forge(anchor, STRANGERS), "was no voter at height 0"),
    (lambda anchor: replace(forge(anchor, []), confirmations=anchor.confirmations), "not descend"),
    (lambda anchor: replace(anchor, start_hash=anchor.block.prev_hash), "follows another block"),
    (borrow_certificate, "is of another block"),
    (swap_signatures, "did not sign"),
    (move_into_the_epoch, "does not close epoch 0"),
    (lambda anchor: with_state(anchor, enrich), "its state is not that of its block"),
    (lambda anchor: with_state(anchor, lambda s: replace(s, block_hash=s.genesis)), "not that of"),
    (lambda anchor: replace(anchor, state=b"\xff"), "not a StateRecord"),
    (repeat_accounts, "not unique and sorted"),
    (lambda anchor: replace(anchor, confirmations=(b"",) * (MAX_CONFIRMATIONS + 1)), "at most 64"),
    (lambda anchor: replace(anchor, confirmations=(bytes(1 << 20),)), "at most 98304 are allowed"),
]


@pytest.mark.slow
@pytest.mark.parametrize(("tamper", "reason"), FAULTS, ids=[reason for _, reason in FAULTS])
def test_invalid_anchor_is_refused_with_the_reason(
    tamper: Callable[[Anchor], Anchor], reason: str
) -> None:
    with pytest.raises(InvalidChain, match=reason):
        verify(tamper(build_anchors(play())[0]))


@pytest.mark.parametrize("epoch", [0, 2])
def test_stale_or_premature_anchor_is_refused(epoch: int) -> None:
    anchor, start = build_anchors(play())[1], play().start_of(epoch)
    with pytest.raises(InvalidChain, match="it follows height"):
        verify(anchor, epoch)
    with pytest.raises(InvalidChain, match=r"it follows height|does not close epoch 0"):
        verify(replace(anchor, start_height=start.height, start_hash=start.block_hash), epoch)


def test_a_quorum_of_the_epochs_first_voters_can_forge_its_anchor() -> None:
    """The limit in the threat model. It also shows that only the signers fail `forge` above."""
    state = verify(forge(build_anchors(play())[0], voters()[:3]))
    assert max(account.points for account in state.accounts) == 10**9


@pytest.mark.slow
@pytest.mark.parametrize(
    ("count", "seats", "needed"), [(1, 0, 1), (3, 0, 2), (32, 0, 22), (13, 4, 5), (100, 0, 34)]
)
def test_signers_are_a_quorum_and_more_than_a_third(count: int, seats: int, needed: int) -> None:
    config = make_short_epochs(seats)
    joins = {index: make_join() for index in range(1, count + 1)}
    assert count_needed(genesis_state(config, make_genesis(config, joins))) == needed


@pytest.mark.slow
def test_sampled_committees_confirm_over_several_blocks() -> None:
    joins = {index: make_join() for index in range(1, 14)}
    run = Epochs(make_short_epochs(seats=4), joins).play(1, blocks=6)
    (anchor,) = build_anchors(run)
    assert len(anchor.confirmations) > 1
    checker = SignatureChecker(run.states[0].genesis)
    assert verify_anchor(run.states[0], anchor, checker) == run.start_of(1)
