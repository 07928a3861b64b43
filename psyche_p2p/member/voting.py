"""A member's side of consensus: feeds the core, and detects when a block is due."""

from collections.abc import Callable, Sequence

from psyche_p2p.common import events
from psyche_p2p.common.errors import StorageError
from psyche_p2p.common.ids import Height, PeerId, RoundIndex, View
from psyche_p2p.consensus import (
    Broadcast,
    ConsensusCore,
    Decided,
    EvidenceFound,
    FellBehind,
    Halted,
    Persist,
    WalRecord,
)
from psyche_p2p.consensus.run_application import Apply, RunApplication
from psyche_p2p.coordinator import Sign, State, Statements, compute_quorum, due_times_ms
from psyche_p2p.coordinator.mempool import Mempool
from psyche_p2p.coordinator.misconduct import make_ejection
from psyche_p2p.coordinator.proposal import (
    list_skipped_entrants,
    make_enter,
)
from psyche_p2p.coordinator.rounds import compute_slack_ms
from psyche_p2p.coordinator.state.committee import find_decider, get_present, select_deciding
from psyche_p2p.member.actions import Actions
from psyche_p2p.member.effects import AppendBlock, AskForBlocks, Report, Send, Stop
from psyche_p2p.member.failure_detector import FailureDetector
from psyche_p2p.member.rounds import compute_retry_ms
from psyche_p2p.wire import Block, DecidedBlock, Envelope, Phase
from psyche_p2p.wire.envelope import Outcome
from psyche_p2p.wire.messages import Join, Role, WarmupDone
from psyche_p2p.wire.records import OpenRound

POLL_INTERVAL_MS = 1000
"""The longest time, in milliseconds, between two checks whether a block is due."""
PROPOSER_POLL_MS = 5
"""The delay, in ms, from a change to the proposer's check; simultaneous statements share one."""
FOLLOWER_POLL_MS = 600
"""The delay, in ms, of the other voters' check. By then a live proposer has made it needless."""
_GLANCE_MS = FOLLOWER_POLL_MS // 4
"""The first part of that delay, after which a cheap check tells whether a block may be due."""
MAX_BACK_DATED_MS = 1000
"""How far a block may be back-dated, in ms. A quarter of a usual round applies if that is more.

A block dated long before it was due would leave slow trainers no time in the next round.
"""


class FollowedRun(RunApplication):
    """A RunApplication that rejects back-dated blocks and records each block's two states."""

    def __init__(
        self,
        state: State,
        me: PeerId,
        sign: Sign,
        get_statements: Callable[[], Statements],
        clock_offset_ms: int,
        apply_to: Apply | None = None,
    ) -> None:
        super().__init__(state, me, sign, get_statements, clock_offset_ms, apply_to)
        self.steps: dict[Height, tuple[State, State]] = {}
        """The states before and after each decided block, until its `AppendBlock` is emitted."""
        self.witnessed_round: RoundIndex | None = None
        """The last round for which this peer has seen enough attestations to close it."""
        self.witnessed_ms = 0
        """The monotonic time at which this peer saw that."""

    def find_untimely(self, block: Block, now_ms: int) -> str | None:
        opened = self.state.head_round
        if opened is not None:
            is_witnessed = self.witnessed_round == opened.round and self.state.sealed is None
            due_ms = self.clock_offset_ms + (self.witnessed_ms if is_witnessed else now_ms)
            least_ms = MAX_BACK_DATED_MS * self.committee().time_scale
            if due_ms - block.time_ms > max(least_ms, compute_slack_ms(self.state.usual_round_ms)):
                return f"its time is {due_ms - block.time_ms} ms before it was due"
        skipped = list_skipped_entrants(self.state, block)
        # A proposer must not shut slow entrants out by calling them gone.
        if skipped and not skipped <= self._get_statements().gone:
            return "it ends the warm-up early, without entrants that still answer"
        return super().find_untimely(block, now_ms)

    def apply_block(self, block: Block) -> None:
        before = self.state
        super().apply_block(block)
        self.steps[block.height] = (before, self.state)


class Voting:
    """Drives one consensus core; each input returns the blocks that it decided, in order."""

    def __init__(
        self,
        me: PeerId,
        run: FollowedRun,
        core: ConsensusCore,
        mempool: Mempool,
        actions: Actions,
        detector: FailureDetector,
    ) -> None:
        self._me = me
        self._run = run
        self._core = core
        self._mempool = mempool
        self._actions = actions
        self._detector = detector
        self._poll_ms: int | None = None
        self._due_height = Height(0)
        """The last height for which the core was told that a block is due."""
        self._may_be_due_since = (Height(0), 0)
        """A height, and the time from which a non-proposer waits before its next costly check."""
        self._not_due_until_ms: int | None = 0
        """Without new statements no block is due before this time; None: at no time."""

    @property
    def view(self) -> View:
        """The view of the height being decided."""
        return self._core.state.view

    def find_awaited(self) -> tuple[PeerId, ...]:
        """Return the silent committee members, if a due block lacks a quorum without them."""
        state = self._core.state
        decider = find_decider(self._run.state)
        if decider is not None and decider != self._me:  # this peer's core runs no timers
            return (decider,) if self._run.is_due(self._actions.now_ms) else ()
        responsive = [
            peer
            for peer in state.committee.members
            if peer == self._me or state.votes.has_message_from(peer)
        ]
        if not state.is_active or len(responsive) >= state.committee.quorum:
            return ()
        return tuple(peer for peer in state.committee.members if peer not in responsive)

    def next_deadline(self) -> int | None:
        """Return the time at which `on_time` must next be called."""
        deadline = self._core.next_deadline()
        if deadline is None or (self._poll_ms is not None and self._poll_ms < deadline):
            return self._poll_ms
        return deadline

    def restore(self, records: Sequence[WalRecord]) -> list[AppendBlock]:
        """Replay the write-ahead log into the core."""
        self._core.restore(records, self._actions.now_ms)
        return self.pass_on()

    def take(self, envelope: Envelope) -> bool:
        """Pass another peer's proposal or vote to the core. Return True if there may be effects."""
        validation = self._core.on_message(envelope, self._actions.now_ms)
        return validation.outcome is Outcome.ACCEPT or self._core.has_effects

    def on_block(self, decided: DecidedBlock) -> list[AppendBlock]:
        """Pass a decided block fetched from another peer to the core."""
        self._core.on_decided(decided, self._actions.now_ms)
        return self.pass_on()

    def on_height(self, peer: PeerId, height: Height) -> list[AppendBlock]:
        """Pass a member's reported height to the core."""
        self._core.on_peer_height(peer, height)
        return self.pass_on()

    def on_time(self) -> list[AppendBlock]:
        """Handle expired deadlines, and poll for a due block if it is time to."""
        now_ms = self._actions.now_ms
        self._core.on_timer(now_ms)
        if self._poll_ms is not None and self._poll_ms <= now_ms:
            self._poll_ms = None
            self._poll(now_ms)
        return self.pass_on()

    # Polling for a due block

    def poll_soon(self) -> None:
        """Schedule a poll for a due block, because something has changed."""
        self._not_due_until_ms = 0
        if self._due_height != self._run.height:
            is_proposer = self._run.proposer(View(0)) == self._me
            delay_ms = PROPOSER_POLL_MS if is_proposer else _GLANCE_MS
            self._poll_at(self._actions.now_ms + delay_ms)

    def _poll_at(self, time_ms: int) -> None:
        if self._poll_ms is None or time_ms < self._poll_ms:
            self._poll_ms = time_ms

    def _poll(self, now_ms: int) -> None:
        if self._due_height == self._run.height or self._run.state.phase is Phase.FINISHED:
            return
        next_poll_ms = now_ms + POLL_INTERVAL_MS
        if not self._core.is_voting:
            self._poll_at(next_poll_ms)  # it may be allowed to vote again at this height
        elif not self._may_be_due(now_ms):
            due_ms = self._run.next_due_ms(now_ms)
            self._poll_at(next_poll_ms if due_ms is None else min(due_ms, next_poll_ms))
        elif not self._is_our_turn_to_poll(now_ms):
            _, since_ms = self._may_be_due_since
            self._poll_at(since_ms + FOLLOWER_POLL_MS)  # new statements must not prolong the delay
        elif self._is_due(now_ms):
            self._due_height = self._run.height
            self._core.on_due(now_ms)
        else:
            self._poll_at(now_ms + FOLLOWER_POLL_MS)

    def _is_due(self, now_ms: int) -> bool:
        """Return True if a block is due. The check is costly, so a negative result is cached.

        It also restarts the wait of `_is_our_turn_to_poll`.
        """
        if self._not_due_until_ms is None or now_ms < self._not_due_until_ms:
            return False
        is_due = self._run.is_due(now_ms)
        self._not_due_until_ms = self._run.next_due_ms(now_ms)
        # The state does not tell the deadline of a round after an interruption.
        if self._mempool.interrupted_ms > self._run.state.head_since_ms:
            wall_ms = self._run.wall_ms(now_ms)
            retry_at_ms = now_ms + compute_retry_ms(self._run.state, wall_ms, POLL_INTERVAL_MS)
            if self._not_due_until_ms is None or retry_at_ms < self._not_due_until_ms:
                self._not_due_until_ms = retry_at_ms
        self._may_be_due_since = (self._run.height, now_ms)
        return is_due

    def _is_our_turn_to_poll(self, now_ms: int) -> bool:
        """Return True at once on the proposer, and after a delay on the other peers.

        On those, the first call at a height starts the delay. The check costs as much as proposing,
        and they need it only to start their timers.
        """
        if self._run.proposer(View(0)) == self._me:
            return True
        height, since_ms = self._may_be_due_since
        if height != self._run.height:
            self._may_be_due_since = (self._run.height, now_ms - _GLANCE_MS)
            return False
        return now_ms - since_ms >= FOLLOWER_POLL_MS

    def _may_be_due(self, now_ms: int) -> bool:
        """Return True if a block may be due, by a cheap check."""
        if self._mempool.has_urgent:
            return True
        is_late = self._run.next_due_ms(now_ms) is None  # no timeout of this state lies ahead
        state = self._run.state
        if state.phase in (Phase.WAITING_FOR_MEMBERS, Phase.PAUSED):
            return is_late or self._mempool.count(Join) > 0
        if state.phase is Phase.WARMUP:
            has_waited = self._run.wall_ms(now_ms) >= due_times_ms(state)[0]
            settled = self._mempool.count(WarmupDone) + len(self._mempool.gone)
            return has_waited or settled >= len(state.entrants)
        if state.phase is Phase.TRAIN and state.head_round is not None:
            if self._is_entrant_ready():
                return True
            return is_late or self._is_witnessed(state.head_round, now_ms)
        if state.phase is Phase.COOLDOWN:
            return self._run.wall_ms(now_ms) >= due_times_ms(state)[0]
        return is_late

    def _is_entrant_ready(self) -> bool:
        state = self._run.state
        if not state.applicants or not self._mempool.count(WarmupDone):  # the cheap check first
            return False
        return make_enter(state, self._mempool.statements()) is not None

    def _is_witnessed(self, opened: OpenRound, now_ms: int) -> bool:
        """Return True if a quorum has attested everything, and the rest have had some more time.

        Closing at the bare quorum would always omit the slowest witnesses, which would appear
        silent. A round that lacks a contribution is due only once a quorum waits no longer.

        This also records when the quorum was first seen, and schedules a poll for the end of the
        extra time.
        """
        state = self._run.state
        count = self._mempool.count_witnesses(opened.round)
        quorum = compute_quorum(len(select_deciding(state, get_present(state, opened.committee))))
        if state.sealed is not None:
            return self._mempool.sharded[opened.round].is_decided(quorum)
        if count < quorum:
            return False
        is_deserted = self._mempool.count_deserting(opened.round) >= quorum
        if not is_deserted and not self._mempool.is_held(opened, quorum):
            return False
        if self._run.witnessed_round != opened.round:
            self._run.witnessed_round = opened.round
            self._run.witnessed_ms = now_ms
        expected = _select_expected_witnesses(state).intersection(opened.committee)
        gone = expected & self._mempool.gone
        if is_deserted:  # the trainers that a quorum has given up will not attest either
            committed = {signed.sender for signed in self._mempool.commitments_of(opened.round)}
            gone |= expected.intersection(slot.trainer for slot in opened.slots) - committed
        lost = sum(not self._mempool.has_attested(peer, opened.round) for peer in gone)
        if count + lost >= len(expected) and not self._is_witness_behind(opened, quorum):
            return True
        until_ms = self._run.witnessed_ms + compute_slack_ms(state.usual_round_ms)
        if until_ms > now_ms:
            self._poll_at(until_ms)
        return until_ms <= now_ms

    def _is_witness_behind(self, opened: OpenRound, quorum: int) -> bool:
        """Return True if a witness that does not train has attested only the earlier updates.

        Attesting is its only work, so it keeps its extra time. An empty attestation waives that.
        """
        held = {peer: self._mempool.count_attested(peer, opened.round) for peer in opened.committee}
        by_quorum = sorted(held.values(), reverse=True)[quorum - 1]
        return any(
            0 < held.get(voter.peer, 0) < by_quorum
            for voter in self._run.state.voters
            if Role.TRAINER not in voter.join.roles and voter.peer not in self._mempool.gone
        )

    # Effects of the core

    def pass_on(self) -> list[AppendBlock]:
        """Forward the core's effects as the member's, in order, and return the decided blocks."""
        steps = []
        for effect in self._core.take_effects():
            match effect:
                case Persist():
                    self._actions.do(effect)
                case Broadcast(envelope, is_repeat):
                    self._actions.do(Send(envelope, is_repeat))
                case Decided(decided):
                    before, after = self._run.steps.pop(decided.block.height)
                    step = AppendBlock(decided, before, after)
                    self._actions.do(step)
                    steps.append(step)
                case EvidenceFound():
                    self._accuse(effect)
                case FellBehind(peer):
                    self._actions.do(AskForBlocks(peer))
                case Halted(height, reason):
                    self._actions.do(Stop(_halted(height, reason)))
        return steps

    def _accuse(self, evidence: EvidenceFound) -> None:
        reason = f"two {type(evidence.first.message).__name__.lower()}s for one view"
        self._actions.do(Report(events.PeerFaulted(evidence.offender, reason)))
        command = make_ejection(evidence.first, evidence.second)
        if command is not None:
            self._mempool.accuse(evidence.offender, command)
            self.poll_soon()


def _halted(height: Height, reason: str) -> StorageError:
    return StorageError(
        f"a quorum decided what this peer cannot accept at height {height}: {reason}",
        "update this software, or move the run's directory away and start again",
    )


def _select_expected_witnesses(state: State) -> set[PeerId]:
    """Return the voters whose attestations are worth a short wait after the quorum's.

    A silent voter is not awaited during its first `max_missed_rounds` silent rounds, in which a
    dead trainer would be dropped. A voter that is still active after them may only be slow, and
    would be dropped if no proposer ever waited for it again.
    """
    limit = state.rules.max_missed_rounds
    overdue = {voter.peer for voter in state.active_voters if voter.silent_rounds >= limit}
    return overdue.union(voter.peer for voter in state.voters if voter.silent_rounds == 0)
