"""The signed statements a peer holds about what is still open, in sets that can be compared.

Pure. A statement is an envelope; its set is the round, or (votes and proposals) the height it is
about. Only what is open is held, only from members, and only so much of each: a second, different
statement must be kept, because it is evidence, but not a thousandth.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field, replace

from psyche_p2p.hashing import hash_bytes, hash_parts
from psyche_p2p.ids import BlobHash, BlockHash, EpochIndex, Height, PeerId, RoundIndex, RunId, View
from psyche_p2p.wire import (
    AntiEntropyDigest,
    Attestation,
    Commitment,
    Envelope,
    Proposal,
    Refusal,
    RoundDigest,
    Vote,
    open_envelope,
)
from psyche_p2p.wire.requests import PullRequest, StatementSet, Topic

_MAX_IDS = 7000  # what a PullRequest holds
_MAX_PER_SENDER = {
    Topic.COMMITMENTS: 16,
    Topic.ATTESTATIONS: 32,
    Topic.REFUSALS: 64,
    Topic.VOTES: 128,
}
MAX_BYTES_PER_SENDER = 256 << 10
"""In one set: four of the largest statements. What honest members say is far smaller."""
_ROUND_TOPICS = (Topic.COMMITMENTS, Topic.ATTESTATIONS, Topic.REFUSALS)


@dataclass(frozen=True, slots=True, order=True)
class SetKey:
    """What a set of statements is about."""

    topic: Topic
    epoch: EpochIndex
    index: int


@dataclass(frozen=True, slots=True)
class Frontier:
    """What is open: the log's end, and the rounds that are not closed."""

    height: Height
    block_hash: BlockHash
    view: View
    rounds: tuple[tuple[EpochIndex, RoundIndex], ...]
    genesis: BlockHash | None = None
    """What was said in another founding is of no use."""

    def open_sets(self) -> set[SetKey]:
        """The sets that may be filled."""
        rounds = {
            SetKey(topic, epoch, index) for epoch, index in self.rounds for topic in _ROUND_TOPICS
        }
        return {_votes_for(self.height + 1), *rounds}


@dataclass(slots=True)
class _Set:
    held: dict[BlobHash, bytes] = field(default_factory=dict)
    per_sender: Counter[PeerId] = field(default_factory=Counter)
    bytes_per_sender: Counter[PeerId] = field(default_factory=Counter)
    digest: BlobHash | None = None


class StatementPool:
    """Everything that was heard and is still of use."""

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
        """Forget what was closed and open what is new."""
        self._frontier = frontier
        self._sets = {key: self._sets.get(key, _Set()) for key in frontier.open_sets()}

    def accept(self, envelope: bytes) -> bool:
        """Hold a statement that is new and of use; a WireError if it is not one at all.

        Whoever handed it over need not have said it: what counts is who signed.
        """
        if self._is_held(hash_bytes(envelope)):
            return False  # most of what gossip and others bring: not worth a signature check
        return self._hold(open_envelope(envelope, self._run_id))

    def add(self, opened: Envelope) -> bool:
        """Hold a statement that was checked elsewhere: our own, or one from gossip."""
        return not self._is_held(opened.id) and self._hold(opened)

    def digest(self) -> AntiEntropyDigest:
        """What others compare with theirs."""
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
        return AntiEntropyDigest(frontier.height, frontier.block_hash, frontier.view, votes, rounds)

    def differing(self, theirs: AntiEntropyDigest) -> PullRequest:
        """Our sets where theirs are not the same."""
        ours, different = self.digest(), []
        if theirs.height == ours.height and theirs.votes != ours.votes:
            different.append(_votes_for(ours.height + 1))
        our_rounds = {(one.epoch, one.round): one for one in ours.rounds}
        for their in theirs.rounds:
            our = our_rounds.get((their.epoch, their.round))
            if our is not None:
                different += _differing_keys(our, their)
        return PullRequest(tuple(self._ids(key) for key in self._as_fit(different)))

    def lacking(self, theirs: PullRequest) -> list[bytes]:
        """What we hold of these sets and they do not."""
        envelopes: list[bytes] = []
        for one, held in self._shared(theirs):
            known = set(one.ids)
            envelopes += [raw for id_, raw in held.items() if id_ not in known]
        return envelopes

    def wanted(self, theirs: PullRequest) -> PullRequest:
        """What they hold of these sets and we do not."""
        sets = [
            replace(one, ids=tuple(known for known in one.ids if known not in held))
            for one, held in self._shared(theirs)
        ]
        return PullRequest(tuple(one for one in sets if one.ids))

    def named(self, wanted: PullRequest) -> list[bytes]:
        """The statements that another asked for by their ids."""
        return [
            held[known] for one, held in self._shared(wanted) for known in one.ids if known in held
        ]

    def _shared(self, request: PullRequest) -> Iterator[tuple[StatementSet, dict[BlobHash, bytes]]]:
        """A request's sets that are open here too, with what is held of each.

        Each once: naming one twice must not double the answer.
        """
        by_key = {SetKey(one.topic, one.epoch, one.index): one for one in request.sets}
        return ((one, self._sets[key].held) for key, one in by_key.items() if key in self._sets)

    def _is_held(self, statement_id: bytes) -> bool:
        return any(statement_id in one.held for one in self._sets.values())

    def _hold(self, opened: Envelope) -> bool:
        key = _key_of(opened)
        if opened.genesis != self._frontier.genesis or key is None or key not in self._sets:
            return False
        if not self._is_member(opened.sender):
            return False
        found, sender = self._sets[key], opened.sender
        size_bytes = found.bytes_per_sender[sender] + len(opened.raw)
        is_full = found.per_sender[sender] >= _MAX_PER_SENDER[key.topic]
        if is_full or size_bytes > MAX_BYTES_PER_SENDER or len(found.held) >= _MAX_IDS:
            return False
        found.held[BlobHash(opened.id)] = opened.raw
        found.per_sender[sender] += 1
        found.bytes_per_sender[sender] = size_bytes
        found.digest = None
        self._on_new(opened)
        return True

    def _digest(self, key: SetKey) -> BlobHash:
        found = self._sets[key]
        if found.digest is None:
            found.digest = BlobHash(hash_parts("statements", *sorted(found.held)))
        return found.digest

    def _as_fit(self, keys: list[SetKey]) -> Iterator[SetKey]:
        """The first of these sets whose ids fit a request; the others' turn comes with the next."""
        total = 0
        for key in keys:
            total += len(self._sets[key].held)
            if total <= _MAX_IDS:
                yield key

    def _ids(self, key: SetKey) -> StatementSet:
        return StatementSet(key.topic, key.epoch, key.index, tuple(sorted(self._sets[key].held)))


def _votes_for(height: int) -> SetKey:
    return SetKey(Topic.VOTES, EpochIndex(0), height)


def _key_of(opened: Envelope) -> SetKey | None:
    match opened.message:
        case Commitment(epoch=epoch, round=index):
            return SetKey(Topic.COMMITMENTS, epoch, index)
        case Attestation(epoch=epoch, round=index):
            return SetKey(Topic.ATTESTATIONS, epoch, index)
        case Refusal(epoch=epoch, round=index):
            return SetKey(Topic.REFUSALS, epoch, index)
        case Vote(height=height) | Proposal(height=height):
            return _votes_for(height)
        case _:
            return None


def _differing_keys(our: RoundDigest, their: RoundDigest) -> list[SetKey]:
    pairs = (
        (Topic.COMMITMENTS, our.commitments, their.commitments),
        (Topic.ATTESTATIONS, our.attestations, their.attestations),
        (Topic.REFUSALS, our.refusals, their.refusals),
    )
    return [SetKey(topic, our.epoch, our.round) for topic, one, other in pairs if one != other]
