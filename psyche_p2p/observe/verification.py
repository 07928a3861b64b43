"""Count what a run and one of its peers have verified, from that peer's events (pure).

The run's counts come from the replicated state, so they are also complete on a peer that joined
late, was restarted or has pruned its block log. The exception is the number of accepted updates,
which the state does not hold, and which therefore comes with the number of rounds that it covers.
"""

from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass
from typing import get_args

from psyche_p2p.common import events
from psyche_p2p.common.ids import PeerId, RoundIndex
from psyche_p2p.coordinator.state.roots import find_unconfirmed
from psyche_p2p.wire.records import UnconfirmedRoot

_REPEATED_ROUNDS = 16
"""The number of recent rounds in which a repeated event is recognized; more than can be open."""


@dataclass(frozen=True, slots=True)
class Rollback:
    """A return of the run from the weights after `round` rounds to those after `to_round`."""

    round: int
    to_round: int

    def undoes(self, index: int) -> bool:
        """Return True if this rollback discarded the updates of round `index`."""
        return self.to_round <= index < self.round

    def describe(self) -> str:
        return f"from round {self.round:,} to round {self.to_round:,}"


@dataclass(frozen=True, slots=True)
class RunCounts:
    """What the whole run has verified, according to its block log."""

    schema_hash: str
    param_root: str | None
    """The newest agreed root of the largest model that a member holds, if any does."""
    param_tier: int
    """That model's tier: 0, unless the run has lost the full model."""
    param_round: int
    since_round: int
    """The first round that `rounds_attested` and `rollbacks` cover; 0 in most runs."""
    rounds_attested: int
    """The rounds that closed on attestations, including undone rounds and each rollback's own."""
    rounds_observed: int
    """The number of rounds that this peer saw close."""
    updates_accepted: int
    """The updates accepted in the observed rounds, including undone updates."""
    trainers_passed: int
    trainers_convicted: int
    trainers_unaudited: int
    ejected: tuple[PeerId, ...]
    rollbacks: tuple[Rollback, ...]
    kept_work: dict[PeerId, int]
    """The convicts with suspect updates in the weights, and the round from which those begin."""
    unconfirmed: UnconfirmedRoot | None
    """The root from which the full model is unconfirmed; None if all tiers are confirmed."""


@dataclass(frozen=True, slots=True)
class PeerCounts:
    """What one peer has verified itself, according to its event log. No rollback lowers these."""

    since_round: int | None
    """The first round with a check. Earlier events may have been rotated out of the event log."""
    updates_validated: int
    """The number of other trainers' updates that this peer downloaded and found valid."""
    updates_rejected: int
    rounds_attested: int
    audits: dict[events.AuditOutcome, int]


class _DistinctCount:
    """A count of distinct pairs of a round and a peer, in bounded memory.

    A witness attests a round again when another update arrives, and a restarted peer checks the
    updates of the open rounds again.
    """

    def __init__(self) -> None:
        self.total = 0
        self.first_round: int | None = None
        self._recent: dict[int, set[PeerId | None]] = {}

    def add(self, index: int, peer: PeerId | None = None) -> None:
        if self.first_round is None or index < self.first_round:
            self.first_round = index
        counted = self._recent.setdefault(index, set())
        if peer not in counted:
            counted.add(peer)
            self.total += 1
        if len(self._recent) > _REPEATED_ROUNDS:
            del self._recent[min(self._recent)]


class Verification:
    """The verification counts of one run, folded from one peer's events."""

    def __init__(self) -> None:
        self._log: events.LogSummarized | None = None
        self._agreed = events.RootAgreed(0, ())
        self._rounds_closed = 0
        self._rounds_observed = 0
        self._updates_accepted = 0
        self._validated = _DistinctCount()
        self._rejected = _DistinctCount()
        self._attested = _DistinctCount()
        self._audits: Counter[events.AuditOutcome] = Counter()

    def on_event(self, event: events.Event) -> None:
        """Add the peer's next event."""
        match event:
            case events.LogSummarized():
                self._log = event
                # Each rotated event log begins with a copy of the last summary, which may be old.
                if event.param_round >= self._agreed.param_round:
                    self._agreed = events.RootAgreed(event.param_round, event.roots)
                self._rounds_closed = max(self._rounds_closed, event.rounds)
            case events.RootAgreed():
                self._agreed = event
            # A peer that has lost the end of its block log sees those rounds close twice.
            case events.RoundClosed() if event.round >= self._rounds_closed:
                self._rounds_closed = event.round + 1
                self._rounds_observed += 1
                self._updates_accepted += event.accepted
            case events.Rewound() if event.round >= self._rounds_closed:
                self._rounds_closed = event.round + 1
                self._rounds_observed += 1
            case events.Received():
                self._validated.add(event.round, event.peer)
            case events.PeerFaulted(rejected_round=int(index)):
                self._rejected.add(index, event.peer)
            case events.Attested() if event.held:  # an empty one is only a sign of life
                self._attested.add(event.round)
            case events.Audited():
                self._audits[event.verdict] += 1

    def count_run(self) -> RunCounts | None:
        """Return the run's counts; None until the peer has synced the block log."""
        if (log := self._log) is None:
            return None
        tier, root = _find_largest_held(self._agreed.roots)
        return RunCounts(
            schema_hash=log.schema_hash,
            param_root=root,
            param_tier=tier,
            param_round=self._agreed.param_round,
            since_round=log.since_round,
            rounds_attested=self._rounds_closed - log.since_round,
            rounds_observed=self._rounds_observed,
            updates_accepted=self._updates_accepted,
            trainers_passed=log.passed,
            trainers_convicted=len(log.convicted),
            trainers_unaudited=log.unaudited,
            ejected=log.ejected,
            rollbacks=list_rollbacks(log),
            kept_work=dict(zip(log.kept_peers, log.kept_rounds, strict=False)),
            unconfirmed=self.find_unconfirmed(tier=0),
        )

    def find_unconfirmed(self, tier: int, param_round: int | None = None) -> UnconfirmedRoot | None:
        """Return the root from which a tier's weights are unconfirmed, now or after some rounds."""
        if (log := self._log) is None:
            return None
        rounds = map(RoundIndex, log.unconfirmed_rounds)
        roots = map(
            UnconfirmedRoot, log.unconfirmed_places, rounds, log.unconfirmed_signers, strict=False
        )
        return find_unconfirmed(roots, len(log.roots) - 1 - tier, param_round)

    def count_peer(self) -> PeerCounts:
        """Return the peer's own counts."""
        firsts = (count.first_round for count in (self._validated, self._rejected, self._attested))
        return PeerCounts(
            since_round=min((index for index in firsts if index is not None), default=None),
            updates_validated=self._validated.total,
            updates_rejected=self._rejected.total,
            rounds_attested=self._attested.total,
            audits={outcome: self._audits[outcome] for outcome in get_args(events.AuditOutcome)},
        )


def list_rollbacks(log: events.LogSummarized) -> tuple[Rollback, ...]:
    """Return the run's rollbacks, oldest first."""
    return tuple(map(Rollback, log.rewound_in, log.rewound_to, strict=False))


def show_rounds(total: int, kept: int) -> str:
    """Format a number of rounds, with the number that rollbacks have left in the weights."""
    text = "1 round" if total == 1 else f"{total:,} rounds"
    return text if kept == total else f"{text} ({kept:,} kept after rollbacks)"


def _find_largest_held(roots: Sequence[str]) -> tuple[int, str | None]:
    """Return the lowest tier that has a root, and that root. The root of a lost tier is zeros."""
    held = ((tier, root) for tier, root in enumerate(reversed(roots)) if root.strip("0"))
    return next(held, (0, None))
