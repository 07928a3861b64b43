"""Acceptance of contributions: valid signatures, a quorum, no duplicates, no equivocation."""

from dataclasses import replace
from typing import Any

import pytest

from psyche_p2p.common.errors import Rejected
from psyche_p2p.common.ids import ParamRoot, RoundIndex
from psyche_p2p.coordinator import (
    Statements,
    order_blobs,
)
from psyche_p2p.coordinator.proposal import make_close_round
from psyche_p2p.coordinator.transition import apply_command
from psyche_p2p.crypto.identity import verify
from psyche_p2p.wire import Attestation, Commitment, Withdraw
from psyche_p2p.wire.commands import Release
from psyche_p2p.wire.records import MemberStatus
from tests.support.coordinator.closing import (
    close,
    commitments_of,
    head,
    holding,
    in_training,
    points_of,
)
from tests.support.coordinator.world import (
    START_MS,
    identity,
    make_commitment,
)


def test_a_contribution_counts_only_with_a_quorum_of_the_committee() -> None:
    world = in_training()
    opened, commitments = head(world), commitments_of(world)
    witnesses = opened.committee
    attestations = [holding(world, witness, commitments) for witness in witnesses[:2]]
    attestations += [holding(world, witness, commitments[1:]) for witness in witnesses[2:]]
    pool = Statements(commitments=tuple(commitments), attestations=tuple(attestations))
    command = make_close_round(world.state, opened, pool)
    with pytest.raises(Rejected, match="slots are not delivered"):
        world.decide(command)
    world.wait(60)
    world.decide(command)
    missed = {member.peer: member.missed_rounds for member in world.state.members}
    assert missed.pop(opened.slots[0].trainer) == 1
    assert set(missed.values()) == {0}


def test_later_of_two_equal_payloads_is_a_copy() -> None:
    world = in_training()
    opened, commitments = head(world), commitments_of(world)
    copied: Commitment = replace(
        commitments[2].message, payload_hash=commitments[1].message.payload_hash
    )
    commitments[2] = world.sign(commitments[2].sender, copied)
    attestations = tuple(holding(world, witness, commitments) for witness in opened.committee)
    command = make_close_round(
        world.state, opened, Statements(commitments=tuple(commitments), attestations=attestations)
    )
    world.wait(60)
    world.decide(command)
    assert points_of(world, opened.slots[1].trainer) > 100
    assert points_of(world, opened.slots[2].trainer) == 3


def test_recommitting_with_anothers_payload_hash_does_not_displace_it() -> None:
    """Recommitting a blob with another trainer's payload hash would frame it as a copier."""
    world = in_training()
    opened, commitments = head(world), commitments_of(world)
    stolen = commitments[1].message.payload_hash
    again = world.sign(commitments[0].sender, replace(commitments[0].message, payload_hash=stolen))
    attestations = tuple(holding(world, witness, commitments) for witness in opened.committee)
    statements = Statements(commitments=(*commitments, again), attestations=attestations)
    command = make_close_round(world.state, opened, statements)
    assert len(command.contributions) == 5
    (forged,) = (entry for entry in command.contributions if entry.signature == again.signature)
    true = [entry for entry in command.contributions if entry.slot]
    with pytest.raises(Rejected, match="did not sign this Attestation"):
        world.decide(replace(close(world), contributions=(forged, *true)))
    world.wait(60)
    world.decide(command)
    accepted = {blob.trainer for blob in world.state.closed_rounds[-1].accepted}
    assert accepted == {signed.sender for signed in commitments[1:]}


def test_equivocating_trainer_is_ejected_and_others_are_unharmed() -> None:
    """Witnesses that hold different versions still count for all their other blobs."""
    world = in_training(rounds=1)
    opened, commitments = head(world), commitments_of(world)
    equivocator = commitments[0].sender
    other = world.sign(equivocator, make_commitment(world.state, opened, opened.slots[0], b"other"))
    attestations = [holding(world, witness, commitments) for witness in opened.committee[:2]]
    attestations += [
        holding(world, witness, [other, *commitments[1:]]) for witness in opened.committee[2:]
    ]
    pool = Statements(commitments=(*commitments, other), attestations=tuple(attestations))
    world.wait(60)
    earned = points_of(world, equivocator)
    world.decide(make_close_round(world.state, opened, pool))
    account, member = world.state.find_account(equivocator), world.state.find_member(equivocator)
    assert account is not None
    assert member is not None
    assert account.is_banned
    assert member.status is MemberStatus.EJECTED
    assert world.state.points_forfeited >= earned > 0
    assert all(member.missed_rounds == 0 for member in world.state.active_members)


def test_of_two_commitments_neither_is_accepted_even_if_a_quorum_holds_one() -> None:
    world = in_training(rounds=1)
    opened, commitments = head(world), commitments_of(world)
    equivocator = commitments[0].sender
    other = world.sign(equivocator, make_commitment(world.state, opened, opened.slots[0], b"other"))
    attestations = [holding(world, witness, commitments) for witness in opened.committee[:3]]
    attestations.append(holding(world, opened.committee[3], [other, *commitments[1:]]))
    pool = Statements(commitments=(*commitments, other), attestations=tuple(attestations))
    world.wait(60)
    world.decide(make_close_round(world.state, opened, pool))
    accepted = [blob.trainer for blob in world.state.closed_rounds[-1].accepted]
    assert accepted == [signed.sender for signed in commitments[1:]]


def test_the_agreed_parameters_are_in_the_state() -> None:
    world = in_training(rounds=3)
    assert world.state.param_round == 2
    opened, received = head(world), world.statements()
    lone = [replace(received.attestations[0].message, param_roots=(ParamRoot(b"\xff" * 32),) * 3)]
    attestations = (
        world.sign(received.attestations[0].sender, lone[0]),
        *received.attestations[1:],
    )
    pool = replace(received, attestations=attestations)
    world.wait(1)
    world.decide(make_close_round(world.state, opened, pool))
    assert world.state.param_round == 3
    assert world.state.param_roots == received.attestations[1].message.param_roots


def test_contributions_and_witnesses_are_checked_one_by_one() -> None:
    world = in_training()
    good = close(world)
    first, second = good.contributions[:2]
    witness = good.witnessings[0]
    alone: dict[str, Any] = {"witnessings": ()}  # whose bits would not fit
    faults: list[tuple[dict[str, Any], str]] = [
        ({"contributions": (second, first)}, "ascending order"),
        ({"contributions": (first, first)}, "ascending order"),
        ({"contributions": (replace(first, slot=99),)}, "slot 99 of 4"),
        ({"contributions": (replace(first, size_bytes=0),)}, "0 bytes"),
        ({"contributions": (replace(first, size_bytes=2**40),)}, "bytes, 1 to"),
        (alone | {"contributions": (replace(first, tokens_per_s=5),)}, "sign this Commitment"),
        (alone | {"contributions": (replace(first, slot=1),)}, "sign this Commitment"),
        ({"witnessings": (witness, witness)}, "ascending order"),
        ({"witnessings": (replace(witness, witness=9),)}, "witness 9 of 4"),
        ({"witnessings": (replace(witness, held=b""),)}, "bits are not those"),
        ({"witnessings": (replace(witness, held=b"\xff"),)}, "bits are not those"),
        ({"witnessings": (replace(witness, held=b"\x07"),)}, "did not sign this Attestation"),
        (
            {"witnessings": (replace(witness, param_round=RoundIndex(5)),)},
            "rounds that are not settled",
        ),
        ({"witnessings": (replace(witness, witness=1),)}, "did not sign this Attestation"),
        (
            {"witnessings": (replace(witness, param_roots=witness.param_roots[1:]),)},
            "2 param roots of .*, its tier has 3",
        ),
    ]
    for changes, reason in faults:
        with pytest.raises(Rejected, match=reason):
            apply_command(world.state, replace(good, **changes), verify)
    apply_command(world.state, good, verify)


def test_attestation_of_a_withdrawn_witness_is_rejected() -> None:
    world = in_training(peers=5)
    command = close(world)
    leaver = head(world).committee[0]
    withdrawal = world.sign(leaver, Withdraw(world.state.epoch, "", START_MS + 1))
    world.decide(Release(leaver, withdrawal.message, withdrawal.signature))
    with pytest.raises(Rejected, match="no longer a member"):
        apply_command(world.state, command, verify)
    assert len(close(world).witnessings) == 4


def test_without_any_witness_left_nothing_is_accepted() -> None:
    """An empty committee must not reach a quorum trivially."""
    world = in_training(peers=5)
    gone = head(world).committee
    opened = replace(head(world), committee=(gone[0],))
    state = replace(world.state, open_rounds=(opened, *world.state.open_rounds[1:]))
    left = [
        replace(member, status=MemberStatus.WITHDRAWN) if member.peer == gone[0] else member
        for member in state.members
    ]
    world.state = replace(state, members=tuple(left))
    world.wait(60)
    command = close(world)
    assert len(command.contributions) == 5
    after = apply_command(replace(world.state, time_ms=world.clock_ms), command, verify)
    assert after.closed_rounds[-1].accepted == ()
    assert after.points_issued == 0


def test_a_stale_attestation_is_not_accepted() -> None:
    """An attestation of the previous round has other bytes, so its signature does not verify."""
    world = in_training(rounds=0)
    old = close(world).witnessings[0]
    world.step()
    command = close(world)
    stale = (replace(old, param_round=command.witnessings[0].param_round),)
    with pytest.raises(Rejected, match="did not sign this Attestation"):
        world.decide(replace(command, witnessings=stale + command.witnessings[1:]))


def test_proposer_skips_attestations_that_a_block_cannot_encode() -> None:
    world = in_training()
    opened, received = head(world), world.statements()
    attestation: Attestation = received.attestations[0].message
    backwards = replace(attestation, blobs=attestation.blobs[::-1])
    stranger = identity(40).peer_id
    foreign = replace(attestation, round=RoundIndex(9))
    odd = (
        world.sign(received.attestations[0].sender, backwards),
        world.sign(stranger, attestation),
        world.sign(received.attestations[1].sender, foreign),
    )
    pool = replace(received, attestations=odd + received.attestations[2:])
    command = make_close_round(world.state, opened, pool)
    assert len(command.witnessings) == 2
    assert order_blobs(backwards.blobs) == attestation.blobs
