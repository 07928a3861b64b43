"""The write-ahead log (WAL), which keeps a restarted peer from equivocating.

A record is persisted before its statement is sent. Storage is up to the driver (a file in the node,
a list in the simulator); the core emits the records and replays them after a restart. A decided
block makes the records of its height obsolete.

A peer that lost its WAL must not vote yet: it may have voted at the height being decided when it
stopped. It asks the committee members for their heights, each over an authenticated channel to rule
out replays. Any `recovery_quorum` of responses includes an honest voter of the last block that this
peer can have seen decided. So this peer voted at most one height above the highest of them, and
resumes two above. Of more responses the lowest are used: the highest may be false, and never be
reached.
"""

from __future__ import annotations

from psyche_p2p.consensus.application import Committee
from psyche_p2p.consensus.effects import WalRecord
from psyche_p2p.errors import StorageError, WireError
from psyche_p2p.ids import Height, PeerId, RunId
from psyche_p2p.wire import StoredStatement, decode, encode, open_envelope


def encode_record(record: WalRecord) -> bytes:
    """Serialize a WAL record."""
    reasons = tuple(reason.raw for reason in record.reasons)
    return encode(StoredStatement(record.height, record.own.raw, reasons))


def decode_record(data: bytes, run_id: RunId) -> WalRecord:
    """Parse a WAL record. Raises StorageError if it is corrupted or from another run."""
    try:
        stored = decode(StoredStatement, data)
        own = open_envelope(stored.own, run_id)
        reasons = tuple(open_envelope(reason, run_id) for reason in stored.reasons)
    except WireError as error:
        cause = f"a record of the write-ahead log is not one of this run ({error.cause})"
        raise StorageError(
            cause, "move the log away; the peer votes again once it caught up"
        ) from error
    return WalRecord(stored.height, own, reasons)


class WalState:
    """Tracks from which height a peer may vote, given that its WAL is complete or lost."""

    def __init__(self, is_complete: bool) -> None:
        self._votes_from = Height(0) if is_complete else None  # None while unknown
        self._reported: dict[PeerId, Height] = {}

    def may_vote_at(self, height: Height) -> bool:
        """Return True if a vote at this height cannot conflict with a lost one."""
        return self._votes_from is not None and height >= self._votes_from

    def record_height(self, peer: PeerId, height: Height) -> None:
        """Record a peer's reported height; `settle` keeps only those of committee members."""
        if self._votes_from is None:
            self._reported[peer] = max(height, self._reported.get(peer, Height(0)))

    def settle(self, height: Height, committee: Committee) -> None:
        """Fix the first voting height once enough members have reported and we have caught up."""
        if self._votes_from is not None:
            return
        reported = {peer: h for peer, h in self._reported.items() if peer in committee.voters}
        self._reported = reported
        enough = committee.recovery_quorum
        if len(reported) < enough:
            return
        highest = sorted(reported.values())[enough - 1]
        if height >= highest:
            self._votes_from = Height(highest + 2)
