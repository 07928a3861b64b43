"""The write-ahead log (WAL), which keeps a restarted peer from equivocating.

A record is persisted before its statement is sent. Storage is up to the driver (a file in the node,
a list in the simulator); the core emits the records and replays them after a restart.

The WAL relies on no other file. Pruning removes the oldest heights first and never the newest, so
the WAL has everything that the peer has signed since its first record. A peer whose block log has
lost blocks signs nothing below that record's height, and replays the records of each later height
as it gets there.

A peer that lost its WAL must not vote yet: it may have voted at the height being decided when it
stopped. It asks the committee members for their heights, each over an authenticated channel to rule
out replays. Any `recovery_quorum` of a decided block's committee includes an honest peer that voted
for the block. So if that many respond with a height below a block's, the block was not decided when
this peer stopped. The peer then voted at most at that block's height, and resumes at the next.
Higher responses are not waited for, since they may be false. A member that is itself recovering
does not respond, as it may have voted above the height of its log.
"""

from collections.abc import Collection, Sequence

from psyche_p2p.common.errors import StorageError, WireError
from psyche_p2p.common.ids import Height, PeerId, RunId
from psyche_p2p.consensus.application import Committee
from psyche_p2p.consensus.effects import WalRecord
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


def prune_records(records: Sequence[WalRecord], through: int) -> list[WalRecord]:
    """Drop the records up to a decided height, except the newest height's.

    An empty WAL would say that this peer has never signed anything.
    """
    newest = max((record.height for record in records), default=0)
    return [record for record in records if record.height > through or record.height == newest]


class HeightBound:
    """Learns from the committee an upper bound on the height decided before this peer started."""

    def __init__(self) -> None:
        self.height: Height | None = None
        """None while unknown."""
        self._reported: dict[PeerId, Height] = {}

    def record(self, peer: PeerId, height: Height) -> None:
        """Record the height that a peer is deciding; `settle` ignores non-committee peers."""
        if self.height is None:
            self._reported.setdefault(peer, height)  # the first since this start is the tightest

    def settle(self, height: Height, committee: Committee) -> None:
        """Fix the bound once enough of this height's committee have reported lower heights.

        Only a block's own committee can show that it was undecided. The members of an earlier or a
        later committee may lag by any number of blocks.
        """
        if self.height is not None:
            return
        reported = {peer: h for peer, h in self._reported.items() if peer in committee.voters}
        self._reported = reported
        below = [peer for peer, theirs in reported.items() if theirs < height]
        if len(below) >= committee.recovery_quorum:
            self.height = Height(height - 1)


class WalState:
    """Tracks from which height a peer may vote, given that its WAL is complete or lost."""

    def __init__(self, *, is_complete: bool, signed: Collection[Height] = ()) -> None:
        """Begin with what the WAL holds.

        Args:
            is_complete: For a WAL without records: True if this peer has never signed anything,
                and False if its records are lost.
            signed: The heights of the records.
        """
        self._votes_from = min(signed, default=Height(0) if is_complete else None)
        """None while unknown."""
        self._signed_through = max(signed, default=Height(0))
        self._decided = HeightBound()

    def may_vote_at(self, height: Height) -> bool:
        """Return True if a vote at this height cannot conflict with a lost one."""
        return self._votes_from is not None and height >= self._votes_from

    def is_recovering_at(self, height: Height) -> bool:
        """Return True if a peer that is deciding this height may have voted at a later one."""
        return not self.may_vote_at(height) or height < self._signed_through

    def record_height(self, peer: PeerId, height: Height) -> None:
        """Record the height that a peer has reported."""
        if self._votes_from is None:
            self._decided.record(peer, height)

    def settle(self, height: Height, committee: Committee) -> None:
        """Fix the first voting height once enough members have reported and we have caught up."""
        if self._votes_from is not None:
            return
        self._decided.settle(height, committee)
        if self._decided.height is not None:
            # This peer may have voted at the height after the last decided one (+ 1), so it resumes
            # one height later (+ 2).
            self._votes_from = Height(self._decided.height + 2)
