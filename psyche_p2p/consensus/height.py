"""Per-height consensus state: view, step, lock, and the received proposals and votes.

Storage is bounded per sender, so a Byzantine peer can neither exhaust memory nor evict others.
"""

from dataclasses import dataclass, field
from enum import IntEnum

from psyche_p2p.common.ids import BlockHash, Height, PeerId, View
from psyche_p2p.consensus.application import Committee
from psyche_p2p.consensus.timeouts import TimerKind
from psyche_p2p.coordinator.blocks import compute_block_hash
from psyche_p2p.wire import Block, Envelope, Proposal, Vote, VoteStep

MAX_VIEWS_AHEAD = 4
"""The number of future views in which one voter's votes are kept; the highest views stay."""
MAX_VIEWS_BEHIND = 64
"""The number of current and past views in which one voter's votes are kept; the highest stay."""
MAX_VIEWS_JUMPED = 1 << 20
"""How many views a message may be ahead: one vote must not exhaust the range of view numbers."""
MAX_PROPOSAL_VIEWS_AHEAD = 8
"""How many views ahead a proposal may be and still be kept: few, since blocks are large."""
MAX_PROPOSAL_VIEWS_BEHIND = 16
"""For how many past views proposals are kept. The valid block's proposal is kept regardless."""
MAX_UNPLACED_VOTES = 64
"""The number of votes for unknown blocks that are kept per equivocating voter; the latest stay."""
# The messages kept per sender for the next height: the votes of three views, and one proposal.
MAX_EARLY_VOTES = 6
MAX_EARLY_PROPOSALS = 1
_FIRST_VIEW = View(0)


@dataclass(slots=True)
class Tally:
    """The votes of one step of one view, by voter and by value.

    An equivocating voter counts once under each value: another peer may have seen only one of them,
    and a quorum that it has seen must be a quorum here too. Two quorums still share an honest
    voter.
    """

    voters: dict[PeerId, Envelope] = field(default_factory=dict)
    """Each voter's first vote."""
    by_value: dict[BlockHash | None, dict[PeerId, Envelope]] = field(default_factory=dict)

    def count(self, block_hash: BlockHash | None) -> int:
        """Return the number of votes for this block, or for nil."""
        return len(self.by_value.get(block_hash, ()))

    def has_counted(self, voter: PeerId, block_hash: BlockHash | None) -> bool:
        return voter in self.by_value.get(block_hash, ())

    def add(self, voter: PeerId, block_hash: BlockHash | None, envelope: Envelope) -> None:
        self.voters.setdefault(voter, envelope)
        self.by_value.setdefault(block_hash, {})[voter] = envelope

    def remove(self, voter: PeerId) -> None:
        self.voters.pop(voter, None)
        for votes in self.by_value.values():
            votes.pop(voter, None)

    def votes_for(self, block_hash: BlockHash | None) -> tuple[Envelope, ...]:
        """Return the votes for this block, sorted by voter."""
        votes = self.by_value.get(block_hash, {})
        return tuple(votes[voter] for voter in sorted(votes))


_EMPTY_TALLY = Tally()


class VoteBook:
    """All tallies of one height."""

    def __init__(self) -> None:
        self._tallies: dict[tuple[View, VoteStep], Tally] = {}
        self._views: dict[PeerId, set[View]] = {}
        """The views in which each voter has votes here."""
        self._highest: dict[PeerId, View] = {}
        """The highest view in which each peer has voted or proposed."""

    def tally(self, view: View, step: VoteStep) -> Tally:
        """Return the votes of one step; callers must not modify them."""
        return self._tallies.get((view, step), _EMPTY_TALLY)

    def find(self, voter: PeerId, view: View, step: VoteStep) -> Envelope | None:
        """Return a voter's first vote in this step, if any."""
        return self.tally(view, step).voters.get(voter)

    def has_room(self, voter: PeerId, view: View, current: View) -> bool:
        """Return True if a vote of this view fits within the voter's storage bound."""
        views = self._views.get(voter, ())
        if view in views:
            return True
        same_side = [known for known in views if (known > current) == (view > current)]
        limit = MAX_VIEWS_AHEAD if view > current else MAX_VIEWS_BEHIND
        return len(same_side) < limit or view > min(same_side)

    def add(self, envelope: Envelope, current: View) -> Tally:
        """Tally a new vote; the caller has checked `has_room`."""
        vote: Vote = envelope.message
        voter = envelope.sender
        views = self._views.setdefault(voter, set())
        if vote.view not in views:
            self._make_room(voter, views, vote.view, current)
            views.add(vote.view)
            self._highest[voter] = max(vote.view, self._highest.get(voter, View(0)))
        tally = self._tallies.setdefault((vote.view, vote.step), Tally())
        tally.add(voter, vote.block_hash, envelope)
        return tally

    def note_view(self, sender: PeerId, view: View) -> None:
        """Record that a peer has reached this view, as shown by its proposal."""
        self._highest[sender] = max(view, self._highest.get(sender, View(0)))

    def has_message_from(self, peer: PeerId) -> bool:
        """Return True if a vote or proposal from this peer has arrived."""
        return peer in self._highest

    def view_reached_by(self, count: int) -> View | None:
        """Return the highest view that `count` peers have reached."""
        if len(self._highest) < count:
            return None
        return sorted(self._highest.values(), reverse=True)[count - 1]

    def _make_room(self, voter: PeerId, views: set[View], view: View, current: View) -> None:
        """Evict a voter's lowest view if it has too many; future views are bounded apart."""
        same_side = [known for known in views if (known > current) == (view > current)]
        limit = MAX_VIEWS_AHEAD if view > current else MAX_VIEWS_BEHIND
        if len(same_side) < limit:
            return
        oldest = min(same_side)
        views.discard(oldest)
        for step in VoteStep:
            tally = self._tallies.get((oldest, step), _EMPTY_TALLY)
            tally.remove(voter)
            if not tally.voters:
                self._tallies.pop((oldest, step), None)


class EarlyMessages:
    """The first few messages of each sender for the next height."""

    def __init__(self) -> None:
        self._kept: dict[PeerId, list[Envelope]] = {}

    def keep(self, envelope: Envelope) -> bool:
        """Keep the message if its sender has room left."""
        kept = self._kept.setdefault(envelope.sender, [])
        is_proposal = isinstance(envelope.message, Proposal)
        limit = MAX_EARLY_PROPOSALS if is_proposal else MAX_EARLY_VOTES
        alike = [known for known in kept if isinstance(known.message, Proposal) == is_proposal]
        if len(alike) >= limit or any(known.id == envelope.id for known in alike):
            return False
        kept.append(envelope)
        return True

    def take_all(self) -> list[Envelope]:
        """Return and clear all buffered messages."""
        kept = [envelope for envelopes in self._kept.values() for envelope in envelopes]
        self._kept = {}
        return kept


class ViewStep(IntEnum):
    """A peer's step within a view."""

    PROPOSE = 1
    PREVOTE = 2
    PRECOMMIT = 3


@dataclass(frozen=True, slots=True)
class HeldProposal:
    """A proposal with a validated sender and shape, and the hash of its block."""

    envelope: Envelope
    block_hash: BlockHash

    @property
    def proposal(self) -> Proposal:
        message: Proposal = self.envelope.message
        return message

    @property
    def block(self) -> Block:
        return self.proposal.block


@dataclass(slots=True)
class HeightState:
    """The consensus state of one height; locked and valid values are as in arXiv 1807.04938."""

    height: Height
    committee: Committee
    view: View = _FIRST_VIEW
    step: ViewStep = ViewStep.PROPOSE
    is_active: bool = False
    """True once timers run: a block is due, or other peers act as if it were."""
    locked_view: View | None = None
    locked_hash: BlockHash | None = None
    valid_view: View | None = None
    valid: HeldProposal | None = None
    votes: VoteBook = field(default_factory=VoteBook)
    proposals: dict[View, HeldProposal] = field(default_factory=dict)
    faults: dict[BlockHash, str | None] = field(default_factory=dict)
    """Cached results of the application's block validation."""
    unplaced: dict[PeerId, list[Envelope]] = field(default_factory=dict)
    """Equivocators' extra votes for blocks unknown here. Other peers' locks may rest on them."""
    deadlines: dict[TimerKind, int] = field(default_factory=dict)
    accused: set[PeerId] = field(default_factory=set)
    """Peers caught equivocating at this height; one proof each is enough."""
    decidable: tuple[View, BlockHash] | None = None
    """A quorum has precommitted this block; it may still have to be fetched."""

    def hold_proposal(self, envelope: Envelope) -> HeldProposal:
        """Keep a proposal, and forget those of views long past."""
        message: Proposal = envelope.message
        held = HeldProposal(envelope, compute_block_hash(message.block))
        self.proposals[message.view] = held
        self.votes.note_view(envelope.sender, message.view)
        for view in [v for v in self.proposals if v < self.view - MAX_PROPOSAL_VIEWS_BEHIND]:
            if view != self.valid_view:
                del self.proposals[view]
        return held

    def keep_unplaced(self, envelope: Envelope) -> None:
        """Buffer a vote until its block is known: gossip does not deliver it again."""
        kept = self.unplaced.setdefault(envelope.sender, [])
        if all(known.id != envelope.id for known in kept):
            kept.append(envelope)
            del kept[:-MAX_UNPLACED_VOTES]

    def take_unplaced(self, block_hash: BlockHash) -> list[Envelope]:
        """Return and remove the buffered votes for this block."""
        votes = []
        for sender, kept in self.unplaced.items():
            votes += [vote for vote in kept if vote.message.block_hash == block_hash]
            self.unplaced[sender] = [vote for vote in kept if vote.message.block_hash != block_hash]
        return votes

    def find_block(self, block_hash: BlockHash) -> HeldProposal | None:
        """Return a proposal of this block from any view, if there is one."""
        if self.valid is not None and self.valid.block_hash == block_hash:
            return self.valid
        matching = (held for held in self.proposals.values() if held.block_hash == block_hash)
        return next(matching, None)

    def has_quorum(self, view: View, step: VoteStep, block_hash: BlockHash | None) -> bool:
        """Return True if a quorum voted for this block, or for nil."""
        return self.votes.tally(view, step).count(block_hash) >= self.committee.quorum

    def has_any_quorum(self, view: View, step: VoteStep) -> bool:
        """Return True if a quorum voted in this step, for any mix of values."""
        return len(self.votes.tally(view, step).voters) >= self.committee.quorum

    def list_proof(self) -> tuple[Envelope, ...]:
        """Return the proposal and prevotes that justify the valid block."""
        if self.valid is None or self.valid_view is None:
            return ()
        tally = self.votes.tally(self.valid_view, VoteStep.PREVOTE)
        return (self.valid.envelope, *tally.votes_for(self.valid.block_hash))
