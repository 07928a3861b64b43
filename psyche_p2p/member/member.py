"""One peer's protocol state machine: inputs in, effects out.

    for effect in member.handle(event, now_ms):
        perform(effect)

It does no IO, reads no clock and draws no random numbers. So the same inputs at the same times give
the same effects, in the node on a real network and in the simulator among Byzantine peers.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Protocol, TypeAlias

from psyche_p2p.common import events
from psyche_p2p.common.errors import Rejected
from psyche_p2p.common.ids import Height, PeerId, RoundIndex, Signature, Tier, View, Workload
from psyche_p2p.config import DistillationConfig
from psyche_p2p.consensus import (
    ConsensusCore,
    SignatureChecker,
    Signer,
    Timeouts,
    WalRecord,
    WalState,
    compute_spacing,
    compute_time_scale,
)
from psyche_p2p.consensus.run_application import Apply
from psyche_p2p.consensus.wal import HeightBound
from psyche_p2p.coordinator import State
from psyche_p2p.coordinator.mempool import Mempool
from psyche_p2p.coordinator.state.signed import as_signed
from psyche_p2p.member.absences import AbsenceReports
from psyche_p2p.member.actions import Actions
from psyche_p2p.member.audits import AuditDuties
from psyche_p2p.member.catch_up import CatchUp
from psyche_p2p.member.connection import ConnectionWatch
from psyche_p2p.member.differences import Differences
from psyche_p2p.member.distillation import DistillationDuties
from psyche_p2p.member.effects import (
    AppendBlock,
    ApplyRounds,
    AuditAtOnce,
    CountHeldout,
    Effect,
    Evaluate,
    ReplaceParameters,
    Report,
    Send,
    Stop,
    StoreParameters,
)
from psyche_p2p.member.failure_detector import FailureDetector
from psyche_p2p.member.history import RoundHistory
from psyche_p2p.member.inputs import (
    AuditEnded,
    AuditHurried,
    BlobHeld,
    BlobMissing,
    BlobRefused,
    BlocksReceived,
    CallFailed,
    ChunkReceived,
    ClockStepped,
    DataReceived,
    DifferenceFound,
    HeightReported,
    HeldoutMeasured,
    Input,
    LeaveRequested,
    MessageReceived,
    ParametersChanged,
    ParametersMissing,
    ParametersRecounted,
    PeersRelayed,
    PieceFetched,
    ShardReduced,
    Speed,
    SumFetched,
    SumsChecked,
    TargetsMade,
    TimerFired,
    UpdateTrained,
)
from psyche_p2p.member.last_audits import LastAudits
from psyche_p2p.member.membership import Membership
from psyche_p2p.member.parameters import OwnParameters
from psyche_p2p.member.rounds import Rounds, compute_retry_ms
from psyche_p2p.member.shards import Shards
from psyche_p2p.member.voting import FollowedRun, Voting
from psyche_p2p.wire import Commitment, Envelope, Join, Phase, Proposal, Role, Vote
from psyche_p2p.wire.messages import Difference, HeldoutLoss, LastAudit, Receipt
from psyche_p2p.wire.records import Applicant

REPEAT_MS = 2000
"""The minimum time without progress, in ms, after which membership statements are repeated."""
_SLEEP_MS = 5000
"""A timer that is this late, or a wall clock that jumps this far, shows a system suspend."""
_Notice: TypeAlias = HeldoutLoss | Difference | LastAudit
"""The messages that are only gossiped: no block depends on one."""
_TrainerInput: TypeAlias = (
    ParametersChanged
    | ParametersRecounted
    | ParametersMissing
    | Speed
    | HeldoutMeasured
    | AuditEnded
    | AuditHurried
    | DifferenceFound
)


class Keys(Signer, Protocol):
    """The signing operations of this peer's private key."""

    def sign(self, context: str, message: bytes) -> Signature:
        """Sign raw bytes in a context, outside any envelope."""


@dataclass(frozen=True, slots=True)
class PersistedState:
    """The WAL records and commitments that this peer persisted before it last stopped."""

    statements: Sequence[WalRecord] = ()
    commitments: Sequence[Commitment] | None = ()
    """None if they are lost: the peer then skips all rounds that it may have seen open."""
    is_whole: bool = True
    """False if WAL records may be missing; the peer then delays voting (see `WalState`)."""


@dataclass(frozen=True, slots=True)
class MemberConfig:
    """A member's fixed settings: its identity and the run's parameters."""

    keys: Keys
    join: Join
    """The template of its joins; each one sent gets a newer nonce."""
    distillation: DistillationConfig
    checker: SignatureChecker
    clock_offset_ms: int
    """Wall-clock time minus the driver's monotonic time, until a `ClockStepped`."""
    apply_to: Apply | None = None
    """A replacement for `coordinator.apply`, so that simulated peers can share its results."""
    anti_entropy_ms: int = 0
    """The least time between two of the driver's calls to other members."""
    has_scores: bool = False
    """True if updates carry a teacher's scores, which auditors may dispute."""


class MemberCore:
    """Connects consensus, round duties, audits, param roots and membership for one peer."""

    def __init__(
        self, config: MemberConfig, state: State, history: RoundHistory, persisted: PersistedState
    ) -> None:
        keys = config.keys
        join = config.join
        self.history = history
        """The closed rounds; the driver reads them to apply their updates."""
        self.peer: PeerId = keys.peer
        self._ticket = join.ticket
        self.workload: Workload = join
        # Votes under another genesis of this run id bind this peer to nothing here.
        self._records = [
            record for record in persisted.statements if record.own.is_of(state.genesis)
        ]
        self.mempool = Mempool(state)
        """Received statements that are not in the log yet."""
        self._run = FollowedRun(
            state,
            self.peer,
            keys.sign,
            self.mempool.statements,
            config.clock_offset_ms,
            config.apply_to,
        )
        signed = {record.height for record in self._records}
        self.wal_state = WalState(is_complete=persisted.is_whole, signed=signed)
        """The heights at which this peer may vote; callers must not modify it."""
        core = ConsensusCore(self._run, keys, config.checker, Timeouts(), self.wal_state)
        actions = Actions(keys, self.mempool)
        self._actions = actions
        self._progress: tuple[object, ...] = ()
        """Phase, epoch and closed rounds; a change makes earlier statements obsolete."""
        self._own = OwnParameters(history, is_trainer=Role.TRAINER in join.roles)
        self._distillation = DistillationDuties(
            self.peer, config.distillation, self.mempool, actions
        )
        self._detector = FailureDetector(
            self.peer, state, actions, self._on_gone_changed, config.anti_entropy_ms
        )
        self._absences = AbsenceReports(self.peer, state, actions, self._detector)
        self._rounds = Rounds(
            self.peer,
            state,
            self._own,
            self._distillation,
            persisted.commitments,
            self.mempool,
            actions,
            self._detector,
        )
        self._seen_before = HeightBound()
        """A bound on the height of any block that opened the round of a commitment that we lost."""
        self._connection = ConnectionWatch(self.peer, state, actions, self._on_connection_changed)
        self._shards = Shards(
            self.peer, keys.sign, self._own, self.mempool, actions, self._detector, self._connection
        )
        self._audits = AuditDuties(self.peer, LastAudits(self.peer, history, actions), actions)
        self._membership = Membership(
            self.peer, join, self._own, self._audits, self._connection, actions
        )
        self._differences = Differences(actions, has_scores=config.has_scores)
        self._catch_up = CatchUp(self.peer, history, self._own, actions)
        self._voting = Voting(self.peer, self._run, core, self.mempool, actions, self._detector)

    # Queries

    @property
    def state(self) -> State:
        """The state at the head of the log."""
        return self._run.state

    @property
    def view(self) -> View:
        """The view of the height being decided."""
        return self._voting.view

    @property
    def clock_offset_ms(self) -> int:
        """The wall clock minus the monotonic time, as last reported."""
        return self._run.clock_offset_ms

    @property
    def awaited(self) -> tuple[PeerId, ...]:
        """The silent committee members, if a due block lacks a quorum without them."""
        return self._voting.find_awaited()

    @property
    def is_finished(self) -> bool:
        """True once the run has finished."""
        return self.state.phase is Phase.FINISHED

    @property
    def is_leaving(self) -> bool:
        """True once this peer has been told to leave the run."""
        return self._membership.is_leaving

    @property
    def last_audit(self) -> AuditAtOnce | None:
        """The last audit that this peer has requested, for as long as it is needed."""
        return self._audits.last.running

    def list_left_out(self) -> list[PeerId]:
        """Return the unconvicted trainers for which this peer knows of no passed last audit."""
        return self._audits.last.list_left_out(self.state)

    @property
    def is_behind(self) -> bool:
        """True if this peer's weights are too old to train the open rounds with."""
        return self._own.is_behind

    @property
    def is_resting(self) -> bool:
        """True while this peer must download no weights or updates, having failed to catch up."""
        return self._catch_up.is_resting

    @property
    def lacks_weights(self) -> bool:
        """True if this trainer has no weights, or has more than one closed round left to apply."""
        applied = self._own.applied
        return self._own.roots_at(applied) is None or applied + 1 < self.state.closed_count

    def is_member(self, peer: PeerId) -> bool:
        """Return True if a peer is a voter, member or entrant of the run."""
        return self._run.is_member(peer)

    def is_awaited(self, peer: PeerId) -> bool:
        """Return True for a peer that the run may wait for: a voter, active member or entrant."""
        state = self.state
        is_needed = any(member.peer == peer for member in (*state.voters, *state.active_members))
        return is_needed or any(entrant.peer == peer for entrant in state.entrants)

    def is_answering(self, peer: PeerId) -> bool:
        """Return True if the failure detector has a recent sign of life from a peer."""
        return self._detector.is_answering(peer)

    def is_open(self, index: RoundIndex) -> bool:
        """Return True if this round still accepts work."""
        return self._rounds.is_open(index)

    def is_worth_beginning(self, index: RoundIndex) -> bool:
        """Return False if an open round's exchange is under way, which this peer would prolong."""
        return self._rounds.is_worth_beginning(index)

    # Inputs

    def start(self, now_ms: int) -> list[Effect]:
        """Restore the persisted state, and return the effects that resume this peer's duties."""
        self._run.follow_log(now_ms)
        self._set_time(now_ms)
        steps = self._voting.restore(self._records)
        self._follow(steps)
        if self.state.phase is Phase.WARMUP:  # entrants may need weights that only we hold
            self._store_for(self.state.entrants)
        elif self.is_finished and not steps:  # this peer may have missed the end
            self._store_for(())
            self._actions.do(Evaluate(is_last=True))
        self._update_duties()
        if self._records:  # this peer has voted before, so the open rounds may have waited for it
            self._rounds.on_wake()
        self._voting.poll_soon()
        return self._finish()

    def handle(self, event: Input, now_ms: int) -> list[Effect]:
        """Handle one input.

        Args:
            event: The input; any envelope in it must be verified.
            now_ms: The driver's monotonic clock.

        Returns:
            The effects, which the driver must perform in order.
        """
        self._set_time(now_ms)
        self._notice_sleep(event)
        match event:
            case MessageReceived(envelope):
                if not self._on_message(envelope):
                    return []
            case TimerFired():
                self._actions.fire()
                self._follow(self._voting.on_time())
            case ClockStepped(offset_ms):
                self._run.clock_offset_ms = offset_ms
                self._voting.poll_soon()
            case BlobHeld() | BlobRefused() | BlobMissing():
                self._on_blob(event)
            case PieceFetched() | ShardReduced() | SumFetched() | SumsChecked():
                self._shards.on_result(event)
            case BlocksReceived(blocks):
                self._follow([step for block in blocks for step in self._voting.on_block(block)])
            case HeightReported() | ChunkReceived() | DataReceived() | CallFailed():
                self._on_call(event)
            case UpdateTrained(commitment) | TargetsMade(commitment):
                self._rounds.commit(commitment)
                self._shards.on_commitments(commitment.round)
            case PeersRelayed(peers):
                self._connection.on_paths(peers)
            case LeaveRequested(reason):
                self._membership.leave(self.state, reason)
            case _:
                self._on_trainer(event)
        return self._finish()

    def _notice_sleep(self, event: Input) -> None:
        slept_ms = self._actions.overdue_ms
        if isinstance(event, ClockStepped):  # in a virtual machine, the uptime hides a sleep
            slept_ms += event.offset_ms - self.clock_offset_ms
        if slept_ms > _SLEEP_MS:
            self._rounds.on_wake()

    def _on_call(self, event: HeightReported | ChunkReceived | DataReceived | CallFailed) -> None:
        match event:
            case HeightReported(peer, height):
                self._detector.on_heard(peer)
                self._on_height(peer, height)
            case ChunkReceived(peer):
                self._detector.on_heard(peer)
                self._membership.on_download()
            case DataReceived(peer) if self.is_awaited(peer):
                self._detector.on_heard(peer)
            case CallFailed(peer):
                self._detector.on_failed_call(peer)
                self._rounds.on_failed_call()

    def _on_gone_changed(self) -> None:
        """Look again at the waits that the failure detector ends. Those of shards poll."""
        self.mempool.note_gone(self._detector.gone)
        self._actions.do(Report(events.Suspected(tuple(sorted(self._detector.gone)))))
        self._absences.watch()
        # Not at once: the other parts may not have seen the newest state yet.
        self._actions.after(0, self._rounds.review)
        self._voting.poll_soon()

    def _on_connection_changed(self) -> None:
        self._membership.on_connection(self.state)

    def _on_height(self, peer: PeerId, height: Height) -> None:
        self._follow(self._voting.on_height(peer, height))
        if self._rounds.may_have_committed:
            self._seen_before.record(peer, height)
            self._bound_lost_commitments()

    def _set_time(self, now_ms: int) -> None:
        self._actions.now_ms = now_ms
        self._actions.wall_ms = self._run.wall_ms(now_ms)
        self.mempool.time_ms = self._actions.wall_ms

    def _on_message(self, envelope: Envelope) -> bool:
        """Handle an envelope. Return False if it has no effects, as with most gossip."""
        if not envelope.is_of(self.state.genesis):
            return False  # from another genesis of a Byzantine founder
        if isinstance(envelope.message, (Vote, Proposal)):
            if envelope.sender == self.peer or not self._voting.take(envelope):
                return False
            self._follow(self._voting.pass_on())
            return True
        if isinstance(envelope.message, _Notice):
            self._on_notice(envelope.sender, envelope.message)
            return True
        if not self.mempool.take(envelope):
            return isinstance(envelope.message, Join)  # its refusal may have to be reported
        self._shards.on_statement(envelope)
        if not isinstance(envelope.message, Receipt):  # no block depends on one
            self._voting.poll_soon()
        if isinstance(envelope.message, Commitment):
            self._rounds.on_commitment(as_signed(envelope))
        return True

    def _on_notice(self, sender: PeerId, notice: _Notice) -> None:
        match notice:
            case HeldoutLoss():
                self._actions.do(CountHeldout(sender, notice))
            case Difference():
                self._differences.on_report(sender, notice, self.state)
            case LastAudit():
                self._audits.last.on_notice(sender, notice, self.state)
                if notice.has_passed and self.last_audit is not None:
                    self._audits.on_state(self.state)
                    self._membership.on_state(self.state)

    def _on_blob(self, event: BlobHeld | BlobRefused | BlobMissing) -> None:
        match event:
            case BlobHeld():
                self._rounds.on_held(event)
            case BlobRefused():
                self._rounds.on_refused(event)
            case BlobMissing():
                self._rounds.on_missing(event)

    def _on_trainer(self, event: _TrainerInput) -> None:
        match event:
            case HeldoutMeasured(share):
                self._actions.publish(share)
            case Speed():
                self._membership.on_speed(event, self.state)
            case ParametersRecounted():  # computed in a copy of the weights
                self._membership.publish_recount(self.state, event)
            case ParametersMissing(rounds):
                self._membership.on_missing(self.state, rounds)
            case AuditEnded():
                self._audits.on_ended(event, self.state)
                self._membership.on_state(self.state)
            case AuditHurried(work):
                self._audits.on_hurried(work, self.state)
                self._membership.on_state(self.state)
            case DifferenceFound(difference):
                self._actions.publish(difference)
                self._differences.on_report(self.peer, difference, self.state)
            case ParametersChanged():
                self._own.note(event)
                self._compare_with_log()
                self._catch_up.on_parameters()
                self._rounds.on_parameters()
                self._membership.on_state(self.state)

    def _finish(self) -> list[Effect]:
        """End the handling of an input: collect its results, set the timer, return its effects."""
        for held in self._shards.take_complete():
            self._rounds.on_held(held)
        for refused in self.mempool.refused_joins.take():
            self._actions.do(Report(refused))
        if self._actions.has_published:
            self._voting.poll_soon()
        self._actions.arm(self._voting.next_deadline())
        return self._actions.take_effects()

    # Reactions to decided blocks

    def _follow(self, steps: Sequence[AppendBlock]) -> None:
        """React to newly decided blocks; duties are updated once, after the last."""
        if not steps:
            return
        self._run.follow_log(self._actions.now_ms)
        self._set_time(self._actions.now_ms)
        for step in steps:
            self.history.on_state(step.after)
            if step.after.closed_count > step.before.closed_count:
                self._actions.do(ApplyRounds())
            self._compare_with_log()
            if step.after.phase is not step.before.phase:
                self._on_phase(step.before, step.after)
        self.mempool.forget_before(self.state)
        self._stop_if_unwelcome()
        self._update_duties()
        self._voting.poll_soon()

    def _on_phase(self, before: State, after: State) -> None:
        """Snapshot the weights at an epoch boundary, where joining peers may need them."""
        if before.phase is Phase.COOLDOWN:
            is_last = after.phase is Phase.FINISHED
            # Members may have missed the end, and then download the result. And without audits, the
            # log may be pruned to this epoch's end, so a restart cannot begin any earlier.
            is_for_all = is_last or not after.rules.audit_permille
            self._store_for(after.applicants if is_for_all else _list_new(after.applicants, before))
            self._actions.do(Evaluate(is_last=is_last))
        elif after.phase is Phase.WARMUP:
            self._store_for(_list_new(after.entrants, before))

    def _store_for(self, joining: Sequence[Applicant]) -> None:
        self._actions.do(
            StoreParameters(frozenset(Tier(applicant.join.tier) for applicant in joining))
        )

    def _compare_with_log(self) -> None:
        """Compare the local roots with the agreed ones, and resync the weights on a mismatch."""
        divergence = self._own.find_difference()
        if divergence is not None:
            self._actions.do(Report(divergence))
            self._actions.do(ReplaceParameters())
            self._own.lose()

    def _stop_if_unwelcome(self) -> None:
        """Stop if this peer is ejected or no longer invited: it would wait for ever."""
        try:
            self.state.roster.require_welcome(self.peer, self._ticket, self.state.time_ms)
        except Rejected as error:
            self._actions.do(Stop(error))

    def _update_duties(self) -> None:
        """Show the state to each part of the member. Progress restarts the retransmissions."""
        state = self.state
        self._detector.on_state(state)
        self._absences.on_state(state)
        self._rounds.on_state(state)
        if self._rounds.may_have_committed:
            self._bound_lost_commitments()
        self._connection.on_state(state)
        self._shards.on_state(state)
        self._audits.on_state(state)
        self._membership.on_state(state)
        self._catch_up.on_state(state)
        if self._catch_up.is_trying:
            self._membership.renew_join(state)
        progress = (state.phase, state.epoch, state.closed_count)
        if progress != self._progress:
            self._progress = progress
            self._audits.repeat(with_pass=True)
            self._repeat_later(progress)

    def _bound_lost_commitments(self) -> None:
        """Allow commitments to new rounds once the log has all blocks that this peer can have seen.

        The log at the start proves nothing: the disk that lost commitments may have lost blocks.
        """
        bound = self._seen_before
        deciding = self._run.height
        if not self.wal_state.is_recovering_at(deciding):
            bound.record(self.peer, deciding)
        bound.settle(deciding, self._run.committee())
        if bound.height is not None:
            self._rounds.may_have_committed = False

    def _repeat_later(self, progress: tuple[object, ...]) -> None:
        """Schedule a retransmission. A joining peer repeats little, and must not wait for long."""
        is_active = any(member.peer == self.peer for member in self.state.active_members)
        voters = len(self.state.voters)
        retry_ms = compute_retry_ms(self.state, self.mempool.time_ms, REPEAT_MS)
        least_ms = REPEAT_MS * compute_spacing(voters)
        delay_ms = int(max(least_ms, retry_ms * compute_time_scale(voters)))
        self._actions.after(delay_ms if is_active else REPEAT_MS, self._repeat, progress)

    def _repeat(self, progress: tuple[object, ...]) -> None:
        """Repeat the statements that anti-entropy does not carry, unless there was progress."""
        if progress != self._progress:
            return
        for envelope in self._membership.list_repeats(self.state):
            self._actions.do(Send(envelope, is_repeat=True))
        # No round waits for a pass, so one repeat for each round suffices.
        self._audits.repeat(with_pass=not self.state.open_rounds)
        self._update_duties()
        self._voting.poll_soon()
        self._repeat_later(progress)


def _list_new(applicants: Sequence[Applicant], before: State) -> list[Applicant]:
    """Leave out the active members, which apply for each epoch and have the weights."""
    active = {member.peer for member in before.active_members}
    return [applicant for applicant in applicants if applicant.peer not in active]
