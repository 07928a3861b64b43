"""When a round's time is up: for this peer's trainer, and for its witness.

Both are policy (docs/reference/peer-policy.md, "The round's clock"). All times are on this peer's
monotonic clock, and count from the blocks that it has seen.
"""

from dataclasses import dataclass, field

from psyche_p2p.common.ids import BatchInterval, BlobHash, PeerId
from psyche_p2p.coordinator import Signed, State
from psyche_p2p.coordinator.mempool import Mempool
from psyche_p2p.coordinator.rounds import list_expected
from psyche_p2p.coordinator.state.budget import count_unassigned
from psyche_p2p.coordinator.state.committee import find_decider
from psyche_p2p.member.failure_detector import STALL_MS, FailureDetector
from psyche_p2p.member.round_size import compute_turn_ms
from psyche_p2p.wire.records import OpenRound, Slot

_LEEWAY_MS = 1000
"""The time for which a trainer goes on while others wait, so that noise cuts no share short."""
_LEAST_PATIENCE_MS = 2000
_UNTIMED_PATIENCE_MS = 10_000
"""The least patience with something that has not been timed yet."""
_UNTIMED_FACTOR = 3
_SLOW_BYTES_PER_MS = 125
"""The rate, 1 Mbit/s, that is assumed for a link which may not have been timed yet."""
_OUTAGE_DIVISOR = 3
"""An outage counts as a crash once it has lasted for a usual round divided by this."""
_SURPLUS_PATIENCE_DIVISOR = 8
"""With a surplus, all trainers aim at the same moment. One that is much later will not come."""


@dataclass(slots=True)
class TrackedRound:
    """This peer's state for one open round. A trainer has at most one slot in it."""

    opened: OpenRound
    opened_ms: int
    head_ms: int
    """When it became the oldest open round; until then, when it opened."""
    hurried_ms: int | None = None
    """When a far faster joiner has shortened its training time."""
    majority_ms: int | None = None
    """When most of its trainers had committed, and so began to wait for the others."""
    interrupted_ms: int | None = None
    """When this machine was last asleep, off or without a quorum."""
    slots: dict[PeerId, Slot] = field(default_factory=dict)
    first: dict[tuple[PeerId, BatchInterval], BlobHash] = field(default_factory=dict)
    """The first blob that each trainer or teacher committed to; a second is equivocation."""
    committed_ms: dict[PeerId, int] = field(default_factory=dict)
    """The time at which each trainer's commitment arrived."""
    held: dict[PeerId, Signed] = field(default_factory=dict)
    """The commitments whose updates are here and valid, including ours."""
    held_ms: list[int] = field(default_factory=list)
    """The times at which they arrived."""
    requested: set[PeerId] = field(default_factory=set)
    """The trainers whose updates are being fetched, or were invalid and are not retried."""
    refused: set[PeerId] = field(default_factory=set)
    """The trainers whose updates were invalid."""
    largest_bytes: int = 0
    """The size of the largest update that a trainer has committed to."""
    fetch_times_s: list[float] = field(default_factory=list)
    """The time that it took to fetch each other trainer's update."""
    attested_count: int | None = None
    """The number of updates in our last attestation; None if there is no valid one."""
    is_deserted: bool = False
    """True once our attestation says that this witness waits no longer."""
    is_started: bool = False
    """True once this peer has started its own work on the round, or has chosen to skip it."""
    is_sealed: bool = False
    """True once the log has fixed its updates, and waits for their sums."""
    stop_ms: int | None = None
    """The time at which our trainer was last told to stop."""
    review_ms: int | None = None
    """The time for which a look at the round's clock was last scheduled."""

    @property
    def is_interrupted(self) -> bool:
        """True if the round's times tell nothing about the run."""
        return self.interrupted_ms is not None

    @property
    def half_held_ms(self) -> int:
        """When half of the updates were here, or the last one so far."""
        return max(self.held_ms[: (len(self.slots) + 1) // 2], default=0)


class RoundClock:
    """Reads the oldest open round's times, and what this peer has heard of the others."""

    def __init__(self, me: PeerId, mempool: Mempool, detector: FailureDetector) -> None:
        self._me = me
        self._mempool = mempool
        self._detector = detector

    def has_majority(self, state: State, head: TrackedRound) -> bool:
        """Return True if half of the trainers that answer have committed, or all but f of them."""
        slots = _list_expected_slots(state, head)
        # A teacher could hold up its students.
        trainers = {slot.trainer for slot in slots if slot.teacher is None}
        trainers = trainers or {slot.trainer for slot in slots}
        done = len(trainers.intersection(head.committed_ms))
        busy = len(trainers.difference(head.committed_ms, self._detector.unreachable))
        return done > 0 and busy <= max(done, head.opened.fault_bound)

    def find_stop_ms(self, state: State, head: TrackedRound) -> int:
        """Return the time at which this peer's trainer delivers what it has."""
        due_ms = _find_due_ms(state, head)
        # Without a surplus, the clock stops only a straggler. If all machines were slowed, as by an
        # evaluation, a cut would save nobody any time.
        near_deadline_ms = head.head_ms + 5 * state.rules.max_round_ms // 6
        last_ms = due_ms if head.opened.surplus_steps or head.hurried_ms else near_deadline_ms
        if head.majority_ms is None:
            return last_ms
        waited_ms = head.majority_ms + _LEEWAY_MS
        stop_ms = waited_ms if head.is_interrupted else max(due_ms, waited_ms)
        # The first rounds' plans leave out the evaluation of the initial weights. And what the last
        # rounds leave over would need a round and an exchange of its own.
        if not state.sizing.exchange_ms or not count_unassigned(state):
            stop_ms += _compute_patience_ms(state, head, self._me, is_sending=False) // 2
        return min(last_ms, stop_ms)

    def find_wait_end_ms(self, state: State, head: TrackedRound) -> int | None:
        """Return the time at which this witness waits no longer; None if it lacks nothing."""
        detector = self._detector
        since_ms = max(head.head_ms, head.interrupted_ms or 0)
        deadline_ms = since_ms + state.rules.max_round_ms
        outage_ms = _estimate_round_ms(state, head) // _OUTAGE_DIVISOR
        awaited = self._find_awaited(state, head)
        sending = {peer for peer, is_sending in awaited.items() if is_sending}
        # If more than f transfers are under way, an honest one is among them: the link is slow.
        # Once an exchange is timed, a single one is more likely to hang.
        doubtful = max(head.opened.fault_bound, 1 if state.sizing.exchange_ms else 0)
        is_link_slow = len(sending - head.refused - detector.unreachable) > doubtful

        def find_end_ms(peer: PeerId) -> int:
            if peer in detector.gone or peer in head.refused:
                # It may be back, and not have been called yet. Without an update, a wait is free.
                return 0 if head.held else head.head_ms + detector.turn_ms
            if head.majority_ms is None or is_link_slow:
                return deadline_ms
            late_ms = max(head.majority_ms, _find_due_ms(state, head), since_ms)
            if detector.has_outage(peer, outage_ms) and peer not in sending:
                return late_ms
            return late_ms + _compute_patience_ms(state, head, peer, is_sending=peer in sending)

        return min(max(map(find_end_ms, awaited)), deadline_ms) if awaited else None

    def _find_awaited(self, state: State, head: TrackedRound) -> dict[PeerId, bool]:
        """Return the peers that hold up a round, each with True if it is in a transfer."""
        awaited = {}
        for slot in _list_expected_slots(state, head):
            lacks_targets = (slot.teacher, slot.batch) not in head.first
            if slot.teacher is not None and slot.teacher in self._detector.gone and lacks_targets:
                awaited[slot.teacher] = False
            elif slot.trainer not in head.held:
                awaited[slot.trainer] = slot.trainer in head.committed_ms
        if find_decider(state) != self._me:
            return awaited
        # A quorum of one also waits for the others' downloads, or it would outrun them for ever.
        responsive = {voter.peer for voter in state.active_voters if not voter.silent_rounds}
        for peer in set(head.opened.committee) - {self._me}:
            count = self._mempool.count_attested(peer, head.opened.round)
            if count < len(head.held) and (count or peer in responsive):
                awaited.setdefault(peer, count > 0 or peer in head.held)
        return awaited


def _list_expected_slots(state: State, head: TrackedRound) -> list[Slot]:
    return [head.opened.slots[index] for index in list_expected(state, head.opened)]


def _find_due_ms(state: State, head: TrackedRound) -> int:
    """Return when a round's trainers have had its training time, and an audit's turn."""
    planned_ms = head.opened.planned_ms
    busy_ms = planned_ms + round(compute_turn_ms(state.rules, planned_ms))
    # Early steps have filled the last exchange. But some steps must see the true weights.
    late_ms = max(busy_ms - state.sizing.exchange_ms, planned_ms // 4)
    return max(head.opened_ms + busy_ms, head.head_ms + late_ms)


def _estimate_round_ms(state: State, head: TrackedRound) -> int:
    # This round may be slower than planned: by a teacher's work, long rollouts or a congested link.
    took_ms = head.half_held_ms - max(head.head_ms, head.hurried_ms or 0)
    return max(head.opened.planned_ms + state.sizing.exchange_ms, took_ms)


def _compute_patience_ms(
    state: State, head: TrackedRound, peer: PeerId, *, is_sending: bool
) -> int:
    """Return for how long a witness waits for a late peer: about another round."""
    patience_ms = _estimate_round_ms(state, head)
    if head.opened.surplus_steps and not is_sending:
        patience_ms //= _SURPLUS_PATIENCE_DIVISOR
    if not state.sizing.exchange_ms:  # the first rounds also evaluate, and warm up caches
        untimed_ms = min(_UNTIMED_FACTOR * patience_ms, STALL_MS)
        patience_ms = max(patience_ms, untimed_ms, _UNTIMED_PATIENCE_MS)
    if (member := state.find_member(peer)) is not None:
        # A trainer that hangs costs two rounds in all. A returner's upload needs its usual time.
        upload_ms = max(0, head.half_held_ms - (head.majority_ms or 0)) if is_sending else 0
        upload_ms = min(upload_ms, patience_ms)
        patience_ms = upload_ms + ((patience_ms - upload_ms) >> member.missed_rounds)
    if is_sending and not head.opened.fault_bound:
        # No trainer is taken for a liar here, and the exchange may not include this one's link.
        return max(patience_ms, _UNTIMED_PATIENCE_MS + head.largest_bytes // _SLOW_BYTES_PER_MS)
    return max(patience_ms, _LEAST_PATIENCE_MS)
