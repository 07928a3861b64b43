"""Assign the shares of a benchmark to peers, and derive its score from their reports (pure).

A checkpoint's seed ranks the peers of its tier anew for each share of 32 documents. The first two
score it, and one more whenever no two agree (docs/reference/protocol.md, "Benchmarks").
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator
from functools import lru_cache
from typing import NamedTuple

from psyche_p2p.config.schema import SHARE_DOCUMENTS, BenchmarksConfig
from psyche_p2p.coordinator import State
from psyche_p2p.events import Benchmarked
from psyche_p2p.hashing import hash_parts
from psyche_p2p.ids import PeerId
from psyche_p2p.wire import Phase, Role
from psyche_p2p.wire.messages import Scores

PATIENCE_S = 300.0
"""After each such time, one more peer takes on every share that is still open."""
_KEPT_DEALS, _KEPT_REPORTS = 512, 3
_DOCUMENTS_PER_FLIP = 16  # rounding on another device may flip a near tie


class Scorer(NamedTuple):
    """A trusted trainer, as of the block that agreed on a checkpoint."""

    is_training: bool
    peer: PeerId
    principal: PeerId
    tier: int


class Assessment(NamedTuple):
    """The state of one task on one checkpoint and tier, as this peer sees it."""

    duties: list[int]
    """The shares that this peer has yet to score, the most urgent first."""
    score: Benchmarked | None
    """None while a share is open."""
    cheaters: set[PeerId]
    """Peers that contradict a result of this peer which another has confirmed."""


class Scoreboard:
    """The members' reports on recent checkpoints."""

    def __init__(self, me: PeerId, config: BenchmarksConfig) -> None:
        self._me = me
        self._config = config
        self._deals: dict[int, tuple[bytes, tuple[Scorer, ...]]] = {}
        self._reports: dict[PeerId, dict[tuple[int, str], Scores]] = {}
        """By active member, then by round and task."""
        self._first_s: dict[int, float] = {}
        self.positions: dict[PeerId, int] = {}
        """For each member, the round before which it scores nothing more."""

    def on_state(self, state: State) -> None:
        """Follow the log. The block that agrees on a round's weights fixes seed and scorers."""
        members = state.active_members
        self._reports = {member.peer: self._reports.get(member.peer, {}) for member in members}
        self.positions = {peer: self.positions.get(peer, 0) for peer in self._reports}
        if state.param_round in self._deals:
            return
        recent = () if state.phase is Phase.FINISHED else state.closed_rounds
        training = {blob.trainer for closed in recent for blob in closed.accepted}
        scorers = tuple(
            Scorer(member.peer in training, member.peer, principal, member.join.tier)
            for member in members
            if Role.TRAINER in member.join.roles
            and state.is_trusted(principal := state.principal_of(member.peer))
        )
        self._deals[state.param_round] = state.seed, scorers
        if len(self._deals) > _KEPT_DEALS:
            del self._deals[oldest := min(self._deals)]
            self._first_s.pop(oldest, None)

    def on_scores(self, sender: PeerId, scores: Scores) -> None:
        """Take a member's message, unless it is malformed or older than the one that is held."""
        if (reports := self._reports.get(sender)) is None:
            return
        self.positions[sender] = max(self.positions[sender], scores.param_round)
        is_valid = 0 < scores.documents <= self._config.documents
        is_valid &= scores.task in self._config.tasks and len(scores.shares) == len(scores.marks)
        held = reports.get(key := (scores.param_round, scores.task))
        if is_valid and (held is None or len(held.shares) < len(scores.shares)):
            reports[key] = scores
            if len(reports) > _KEPT_REPORTS * len(self._config.tasks):
                del reports[min(reports)]

    def list_scorers(self, param_round: int) -> list[Scorer]:
        """List the scorers of a checkpoint that are still members."""
        _, scorers = self._deals.get(param_round, (b"", ()))
        return [scorer for scorer in scorers if scorer.peer in self._reports]

    def list_subjects(self) -> list[tuple[int, int, str]]:
        """List the round, tier and task of everything that a scorer has reported on."""
        keys = {key for reports in self._reports.values() for key in reports}
        return sorted({
            (param_round, scorer.tier, task)
            for param_round, task in keys
            for scorer in self.list_scorers(param_round)
            if (param_round, task) in self._reports[scorer.peer]
        })  # fmt: skip

    def assess(self, param_round: int, tier: int, task: str, now_s: float) -> Assessment:
        """Evaluate the reports. Only those about the same documents are compared."""
        key, scorers = (param_round, task), self.list_scorers(param_round)
        held = {s.peer: self._reports[s.peer].get(key) for s in scorers if s.tier == tier}
        sets = {peer: (sent.digest, sent.documents) for peer, sent in held.items() if sent}
        if not sets:
            return Assessment([], None, set())
        chosen = sets.get(self._me) or Counter(sets.values()).most_common(1)[0][0]
        marks = {
            peer: dict(zip(sent.shares, sent.marks, strict=True)) if sent else {}
            for peer, sent in held.items()
            if sets.get(peer, chosen) == chosen
        }
        spares = int((now_s - self._first_s.setdefault(param_round, now_s)) / PATIENCE_S)
        documents, duties, cheaters = chosen[1], {}, set[PeerId]()
        right, checked, is_complete = 0, 0, True
        for share, start in enumerate(range(0, documents, SHARE_DOCUMENTS)):
            size = min(SHARE_DOCUMENTS, documents - start)
            given = {peer: own[share] % (1 << size) for peer, own in marks.items() if share in own}
            able = {peer for peer in marks if peer in given or self.positions[peer] <= param_round}
            ranking = _rank(*self._deals[param_round], task, share)
            pair, awaited = _find_pair(_one_per_principal(ranking, able), given, size, spares)
            if pair is not None:
                right += (given[pair[0]] & given[pair[1]]).bit_count()
                checked += size
                if self._me in pair:
                    cheaters |= {p for p in given if not _agree(given[p], given[self._me], size)}
            elif self._me in given and not awaited:  # no peer is left to confirm it
                right += given[self._me].bit_count()
            else:
                is_complete = False
                if self._me in awaited:
                    duties[share] = awaited.index(self._me)
        score = Benchmarked(param_round, tier, task, right, documents, checked)
        by_urgency = sorted(duties, key=duties.__getitem__)
        return Assessment(by_urgency, score if is_complete else None, cheaters)


@lru_cache(maxsize=4096)
def _rank(seed: bytes, scorers: tuple[Scorer, ...], task: str, share: int) -> list[Scorer]:
    def place(scorer: Scorer) -> tuple[bool, bytes]:
        parts = (task.encode(), share.to_bytes(4, "little"), scorer.peer.encode())
        return scorer.is_training, hash_parts("benchmark", seed, *parts)

    return sorted(scorers, key=place)


def _one_per_principal(ranking: list[Scorer], able: set[PeerId]) -> Iterator[PeerId]:
    """Yield the able peers in order; a member's machines cannot confirm each other."""
    seen = set()
    for scorer in ranking:
        if scorer.peer in able and scorer.principal not in seen:
            seen.add(scorer.principal)
            yield scorer.peer


def _find_pair(
    ranking: Iterator[PeerId], given: dict[PeerId, int], size: int, spares: int
) -> tuple[tuple[PeerId, PeerId] | None, list[PeerId]]:
    """Return the first two peers that agree, or else the peers whose results are awaited."""
    reported, awaited = list[PeerId](), list[PeerId]()
    for peer in ranking:
        if peer in given:
            for earlier in reported:
                if _agree(given[earlier], given[peer], size):
                    return (earlier, peer), []
        (reported if peer in given else awaited).append(peer)
        if len(awaited) >= spares + (1 if reported else 2):
            break
    return None, awaited


def _agree(first: int, second: int, size: int) -> bool:
    return (first ^ second).bit_count() <= max(1, size // _DOCUMENTS_PER_FLIP)
