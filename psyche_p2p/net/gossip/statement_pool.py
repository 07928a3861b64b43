"""The pool of signed statements about open rounds and heights, grouped for anti-entropy (pure).

A statement is a signed envelope. Statements are grouped into *sets*: a round's commitments, a
round's attestations, and a height's votes and proposals. A set is *open* while its round is open or
its height is being decided.

The pool holds only members' statements in open sets. Each sender has a quota, rather than a single
slot, because a second, conflicting statement must be kept as evidence of misconduct. No peer sends
these statements twice, so a sender's newest must always find room: they replace its oldest.
"""

from bisect import insort
from collections import Counter
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field, replace

from psyche_p2p.common.ids import (
    BatchInterval,
    BlobHash,
    BlockHash,
    EpochIndex,
    Height,
    PeerId,
    RoundIndex,
    RunId,
    View,
)
from psyche_p2p.coordinator import State
from psyche_p2p.coordinator.state.rules import MAX_CONTRIBUTIONS
from psyche_p2p.crypto.hashing import hash_bytes, hash_parts
from psyche_p2p.wire import (
    AntiEntropyDigest,
    Attestation,
    Commitment,
    Envelope,
    Phase,
    Proposal,
    RoundDigest,
    Vote,
    open_envelope,
)
from psyche_p2p.wire.messages import Dispute, Receipt, Reduction, SumAttestation
from psyche_p2p.wire.requests import PullRequest, StatementSet, Topic

_MAX_IDS = 7000
"""The most statement ids that fit into a `PullRequest`, and so the most statements in one set."""
_MAX_PER_SENDER = {
    Topic.COMMITMENTS: MAX_CONTRIBUTIONS,  # a teacher commits to the targets of every student
    Topic.ATTESTATIONS: 64,
    Topic.VOTES: 64,
}
"""The most statements of one sender in one set, by the set's topic."""
MAX_BYTES_PER_SENDER = 256 << 10
"""The most bytes of one sender's statements in one set.

That is room for four statements of the largest size. Honest members send far less.
"""
MAX_REPLACEMENTS = 16
"""How many statements of one sender pulls and pushes may replace in one period of anti-entropy.

Gossip limits each author's rate. Without this limit, ever newer statements would bypass that.
"""
_ROUND_TOPICS = (Topic.COMMITMENTS, Topic.ATTESTATIONS)


@dataclass(frozen=True, slots=True, order=True)
class SetKey:
    """The key of a statement set: a topic, and a round or height."""

    topic: Topic
    epoch: EpochIndex
    index: int


@dataclass(frozen=True, slots=True)
class Frontier:
    """The tip of the log and the rounds that are still open."""

    height: Height
    block_hash: BlockHash
    view: View
    rounds: tuple[tuple[EpochIndex, RoundIndex], ...]
    genesis: BlockHash | None = None
    """The hash of the current genesis; statements signed under another genesis are dropped."""
    is_recovering: bool = False
    """True if this peer may have voted above the height that it is deciding."""
    assigned: frozenset[tuple[RoundIndex, BatchInterval, PeerId]] = frozenset()
    """The batches of the open rounds, each with its trainer and with its teacher."""

    @classmethod
    def from_state(cls, state: State, view: View, *, is_recovering: bool) -> Frontier:
        """Return the frontier of a peer whose log ends in this state."""
        rounds = [(state.epoch, opened.round) for opened in state.open_rounds]
        if state.phase is Phase.COOLDOWN:  # the final attestations name the round after the last
            rounds.append((state.epoch, state.next_round))
        assigned = frozenset(
            (opened.round, slot.batch, peer)
            for opened in state.open_rounds
            for slot in opened.slots
            for peer in (slot.trainer, slot.teacher)
            if peer is not None
        )
        return cls(
            state.height,
            state.block_hash,
            view,
            tuple(rounds),
            state.genesis,
            is_recovering,
            assigned,
        )

    def open_sets(self) -> set[SetKey]:
        """Return the keys of the sets that accept statements."""
        rounds = {
            SetKey(topic, epoch, index) for epoch, index in self.rounds for topic in _ROUND_TOPICS
        }
        return {_votes_for(self.height + 1), *rounds}


_Ranked = list[tuple[int, BlobHash]]
"""The ranks and ids of one sender's statements of one kind, the oldest first."""


@dataclass(slots=True)
class _Set:
    """The statements of one `SetKey`."""

    held: dict[BlobHash, Envelope] = field(default_factory=dict)
    ranked: dict[PeerId, dict[type, _Ranked]] = field(default_factory=dict)
    """The same statements, by sender and kind."""
    digest: BlobHash | None = None
    """The cached hash of `held`; None after a change."""

    def insert(self, opened: Envelope, rank: int) -> None:
        kinds = self.ranked.setdefault(opened.sender, {})
        insort(kinds.setdefault(type(opened.message), []), (rank, BlobHash(opened.id)))
        self.held[BlobHash(opened.id)] = opened
        self.digest = None

    def has_room(self, opened: Envelope, most: int) -> bool:
        """Return True if a statement fits without replacing another."""
        kinds = self.ranked.get(opened.sender, {}).values()
        size_bytes = sum(map(self._count_bytes, kinds)) + len(opened.raw)
        is_within_quota = sum(map(len, kinds)) < most and size_bytes <= MAX_BYTES_PER_SENDER
        return is_within_quota and len(self.held) < _MAX_IDS

    def trim(self, sender: PeerId, most: int) -> None:
        """Restore the limits, by dropping the oldest statements of what takes the most room."""
        kinds = self.ranked[sender].values()
        if sum(map(len, kinds)) > most:
            self._drop_oldest(max(kinds, key=len))
        while sum(map(self._count_bytes, kinds)) > MAX_BYTES_PER_SENDER:
            self._drop_oldest(max(kinds, key=self._count_bytes))
        if len(self.held) > _MAX_IDS:  # many flooders must not shut out the other senders
            everyone = (ranked for each in self.ranked.values() for ranked in each.values())
            self._drop_oldest(max(everyone, key=len))

    def _drop_oldest(self, ranked: _Ranked) -> None:
        _, oldest = ranked.pop(0)
        del self.held[oldest]

    def _count_bytes(self, ranked: _Ranked) -> int:
        return sum(len(self.held[id_].raw) for _, id_ in ranked)


class StatementPool:
    """The received statements that are still relevant."""

    def __init__(
        self,
        run_id: RunId,
        is_member: Callable[[PeerId], bool],
        frontier: Frontier,
        on_new: Callable[[Envelope], None],
    ) -> None:
        self._run_id = run_id
        self._is_member = is_member
        self._frontier = frontier
        self._on_new = on_new
        self._sets: dict[SetKey, _Set] = {key: _Set() for key in frontier.open_sets()}
        self._period = 0
        self._replacements: Counter[PeerId] = Counter()
        """How much of `MAX_REPLACEMENTS` each sender has used in this period."""

    @property
    def frontier(self) -> Frontier:
        return self._frontier

    def move_to(self, frontier: Frontier) -> None:
        """Advance the frontier, dropping closed sets and opening new ones."""
        known = {index for _, index in self._frontier.rounds}
        gained = frontier.assigned - self._frontier.assigned
        has_late_slot = any(index in known for index, _, _ in gained)
        self._frontier = frontier
        self._sets = {key: self._sets.get(key, _Set()) for key in frontier.open_sets()}
        # A block can seat a witness, convict a trainer or add a slot. A member may have refused a
        # statement before it had that block, and no peer will send the statement again.
        refusable = (Attestation, Commitment, Receipt) if has_late_slot else (Attestation,)
        for key in sorted(self._sets):
            for opened in self._sets[key].held.values():
                if isinstance(opened.message, refusable):
                    self._on_new(opened)

    def begin_period(self) -> None:
        """Begin a period of anti-entropy, in which each sender may replace statements again."""
        self._period += 1
        self._replacements.clear()

    def accept(self, envelope: bytes) -> bool:
        """Verify and add a pulled or pushed statement; return whether it was new and is kept.

        Any peer may relay a statement: only its signer matters. Raises WireError if it is invalid.
        """
        if self._is_held(hash_bytes(envelope)):
            return False  # duplicates are the common case: skip the signature check
        opened = self.verify(envelope)
        key = self._find_set(opened)
        if key is None:
            return False
        if self._sets[key].has_room(opened, _MAX_PER_SENDER[key.topic]):
            return self._hold(key, opened)
        # A statement that is too old to stay costs nothing, since any peer can replay those.
        may_replace = self._replacements[opened.sender] < MAX_REPLACEMENTS
        if not may_replace or not self._hold(key, opened):
            return False
        self._replacements[opened.sender] += 1
        return True

    def verify(self, envelope: bytes) -> Envelope:
        """Open an envelope of this run. The simulator, whose signatures are fake, overrides it."""
        return open_envelope(envelope, self._run_id)

    def add(self, opened: Envelope) -> bool:
        """Add an already verified statement: our own, or one from gossip."""
        key = self._find_set(opened)
        return key is not None and opened.id not in self._sets[key].held and self._hold(key, opened)

    def digest(self) -> AntiEntropyDigest:
        """Return the digest that other peers compare with theirs."""
        frontier = self._frontier
        rounds = tuple(
            RoundDigest(
                epoch,
                index,
                *(self._digest(SetKey(topic, epoch, index)) for topic in _ROUND_TOPICS),
            )
            for epoch, index in sorted(frontier.rounds)
        )
        votes = self._digest(_votes_for(frontier.height + 1))
        return AntiEntropyDigest(
            frontier.height,
            frontier.block_hash,
            frontier.view,
            votes,
            rounds,
            frontier.is_recovering,
        )

    def differing(self, theirs: AntiEntropyDigest) -> PullRequest:
        """Build a pull request for the sets whose digests differ from the remote ones."""
        ours = self.digest()
        different = []
        if theirs.height == ours.height and theirs.votes != ours.votes:
            different.append(_votes_for(ours.height + 1))
        our_rounds = {(digest.epoch, digest.round): digest for digest in ours.rounds}
        for their in theirs.rounds:
            our = our_rounds.get((their.epoch, their.round))
            if our is not None:
                different += _differing_keys(our, their)
        return PullRequest(tuple(self._ids(key) for key in self._fit_request(different)))

    def lacking(self, theirs: PullRequest) -> list[bytes]:
        """Return the local envelopes that are missing from the remote sets."""
        envelopes: list[bytes] = []
        for remote, held in self._shared(theirs):
            known = set(remote.ids)
            envelopes += [opened.raw for id_, opened in held.items() if id_ not in known]
        return envelopes

    def wanted(self, theirs: PullRequest) -> PullRequest:
        """Return the ids in the remote sets that are missing locally."""
        sets = []
        for remote, held in self._shared(theirs):
            missing = tuple(id_ for id_ in remote.ids if id_ not in held)
            if missing:
                sets.append(replace(remote, ids=missing))
        return PullRequest(tuple(sets))

    def named(self, wanted: PullRequest) -> list[bytes]:
        """Return the envelopes that a peer requested by id."""
        return [
            held[known].raw
            for remote, held in self._shared(wanted)
            for known in remote.ids
            if known in held
        ]

    def _shared(
        self, request: PullRequest
    ) -> Iterator[tuple[StatementSet, dict[BlobHash, Envelope]]]:
        """Pair each requested set that is open locally with its local statements.

        Sets are deduplicated, so that naming one twice does not double the response.
        """
        by_key = {
            SetKey(remote.topic, remote.epoch, remote.index): remote for remote in request.sets
        }
        return (
            (remote, self._sets[key].held) for key, remote in by_key.items() if key in self._sets
        )

    def _is_held(self, statement_id: bytes) -> bool:
        return any(statement_id in bucket.held for bucket in self._sets.values())

    def _find_set(self, opened: Envelope) -> SetKey | None:
        """Return the open set to which a member's statement belongs; None if it is irrelevant."""
        key = _key_of(opened)
        is_open = key in self._sets and opened.genesis == self._frontier.genesis
        return key if is_open and self._is_member(opened.sender) else None

    def _hold(self, key: SetKey, opened: Envelope) -> bool:
        """Store a statement and report it to `on_new`; False if it is too old for the quota."""
        bucket = self._sets[key]
        bucket.insert(opened, self._rank(opened))
        bucket.trim(opened.sender, _MAX_PER_SENDER[key.topic])
        if opened.id not in bucket.held:
            return False
        self._on_new(opened)
        return True

    def _rank(self, opened: Envelope) -> int:
        """Return a number that is higher for a sender's newer statements of one kind.

        It does not depend on the order of arrival, so that all pools keep the same statements.
        """
        match opened.message:
            case Vote(view=view) | Proposal(view=view):
                return view
            case Receipt(time_ms=time_ms) | SumAttestation(time_ms=time_ms):
                return time_ms
            case Attestation(blobs=blobs, is_deserted=is_deserted):
                return 2 * len(blobs) + is_deserted
            case Commitment(round=index, batch=batch):
                # A trainer must not displace a commitment that some witnesses have attested.
                return int((index, batch, opened.sender) in self._frontier.assigned)
            case _:
                return 0

    def _digest(self, key: SetKey) -> BlobHash:
        bucket = self._sets[key]
        if bucket.digest is None:
            bucket.digest = BlobHash(hash_parts("statements", *sorted(bucket.held)))
        return bucket.digest

    def _fit_request(self, keys: list[SetKey]) -> Iterator[SetKey]:
        """Yield the leading sets whose ids fit in one request; the rest wait for a later one.

        The sets lead in turn, so that one which a flood keeps full does not starve the others.
        """
        first = self._period % len(keys) if keys else 0
        total = 0
        for key in keys[first:] + keys[:first]:
            total += len(self._sets[key].held)
            if total <= _MAX_IDS:
                yield key

    def _ids(self, key: SetKey) -> StatementSet:
        return StatementSet(key.topic, key.epoch, key.index, tuple(sorted(self._sets[key].held)))


def _votes_for(height: int) -> SetKey:
    """Return the key of a height's votes. Heights run on across epochs, so its epoch is 0."""
    return SetKey(Topic.VOTES, EpochIndex(0), height)


def _key_of(opened: Envelope) -> SetKey | None:
    match opened.message:
        case Commitment(epoch=epoch, round=index):
            return SetKey(Topic.COMMITMENTS, epoch, index)
        case Attestation() | Receipt() | Reduction() | Dispute() | SumAttestation() as said:
            return SetKey(Topic.ATTESTATIONS, said.epoch, said.round)
        case Vote(height=height) | Proposal(height=height):
            return _votes_for(height)
        case _:
            return None


def _differing_keys(our: RoundDigest, their: RoundDigest) -> list[SetKey]:
    pairs = (
        (Topic.COMMITMENTS, our.commitments, their.commitments),
        (Topic.ATTESTATIONS, our.attestations, their.attestations),
    )
    return [
        SetKey(topic, our.epoch, our.round) for topic, digest, other in pairs if digest != other
    ]
