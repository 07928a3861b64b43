"""A member's duties in the rounds with groups: routes their inputs, and keeps their timers.

Such a round has two phases: pieces are gathered until the log *seals* it by fixing its updates, and
then they are summed (docs/concepts/sharding.md).
"""

from psyche_p2p.common.ids import PeerId, RoundIndex
from psyche_p2p.consensus import compute_time_scale
from psyche_p2p.coordinator import Sign, State
from psyche_p2p.coordinator.mempool import Mempool
from psyche_p2p.coordinator.state.signed import as_signed
from psyche_p2p.crypto.hashing import hash_bytes
from psyche_p2p.member.actions import Actions
from psyche_p2p.member.connection import ConnectionWatch
from psyche_p2p.member.failure_detector import FailureDetector
from psyche_p2p.member.inputs import BlobHeld, PieceFetched, ShardReduced, SumFetched, SumsChecked
from psyche_p2p.member.parameters import OwnParameters
from psyche_p2p.member.pieces import Pieces
from psyche_p2p.member.sums import Sums
from psyche_p2p.wire import Commitment, Envelope
from psyche_p2p.wire.messages import Dispute, Receipt, Reduction

_MIN_POLL_MS = 200
_MAX_POLL_MS = 5000
"""A round that lacks an update waits for this poll's receipts, however long it has trained."""
_POLLS_A_ROUND = 4
"""The polls within a usual round. At a fixed interval, receipts would slow a slow round further."""


class Shards:
    """Holds the `Pieces` of every open round that has groups, and the `Sums` of a sealed one."""

    def __init__(
        self,
        me: PeerId,
        sign: Sign,
        own: OwnParameters,
        mempool: Mempool,
        actions: Actions,
        detector: FailureDetector,
        connection: ConnectionWatch,
    ) -> None:
        self._me = me
        self._sign = sign
        self._own = own
        self._mempool = mempool
        self._actions = actions
        self._detector = detector
        self._connection = connection
        self._pieces: dict[RoundIndex, Pieces] = {}
        self._sums: dict[RoundIndex, Sums] = {}
        self._epoch = 0
        self._spared: dict[PeerId, RoundIndex] = {}
        self._time_scale = 1.0
        self._started_ms: int | None = None
        """The wall-clock time from which this member has been receiving gossip."""

    def on_state(self, state: State) -> None:
        """Drop the rounds that have closed, and begin those that have opened or were sealed."""
        if state.epoch != self._epoch:
            self._epoch = state.epoch
            self._spared = {}
        first = state.closed_count
        self._pieces = {index: pieces for index, pieces in self._pieces.items() if index >= first}
        self._sums = {index: sums for index, sums in self._sums.items() if index >= first}
        mempool = self._mempool
        actions = self._actions
        if self._started_ms is None:
            self._started_ms = mempool.time_ms
        self._time_scale = compute_time_scale(len(state.voters))
        for opened in state.open_rounds:
            index = opened.round
            if index in self._pieces:
                self._pieces[index].extend(state, opened)
            elif opened.groups:
                self._pieces[index] = Pieces(self._me, state, opened, mempool, actions)
                self._poll_pieces(index, actions.now_ms)
        if self._own.is_behind and all(voter.peer != self._me for voter in state.voters):
            return  # the link is needed for the oldest sums, which are applied first
        if state.sealed is not None and state.sealed.closed.round not in self._sums:
            index = state.sealed.closed.round
            self._pieces[index].seal()
            self._connection.on_sealed(self._pieces[index])
            self._sums[index] = Sums(
                self._me, state, self._pieces[index], mempool, actions, self._detector, self._spared
            )
            # A member has no randomness, but no other peer can predict its signature. So a false
            # group cannot know whether this witness will check its shard.
            secret = hash_bytes(self._sign("spot-check", state.open_rounds[0].seed))
            was_down = self._started_ms > state.time_ms
            self._sums[index].begin(int.from_bytes(secret, "little"), was_down=was_down)
            actions.after(_MIN_POLL_MS, self._poll_sums, index, actions.now_ms)

    def on_commitments(self, index: RoundIndex) -> None:
        """Handle all of a round's commitments in the mempool, including ours."""
        if index in self._pieces:
            for signed in list(self._mempool.commitments_of(index)):
                self._pieces[index].on_commitment(signed)

    def on_statement(self, envelope: Envelope) -> None:
        """Handle a statement that the mempool has just accepted."""
        message = envelope.message
        if not self._pieces or not isinstance(message, (Commitment, Receipt, Reduction, Dispute)):
            return
        pieces = self._pieces.get(message.round)
        sums = self._sums.get(message.round)
        if pieces is not None and isinstance(message, Receipt):
            pieces.on_receipt(envelope.sender)
        elif pieces is not None and isinstance(message, Commitment):
            pieces.on_commitment(as_signed(envelope))
        elif sums is not None and isinstance(message, Reduction):
            sums.on_shard(self._mempool.sharded[message.round].shards[envelope.sender])
        elif sums is not None and isinstance(message, Dispute):
            sums.on_dispute(message)

    def on_result(self, event: PieceFetched | ShardReduced | SumFetched | SumsChecked) -> None:
        """Handle the driver's answer to an effect, unless its round has closed."""
        sums = self._sums.get(event.round)
        if isinstance(event, PieceFetched) and event.round in self._pieces:
            self._pieces[event.round].on_fetched(event)
        if sums is None:
            return
        match event:
            case PieceFetched():
                sums.on_shard(event.shard)
            case ShardReduced():
                sums.on_reduced(event)
            case SumFetched():
                sums.on_fetched(event)
                self._connection.on_download(sums.measure_download_rate())
            case SumsChecked():
                sums.on_checked(event)

    def take_complete(self) -> list[BlobHeld]:
        """Return and clear the updates that a witness may now attest."""
        return [held for pieces in self._pieces.values() for held in pieces.take_complete()]

    def _poll_pieces(self, index: RoundIndex, began_ms: int) -> None:
        if index in self._pieces and index not in self._sums:
            interval_ms = self._compute_interval_ms(began_ms)
            self.on_commitments(index)
            self._pieces[index].poll(interval_ms)
            self._actions.after(interval_ms, self._poll_pieces, index, began_ms)

    def _poll_sums(self, index: RoundIndex, began_ms: int) -> None:
        if index in self._sums:
            self._sums[index].poll()
            interval_ms = self._compute_interval_ms(began_ms)
            self._actions.after(interval_ms, self._poll_sums, index, began_ms)

    def _compute_interval_ms(self, began_ms: int) -> int:
        # Each of n reducers broadcasts a receipt per poll, to n peers.
        least_ms = int(_MIN_POLL_MS * self._time_scale**2)
        most_ms = int(_MAX_POLL_MS * self._time_scale)
        age_ms = self._actions.now_ms - began_ms
        round_ms = max(age_ms, self._mempool.state.usual_round_ms)
        return max(least_ms, min(round_ms // _POLLS_A_ROUND, most_ms))
