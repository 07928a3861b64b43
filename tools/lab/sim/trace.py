"""The event trace of a simulated run, from which the timeline is drawn."""

from dataclasses import dataclass, field
from enum import Enum


class Mark(Enum):
    """A kind of event on the timeline."""

    PROPOSAL = "proposal"
    PREVOTE = "prevote"
    PRECOMMIT = "precommit"
    NIL_VOTE = "nil vote"
    DECISION = "block decided"
    ROUND_CLOSED = "round closed"
    COMMITMENT = "commitment"
    ATTESTATION = "attestation"
    STATEMENT = "other statement"
    EVIDENCE = "evidence"
    VIOLATION = "violation"


@dataclass(frozen=True, slots=True)
class Moment:
    """One mark in one peer's lane."""

    time_ms: int
    peer: int
    mark: Mark
    text: str


@dataclass(frozen=True, slots=True)
class Span:
    """A time interval in some peers' lanes."""

    start_ms: int
    end_ms: int
    peers: tuple[int, ...]
    text: str


@dataclass(slots=True)
class Trace:
    """An event collector; disabled by default, so that large runs stay cheap."""

    is_enabled: bool = False
    moments: list[Moment] = field(default_factory=list)
    spans: list[Span] = field(default_factory=list)

    def add(self, time_ms: int, peer: int, mark: Mark, text: str = "") -> None:
        if self.is_enabled:
            self.moments.append(Moment(time_ms, peer, mark, text))

    def add_span(self, start_ms: int, end_ms: int, peers: tuple[int, ...], text: str) -> None:
        if self.is_enabled:
            self.spans.append(Span(start_ms, end_ms, peers, text))
