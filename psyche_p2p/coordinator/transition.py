"""The state transition function `apply`, the only way in which the replicated state changes.

It is pure and deterministic. A rejected block changes nothing.
"""

from collections.abc import Callable, Iterable, Iterator
from dataclasses import replace
from typing import Any

from psyche_p2p.common.errors import Rejected
from psyche_p2p.common.ids import PeerId, StateRoot, short_id
from psyche_p2p.coordinator.absences import apply_record_absence
from psyche_p2p.coordinator.assignment import offer_to_joiners
from psyche_p2p.coordinator.audits import apply_record_verdict
from psyche_p2p.coordinator.blocks import (
    compute_block_hash,
    decode_command,
    next_seed,
    seed_message,
)
from psyche_p2p.coordinator.epochs import (
    apply_begin_training,
    apply_close_epoch,
    apply_enter,
    apply_open_epoch,
    seat_new_voters,
)
from psyche_p2p.coordinator.full_model import note_full_holders
from psyche_p2p.coordinator.membership import apply_admit, apply_release, apply_revoke, with_members
from psyche_p2p.coordinator.misconduct import (
    apply_eject_for_commitments,
    apply_eject_for_votes,
)
from psyche_p2p.coordinator.owner import apply_owner_command
from psyche_p2p.coordinator.rewinds import apply_rewind
from psyche_p2p.coordinator.rounds import apply_close_round
from psyche_p2p.coordinator.shards.settlement import apply_settle_round
from psyche_p2p.coordinator.state.committee import proposer_at, proposer_order
from psyche_p2p.coordinator.state.replicated import State, note_enough, state_root
from psyche_p2p.coordinator.state.signed import Verify
from psyche_p2p.crypto.identity import SEED_CONTEXT
from psyche_p2p.crypto.identity import verify as verify_signature
from psyche_p2p.wire import commands as wire
from psyche_p2p.wire.commands import AnyCommand
from psyche_p2p.wire.messages import Block

MAX_COMMANDS = 256
_PHASE_COMMANDS = (
    wire.OpenEpoch,
    wire.BeginTraining,
    wire.CloseRound,
    wire.SettleRound,
    wire.Rewind,
    wire.CloseEpoch,
)
"""At most one of these per block, so that the result of each is visible in some state."""

_HANDLERS: dict[type[Any], Callable[[State, Any, Verify], State]] = {
    wire.Admit: apply_admit,
    wire.Release: apply_release,
    wire.OwnerCommand: apply_owner_command,
    wire.OpenEpoch: apply_open_epoch,
    wire.BeginTraining: apply_begin_training,
    wire.CloseRound: apply_close_round,
    wire.SettleRound: apply_settle_round,
    wire.CloseEpoch: apply_close_epoch,
    wire.EjectForVotes: apply_eject_for_votes,
    wire.EjectForCommitments: apply_eject_for_commitments,
    wire.Rewind: apply_rewind,
    wire.Enter: apply_enter,
    wire.RecordVerdict: apply_record_verdict,
    wire.Revoke: apply_revoke,
    wire.RecordAbsence: apply_record_absence,
}


def apply(state: State, block: Block, verify: Verify = verify_signature) -> State:
    """Validate a block and return the state after it.

    Raises:
        Rejected: Its header, one of its commands or its state root is invalid.
    """
    faults = tuple(_header_faults(state, block, verify))
    if faults:
        raise Rejected("; ".join(faults))
    commands = (decode_command(data) for data in block.commands)
    working = run_block(state, block, commands, verify)
    root = _require_root(working)
    if root != block.state_root:
        ours = short_id(root)
        theirs = short_id(block.state_root)
        raise Rejected(f"the block ends in state {theirs}, its commands in {ours}")
    return replace(working, block_hash=compute_block_hash(block))


def apply_command(state: State, command: AnyCommand, verify: Verify) -> State:
    """Apply one command, at the state's current time and seed."""
    applied = _HANDLERS[type(command)](state, command, verify)
    return note_enough(note_full_holders(applied))


def run_block(state: State, block: Block, commands: Iterable[AnyCommand], verify: Verify) -> State:
    """Apply these commands at the block's height, time and seed."""
    working = replace(state, height=block.height, time_ms=block.time_ms, seed=block.seed)
    phase_count = 0
    enter_count = 0
    for command in commands:
        working = apply_command(working, command, verify)
        if isinstance(command, _PHASE_COMMANDS):
            phase_count += 1
        elif isinstance(command, wire.Enter):
            enter_count += 1
    if phase_count > 1:
        raise Rejected(f"{phase_count} phase commands, a block may have at most one")
    # Each Enter makes room for a larger one, so several could outnumber the voters at once.
    if enter_count > 1:
        raise Rejected(f"{enter_count} Enter commands, a block may have at most one")
    # After all commands, so that a round closes with the slots that it had before the block.
    extended = seat_new_voters(offer_to_joiners(state, working))
    return _note_passed_over(extended, proposer_order(state), block)


def _require_root(state: State) -> StateRoot:
    """Return the state root. Raises Rejected if a number overflows its field."""
    try:
        return state_root(state)
    except ValueError as error:
        raise Rejected(f"a number overflows a field of the state: {error}") from error


def _note_passed_over(state: State, order: tuple[PeerId, ...], block: Block) -> State:
    """Mark the proposers of the failed views as skipped, and clear this proposer's mark.

    This runs after the commands, so an attestation from before a peer fell silent cannot clear the
    mark.
    """
    passed_over = set(order[: min(block.view, len(order))]) - {block.proposer}
    updated = {
        member.peer: replace(member, was_skipped=member.peer in passed_over)
        for member in state.voters
        if member.peer in passed_over or member.peer == block.proposer
    }
    return with_members(state, updated)


def _header_faults(state: State, block: Block, verify: Verify) -> Iterator[str]:
    if block.height != state.height + 1:
        yield f"height {block.height} does not follow {state.height}"
        return
    if block.prev_hash != state.block_hash:
        ours = short_id(state.block_hash)
        theirs = short_id(block.prev_hash)
        yield f"it follows block {theirs}, not {ours}"
        return
    if block.time_ms < state.time_ms:
        yield f"its time is {state.time_ms - block.time_ms} ms before the last block's"
    if not 0 < len(block.commands) <= MAX_COMMANDS:
        yield f"{len(block.commands)} commands, 1 to {MAX_COMMANDS} are allowed"
    expected = proposer_at(state, block.view)
    if block.proposer != expected:
        ours = short_id(expected)
        theirs = short_id(block.proposer)
        yield f"{theirs} proposed it, view {block.view} is {ours}'s"
    # The seed draws committees and batches. As a VRF's output, its proposer cannot choose it.
    if block.seed != next_seed(state.seed, block.seed_signature):
        yield "its seed is not the hash of its seed signature"
    message = seed_message(state.run_id, block.height, state.seed)
    if not verify(block.proposer, SEED_CONTEXT, message, block.seed_signature):
        yield "its proposer did not sign the previous seed"
