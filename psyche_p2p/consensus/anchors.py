"""Anchors: certified snapshots of the replicated state, which replace an epoch's blocks.

A block's own certificate proves nothing to a peer that skips to it, because the skipped blocks
determine its committee. So an anchor carries the next few blocks too, with precommits by voters
that the peer knows already: those at the start of the skipped epoch. An honest voter precommits
only on top of decided blocks, so one honest signer proves the anchor's block, and that block's
state root proves the state. The state then names the voters for the next anchor.

This is the skipping verification of Tendermint's light client (arXiv 2010.07031), one epoch at a
time and with a stricter threshold (docs/reference/protocol.md, "Anchors").
"""

from collections import deque
from collections.abc import Callable, Iterable, Iterator
from dataclasses import replace

from psyche_p2p.common.errors import Rejected, WireError
from psyche_p2p.common.ids import PeerId, short_id
from psyche_p2p.consensus.certificates import InvalidChain, verify_chain
from psyche_p2p.consensus.run_application import make_follower
from psyche_p2p.consensus.signing import SignatureChecker
from psyche_p2p.coordinator import (
    State,
    committee_at,
    compute_block_hash,
    compute_quorum,
    decode_command,
    encode_state,
    state_root,
)
from psyche_p2p.coordinator.state.committee import select_deciding
from psyche_p2p.coordinator.state.faults import max_faulty
from psyche_p2p.coordinator.state.intervals import LONGEST
from psyche_p2p.coordinator.state.replicated import restore_state
from psyche_p2p.wire import DecidedBlock, Vote, VoteStep, decode, encode
from psyche_p2p.wire.commands import CloseEpoch
from psyche_p2p.wire.messages import Anchor

MAX_CONFIRMATIONS = 64
"""The maximum number of later blocks that an anchor carries as confirmations."""


def list_signers(start: State) -> frozenset[PeerId]:
    """Return the peers that may confirm the end of the epoch that begins in this state."""
    voters = frozenset(voter.peer for voter in start.voters)
    return select_deciding(start, voters)


def count_needed(start: State) -> int:
    """Return how many signers an anchor needs: a committee's quorum, and over a third of all.

    The possible signers are those of `list_signers`.

    Where committees are sampled, a quorum's worth of any voters could all be Byzantine.
    """
    return max(compute_quorum(len(committee_at(start))), max_faulty(len(list_signers(start))) + 1)


def verify_anchor(start: State, anchor: Anchor, checker: SignatureChecker) -> State:
    """Return the state after the epoch that begins in the verified state `start`.

    Raises:
        InvalidChain: The anchor does not follow from `start`.
    """
    try:
        return _verify(start, anchor, checker)
    except (Rejected, WireError) as error:
        raise InvalidChain(anchor.block.height, f"its anchor is invalid: {error.cause}") from error


def _verify(start: State, anchor: Anchor, checker: SignatureChecker) -> State:
    block = anchor.block
    if not anchor.start_height == start.height < block.height:
        raise Rejected(f"it follows height {anchor.start_height}, not {start.height}")
    if anchor.start_hash != start.block_hash:
        raise Rejected(f"it follows another block at height {start.height}")
    signers = 0
    unused = set(list_signers(start))
    for signer in _check_confirmations(anchor, checker):
        if signer not in unused:
            raise Rejected(f"{short_id(signer)} was no voter at height {start.height}, or repeats")
        unused.remove(signer)
        signers += 1
    if signers < count_needed(start):
        raise Rejected(f"{signers} voters confirm it, {count_needed(start)} are needed")
    closed = [c.epoch for c in map(decode_command, block.commands) if isinstance(c, CloseEpoch)]
    if closed != [start.epoch]:
        raise Rejected(f"its block does not close epoch {start.epoch}")
    # The block is proven now. Its state root leaves out the block's own hash, so both are checked.
    state = restore_state(anchor.state, start.rules)  # last: it is the largest part
    if (state_root(state), state.block_hash) != (block.state_root, compute_block_hash(block)):
        raise Rejected("its state is not that of its block")
    return state


def _check_confirmations(anchor: Anchor, checker: SignatureChecker) -> Iterator[PeerId]:
    """Yield the signer of each valid precommit on a descendant of the anchor's block."""
    if len(anchor.confirmations) > MAX_CONFIRMATIONS:
        raise Rejected(f"{len(anchor.confirmations)} confirmations, at most {MAX_CONFIRMATIONS}")
    parent = compute_block_hash(anchor.block)
    for data in anchor.confirmations:
        decided = decode(DecidedBlock, data)
        block = decided.block
        certificate = decided.certificate
        if block.prev_hash != parent:
            raise Rejected(f"block {block.height} does not descend from it")
        parent = compute_block_hash(block)
        if (certificate.height, certificate.block_hash) != (block.height, parent):
            raise Rejected(f"the certificate of block {block.height} is of another block")
        vote = Vote(block.height, certificate.view, VoteStep.PRECOMMIT, parent)
        for signature in certificate.signatures:
            if not checker.is_signed(vote, signature.voter, signature.signature):
                raise Rejected(f"{short_id(signature.voter)} did not sign block {block.height}")
            yield signature.voter


def find_first_needed_round(state: State) -> int:
    """Return the first round that a member's log must have for audits, from this state on."""
    audited_rounds = LONGEST.kept_rounds if state.rules.audit_permille else 0
    return state.closed_count - audited_rounds - 1


def verify_entries(genesis: State, entries: Iterable[DecidedBlock | Anchor]) -> Iterator[State]:
    """Verify all of a stored log, and yield the state after each block and each gap.

    Raises:
        InvalidChain: At the first invalid entry.
    """
    follower = make_follower(genesis)
    checker = SignatureChecker(genesis.genesis)
    starts = deque([genesis])  # the first state of each epoch after the last anchor
    for entry in entries:
        before = follower.state
        if isinstance(entry, DecidedBlock):
            verify_chain(follower, [entry], checker)
        elif entry.block.height > before.height:  # the anchor stands for blocks that were pruned
            follower = make_follower(verify_anchor(starts[-1], entry, checker))
            starts.clear()
        else:  # the log holds this epoch's blocks too
            while len(starts) > 1 and starts[0].height < entry.start_height:
                starts.popleft()
            end = verify_anchor(starts.popleft(), entry, checker)
            if not starts or starts[0].block_hash != end.block_hash:
                raise InvalidChain(end.height, "its anchor is of another log")
            continue
        if follower.state.epoch != before.epoch:
            starts.append(follower.state)
        yield follower.state


class AnchorBuilder:
    """Builds each epoch's anchor from the blocks that follow it.

    An epoch gets none if too many of the voters that it began with have left by then; its blocks
    are kept.
    """

    def __init__(self, start: State) -> None:
        self.start = start
        """The state at the start of the current epoch."""
        self._pending: Anchor | None = None
        """The last epoch's anchor, while it collects confirmations."""
        self._unused: set[PeerId] = set()
        """The possible signers that have not confirmed the pending anchor yet."""
        self._missing = 0
        """The number of signatures that the pending anchor still needs."""

    def on_state(self, state: State, read_block: Callable[[], DecidedBlock]) -> Anchor | None:
        """Follow the state after the next block, and return the anchor that it completes."""
        done = None if self._pending is None else self._confirm(self._pending, read_block())
        if state.epoch != self.start.epoch:
            start = self.start
            self.start = state
            block = read_block().block
            self._pending = Anchor(
                start.height, start.block_hash, block, encode_state(state), confirmations=()
            )
            self._unused = set(list_signers(start))
            self._missing = count_needed(start)
        return done

    def _confirm(self, pending: Anchor, decided: DecidedBlock) -> Anchor | None:
        """Add a block with only the signatures that count. Return the anchor once it is whole."""
        certificate = decided.certificate
        new = [entry for entry in certificate.signatures if entry.voter in self._unused]
        stripped = replace(certificate, signatures=tuple(new[: self._missing]))
        self._unused.difference_update(entry.voter for entry in new)
        self._missing -= len(stripped.signatures)
        confirmation = encode(DecidedBlock(decided.block, stripped))
        anchor = replace(pending, confirmations=(*pending.confirmations, confirmation))
        is_whole = self._missing == 0
        has_room = len(anchor.confirmations) < MAX_CONFIRMATIONS
        self._pending = anchor if has_room and not is_whole else None
        return anchor if is_whole else None
