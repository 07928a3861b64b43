"""The safety rules that decide if a peer may vote for a block.

Line numbers are those of algorithm 1 in arXiv 1807.04938 (Buchman, Kwon, Milosevic).
"""

from psyche_p2p.common.ids import BlockHash, PeerId
from psyche_p2p.consensus.application import Application
from psyche_p2p.consensus.height import HeightState, HeldProposal
from psyche_p2p.wire import Block, Proposal, VoteStep


def is_lock_satisfied(state: HeightState, held: HeldProposal) -> bool:
    """Return True if the lock permits a prevote for this proposal (lines 23 and 29).

    A peer that is locked on another block may prevote for this one only if the proposal's
    `valid_view`, in which a quorum prevoted it, is the lock's view or a later one. That quorum
    itself is checked by `is_proof_complete`.
    """
    if state.locked_view is None or state.locked_hash == held.block_hash:
        return True
    valid_view = held.proposal.valid_view
    return valid_view is not None and state.locked_view <= valid_view


def is_proof_complete(state: HeightState, held: HeldProposal) -> bool:
    """Return True unless a re-proposed block's prevote quorum is still missing here (line 28)."""
    valid_view = held.proposal.valid_view
    return valid_view is None or state.has_quorum(valid_view, VoteStep.PREVOTE, held.block_hash)


def lock(state: HeightState, block_hash: BlockHash) -> None:
    """Lock on a block (lines 38 and 39)."""
    state.locked_view = state.view
    state.locked_hash = block_hash


def find_proposal_fault(proposal: Proposal, sender: PeerId, app: Application) -> str | None:
    """Return why this sender may not make this proposal, or None if it is well-formed."""
    block = proposal.block
    view = proposal.view
    if sender != app.proposer(view):
        return "not the proposer of this view"
    if proposal.valid_view is None and block.view != view:
        return "a new block of another view"
    if proposal.valid_view is not None and not block.view <= proposal.valid_view < view:
        return "the views of a repeated block are out of order"
    return find_block_fault(block, app)


def find_block_fault(block: Block, app: Application) -> str | None:
    """Return why a block's header cannot extend the log, or None if it can.

    This checks only height, parent and proposer. `get_block_fault` runs the block's commands.
    """
    if block.height != app.height:
        return f"a block of height {block.height}, not {app.height}"
    if block.prev_hash != app.head:
        return "does not follow the last decided block"
    if block.proposer != app.proposer(block.view):
        return "the block's proposer was not the proposer of its view"
    return None


def get_block_fault(state: HeightState, held: HeldProposal, app: Application) -> str | None:
    """Return why the application rejects a block, or None if the block is valid.

    Unlike `find_block_fault` this runs the block's commands, which is costly. So the result is
    cached in `state.faults`.
    """
    if held.block_hash not in state.faults:
        state.faults[held.block_hash] = app.find_fault(held.block)
    return state.faults[held.block_hash]
