"""Equivocation and other misconduct: proofs that anyone can check, and the ejection they cause.

Who signs two votes in one step of a view, or commits to two contributions for one batch, has signed
the proof against itself. Whoever hears both makes it here, and everyone who applies the block that
carries it checks it here again.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator

from psyche_p2p.coordinator.audits import find_audit
from psyche_p2p.coordinator.blocks import decode_command
from psyche_p2p.coordinator.membership import eject
from psyche_p2p.coordinator.state.replicated import State
from psyche_p2p.coordinator.state.signed import Signed, Verify, require_signed
from psyche_p2p.errors import Rejected
from psyche_p2p.events import PeerFaulted
from psyche_p2p.ids import short_id
from psyche_p2p.wire import Block, Commitment, Envelope, Vote
from psyche_p2p.wire.commands import (
    CloseRound,
    EjectForCommitments,
    EjectForVotes,
    Judge,
)


def make_ejection(
    first: Envelope | Signed, second: Envelope | Signed
) -> EjectForVotes | EjectForCommitments | None:
    """The command that ejects whoever said both; None for two proposals, which prove no vote.

    A proposal carries a whole block, so two of them would not fit into a third; an equivocating
    proposer is out of the run as soon as it also votes for both.
    """
    one, other = first.message, second.message
    if isinstance(one, Vote) and isinstance(other, Vote):
        return EjectForVotes(first.sender, one, first.signature, other, second.signature)
    if isinstance(one, Commitment) and isinstance(other, Commitment):
        return EjectForCommitments(first.sender, one, first.signature, other, second.signature)
    return None


def is_pardoned(state: State, proof: EjectForVotes | EjectForCommitments) -> bool:
    """Whether this is about a time before the owner invited a banned peer back."""
    account = state.find_account(proof.peer)
    if account is None:
        return False
    if isinstance(proof, EjectForVotes):
        return proof.first.height < account.pardon_height
    return proof.first.round < account.pardon_round


def apply_eject_for_votes(state: State, command: EjectForVotes, verify: Verify) -> State:
    """A voter that voted twice in one step of one view."""
    first, second = command.first, command.second
    if (first.height, first.view, first.step) != (second.height, second.view, second.step):
        raise Rejected("these votes are not of the same step")
    if first.block_hash == second.block_hash:
        raise Rejected("these votes agree")
    if is_pardoned(state, command):
        raise Rejected("the run's owner has forgiven these votes")
    require_signed(verify, state.genesis, command.peer, first, command.first_signature)
    require_signed(verify, state.genesis, command.peer, second, command.second_signature)
    return eject(state, command.peer)


def apply_eject_for_commitments(
    state: State, command: EjectForCommitments, verify: Verify
) -> State:
    """A trainer that committed to two contributions for one batch."""
    first, second = command.first, command.second
    same_batch = first.batch == second.batch
    if not same_batch or (first.epoch, first.round) != (second.epoch, second.round):
        raise Rejected("these commitments are not to the same batch")
    if first == second:
        raise Rejected("these commitments agree")
    if is_pardoned(state, command):
        raise Rejected("the run's owner has forgiven these commitments")
    require_signed(verify, state.genesis, command.peer, first, command.first_signature)
    require_signed(verify, state.genesis, command.peer, second, command.second_signature)
    return eject(state, command.peer)


def find_misconduct(before: State, after: State, block: Block) -> Iterator[PeerFaulted]:
    """Whom a decided block shows to be at fault, and of what: all who read the log see the same.

    What a block leaves out is no proof: a contribution that was refused is named by those who
    looked at it.
    """
    for data in block.commands:
        match decode_command(data):
            case CloseRound() as command:
                yield from _in_round(before, after, command)
            case EjectForCommitments(peer=peer, first=first):
                yield PeerFaulted(peer, f"round {first.round}: two contributions for one batch")
            case EjectForVotes(peer=peer, first=first):
                yield PeerFaulted(peer, f"block {first.height}: two votes for one view")
            case Judge() as command:
                yield from _in_audit(before, command)
            case _:
                pass


def _in_audit(state: State, command: Judge) -> Iterator[PeerFaulted]:
    audit = find_audit(state, command.peer, command.first_round)
    if audit is None:  # an earlier command of the same block drew it
        return
    count, first = len(command.judges), audit.first_round
    if command.is_failed:
        done = f"{count + 1} did its work from round {first} on again, and it was other work"
        yield PeerFaulted(audit.peer, done)
    else:
        whom = short_id(audit.peer)
        yield PeerFaulted(audit.auditor, f"round {first}: {count} clear {whom}, whom it accused")


def _in_round(before: State, after: State, command: CloseRound) -> Iterator[PeerFaulted]:
    opened = before.open_rounds[0]
    by_slot = Counter(one.slot for one in command.contributions)
    for slot, count in sorted(by_slot.items()):
        if count > 1:
            trainer = opened.slots[slot].trainer
            yield PeerFaulted(trainer, f"round {opened.round}: two contributions for one batch")
    for refused in command.refused:
        teacher, count = opened.slots[refused.targets.slot].teacher, len(refused.witnesses)
        if teacher is not None:
            yield PeerFaulted(
                teacher, f"round {opened.round}: {count} witnesses refuse its targets"
            )
    for witnessing in command.witnessings:
        agreed = after.param_roots[: len(witnessing.param_roots)]
        if witnessing.param_round == after.param_round and witnessing.param_roots != agreed:
            reached = f"after round {after.param_round} its parameters are not the run's"
            yield PeerFaulted(opened.committee[witnessing.witness], reached)
