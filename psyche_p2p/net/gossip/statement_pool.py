"""The pool of signed statements about open rounds and heights, grouped for anti-entropy (pure).

A statement is a signed envelope. Statements are grouped into *sets*: a round's commitments, a
round's attestations, and a height's votes and proposals. A set is *open* while its round is open or
its height is being decided.

The pool holds only members' statements in open sets. Each sender has a quota, rather than a single
slot, because a second, conflicting statement must be kept as evidence of misconduct.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field, replace

from psyche_p2p.common.ids import (
    BlobHash,
    BlockHash,
    EpochIndex,
    Height,
    PeerId,
    RoundIndex,
    RunId,
    View,
)
from psyche_p2p.crypto.hashing import hash_bytes, hash_parts
from psyche_p2p.wire import (
    AntiEntropyDigest,
    Attestation,
    Commitment,
    Envelope,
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
    Topic.COMMITMENTS: 16,
    Topic.ATTESTATIONS: 64,
    Topic.VOTES: 128,
}
"""The most statements of one sender in one set, by the set's topic."""
MAX_BYTES_PER_SENDER = 256 << 10
"""The most bytes of one sender's statements in one set.

That is room for four statements of the largest size. Honest members send far less.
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

    def open_sets(self) -> set[SetKey]:
        """Return the keys of the sets that accept statements."""
        rounds = {
            SetKey(topic, epoch, index) for epoch, index in self.rounds for topic in _ROUND_TOPICS
        }
        return {_votes_for(self.height + 1), *rounds}


@dataclass(slots=True)
class _Set:
    """The statements of one `SetKey`, and what each sender has used of its quota."""

    held: dict[BlobHash, bytes] = field(default_factory=dict)
    per_sender: Counter[PeerId] = field(default_factory=Counter)
    bytes_per_sender: Counter[PeerId] = field(default_factory=Counter)
    digest: BlobHash | None = None
    """The cached hash of `held`; None after a change."""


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

    @property
    def frontier(self) -> Frontier:
        return self._frontier

    def move_to(self, frontier: Frontier) -> None:
        """Advance the frontier, dropping closed sets and opening new ones."""
        self._frontier = frontier
        self._sets = {key: self._sets.get(key, _Set()) for key in frontier.open_sets()}

    def accept(self, envelope: bytes) -> bool:
        """Verify and add a statement; return whether it was new and relevant.

        Any peer may relay a statement: only its signer matters. Raises WireError if it is invalid.
        """
        if self._is_held(hash_bytes(envelope)):
            return False  # duplicates are the common case: skip the signature check
        return self._hold(open_envelope(envelope, self._run_id))

    def add(self, opened: Envelope) -> bool:
        """Add an already verified statement: our own, or one from gossip."""
        return not self._is_held(opened.id) and self._hold(opened)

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
            envelopes += [raw for id_, raw in held.items() if id_ not in known]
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
            held[known]
            for remote, held in self._shared(wanted)
            for known in remote.ids
            if known in held
        ]

    def _shared(self, request: PullRequest) -> Iterator[tuple[StatementSet, dict[BlobHash, bytes]]]:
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

    def _hold(self, opened: Envelope) -> bool:
        """Store a statement and report it to `on_new`; False if it is irrelevant or over quota."""
        key = _key_of(opened)
        if opened.genesis != self._frontier.genesis or key is None or key not in self._sets:
            return False
        if not self._is_member(opened.sender):
            return False
        bucket = self._sets[key]
        sender = opened.sender
        size_bytes = bucket.bytes_per_sender[sender] + len(opened.raw)
        is_full = bucket.per_sender[sender] >= _MAX_PER_SENDER[key.topic]
        if is_full or size_bytes > MAX_BYTES_PER_SENDER or len(bucket.held) >= _MAX_IDS:
            return False
        bucket.held[BlobHash(opened.id)] = opened.raw
        bucket.per_sender[sender] += 1
        bucket.bytes_per_sender[sender] = size_bytes
        bucket.digest = None
        self._on_new(opened)
        return True

    def _digest(self, key: SetKey) -> BlobHash:
        bucket = self._sets[key]
        if bucket.digest is None:
            bucket.digest = BlobHash(hash_parts("statements", *sorted(bucket.held)))
        return bucket.digest

    def _fit_request(self, keys: list[SetKey]) -> Iterator[SetKey]:
        """Yield the leading sets whose ids fit in one request; the rest wait for the next."""
        total = 0
        for key in keys:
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
