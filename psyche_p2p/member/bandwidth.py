"""A witness whose connection is too slow: it says what it needs, and skips futile downloads.

Once a quorum has attested a round, the other witnesses get a quarter of a round's time. A witness
that needs longer attests nothing, and its unfinished downloads pile up until they fill its
connection. So it downloads only when a round needs it, and now and then to measure again.
"""

from collections import defaultdict
from dataclasses import dataclass, field

from psyche_p2p.common import events
from psyche_p2p.common.ids import BlobHash, PeerId, RoundIndex
from psyche_p2p.coordinator import State, compute_quorum
from psyche_p2p.coordinator.rounds import compute_slack_ms
from psyche_p2p.coordinator.state.committee import find_decider, get_present
from psyche_p2p.member.actions import Actions
from psyche_p2p.member.effects import Report
from psyche_p2p.wire import Commitment
from psyche_p2p.wire.records import ClosedRound, OpenRound

_LATE_ROUNDS = 3
"""The number of consecutive rounds with late downloads after which a connection counts as slow."""
_MIN_DOWNLOAD_MS = 500
"""A shorter download is never late: latency or a busy CPU explain that as well as bandwidth."""
_HEADROOM = 1.5
"""The advised bandwidth leaves a third of the time for latency, validation and attesting."""
PROBE_ROUNDS = 16
"""A slow witness downloads one in so many rounds, to learn whether it can keep up again."""


@dataclass(slots=True)
class _Downloads:
    """The updates of one round that this witness has requested."""

    sizes_bytes: dict[BlobHash, int] = field(default_factory=dict)
    pending_since_ms: dict[BlobHash, int] = field(default_factory=dict)


class BandwidthWatch:
    """Times a witness's downloads against the rounds. A trainer needs even late updates."""

    def __init__(self, me: PeerId, actions: Actions, *, is_trainer: bool) -> None:
        self._me = me
        self._actions = actions
        self._is_trainer = is_trainer
        self._rounds = defaultdict[RoundIndex, _Downloads](_Downloads)
        self._heard_ms = 0
        """The time at which this witness learned that the last round had closed."""
        self._late_rounds = 0
        self._told_mbit: float | None = None

    @property
    def is_slow(self) -> bool:
        return self._late_rounds >= _LATE_ROUNDS

    def should_skip(self, state: State, opened: OpenRound) -> bool:
        """Return True while this slow witness can expect a round to close without it."""
        if not self.is_slow or opened.groups or opened.round % PROBE_ROUNDS == 0:
            return False
        present = get_present(state, opened.committee)
        if self._me not in present:
            return True
        # Downloads delay the log too. By its time, each would make the next round seem overdue.
        age_ms = min(
            self._actions.wall_ms - state.head_since_ms, self._actions.now_ms - self._heard_ms
        )
        usual_ms = max(state.usual_round_ms, opened.planned_ms)
        if opened.round == state.closed_count and 2 * age_ms > 3 * usual_ms:
            return False  # another witness may have gone offline, before the log can show it
        responsive = present.difference(voter.peer for voter in state.voters if voter.silent_rounds)
        if (decider := find_decider(state)) is not None:  # which waits for its responsive partners
            return self._me != decider and self._me not in responsive
        return len(responsive - {self._me}) >= compute_quorum(len(present))

    def on_requested(self, commitment: Commitment) -> None:
        if not self._is_trainer:
            downloads = self._rounds[commitment.round]
            downloads.sizes_bytes[commitment.blob_hash] = commitment.size_bytes
            downloads.pending_since_ms.setdefault(commitment.blob_hash, self._actions.now_ms)

    def on_held(self, commitment: Commitment) -> None:
        if (downloads := self._rounds.get(commitment.round)) is not None:
            downloads.pending_since_ms.pop(commitment.blob_hash, None)

    def on_closed(self, state: State) -> None:
        """Judge the newest closed round, once its downloads have had the time that rounds allow."""
        if not state.closed_rounds:
            return
        closed = state.closed_rounds[-1]
        self._heard_ms = self._actions.now_ms
        for index in [index for index in self._rounds if index < state.closed_rounds[0].round]:
            del self._rounds[index]
        if (downloads := self._rounds.get(closed.round)) is not None:
            slack_ms = max(1, compute_slack_ms(state.usual_round_ms))
            last_ms = max(downloads.pending_since_ms.values(), default=0)
            due_ms = max(self._actions.now_ms, last_ms + max(slack_ms, _MIN_DOWNLOAD_MS))
            self._actions.at(due_ms, self._judge, closed, downloads, slack_ms)

    def _judge(self, closed: ClosedRound, downloads: _Downloads, slack_ms: int) -> None:
        # Only updates that a quorum holds count, or a trainer could mute this witness by
        # withholding its own.
        accepted = downloads.sizes_bytes.keys() & {blob.blob_hash for blob in closed.accepted}
        if accepted.isdisjoint(downloads.pending_since_ms):
            self._late_rounds = 0
            return
        self._late_rounds += 1
        round_bytes = sum(downloads.sizes_bytes[blob] for blob in accepted)
        needed_mbit = _HEADROOM * 8 * round_bytes / (1000 * slack_ms)
        # The advice is repeated only if rounds have changed by more than its headroom.
        if self.is_slow and (self._told_mbit is None or needed_mbit > _HEADROOM * self._told_mbit):
            self._told_mbit = needed_mbit
            self._actions.do(Report(events.BandwidthNeeded(round_bytes, round(needed_mbit, 3))))
