"""One peer's part in a run: what it is told goes in, what it wants done comes out.

    for effect in member.handle(event, now_ms):
        perform(effect)

Nothing here does IO, reads a clock or draws a random number, so the same inputs at the same times
lead to the same effects: in the node, over a real network, and in the simulator, among liars.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Protocol

from psyche_p2p.config import DistillationConfig
from psyche_p2p.consensus import Agreement, Memory, SignatureChecker, Signer, Timeouts, WalRecord
from psyche_p2p.consensus.run_application import Apply
from psyche_p2p.coordinator import State
from psyche_p2p.coordinator.mempool import Mempool
from psyche_p2p.coordinator.state.signed import as_signed
from psyche_p2p.errors import Rejected
from psyche_p2p.ids import PeerId, RoundIndex, Signature, Tier, View
from psyche_p2p.member.actions import Actions
from psyche_p2p.member.audits import AuditDuties
from psyche_p2p.member.distillation import Distillation
from psyche_p2p.member.effects import (
    AppendBlock,
    ApplyRounds,
    Effect,
    Evaluate,
    ReplaceParameters,
    Report,
    Send,
    Stop,
    StoreParameters,
)
from psyche_p2p.member.history import RoundHistory
from psyche_p2p.member.inputs import (
    BlobHeld,
    BlobMissing,
    BlobRefused,
    BlocksReceived,
    HeightTold,
    Input,
    LeaveRequested,
    MessageReceived,
    ParametersChanged,
    ParametersRecounted,
    SuspectFound,
    TargetsMade,
    TimerFired,
    UpdateTrained,
    WorkRepeated,
)
from psyche_p2p.member.membership import Membership
from psyche_p2p.member.parameters import OwnParameters
from psyche_p2p.member.rounds import Rounds
from psyche_p2p.member.voting import FollowedRun, Voting
from psyche_p2p.wire import Commitment, Envelope, Join, Phase, Proposal, Role, Verdict, Vote
from psyche_p2p.wire.records import Applicant

REPEAT_MS = 2000
"""Nothing was decided for so long: what we said may have been lost."""


class Keys(Signer, Protocol):
    """All that this peer can say and nobody else can."""

    def sign(self, context: str, message: bytes) -> Signature:
        """A signature for what is not an envelope."""


@dataclass(frozen=True, slots=True)
class PersistedState:
    """What this peer had written down before it stopped the last time."""

    statements: Sequence[WalRecord] = ()
    commitments: Sequence[Commitment] | None = ()
    """None if they are lost: then this peer lets the rounds pass that are open when it starts."""
    is_whole: bool = True
    """Whether nothing that was ever written is missing; if it is, this peer votes only later."""


@dataclass(frozen=True, slots=True)
class MemberConfig:
    """What a member is told once: who it is, and how its run works."""

    keys: Keys
    join: Join
    """Its request to take part; each one that is sent gets a newer nonce."""
    distillation: DistillationConfig
    checker: SignatureChecker
    clock_offset_ms: int
    """From the driver's clock to this machine's wall clock."""
    apply_to: Apply | None = None
    """Another way to compute the same next state; for a simulation that shares the work."""
    timeouts: Timeouts = field(default_factory=Timeouts)


class Member:
    """Agreement, rounds, parameters and membership, and how they move each other."""

    def __init__(
        self, setting: MemberConfig, state: State, history: RoundHistory, written: PersistedState
    ) -> None:
        keys, join = setting.keys, setting.join
        self.history = history
        """What was settled; the driver reads it while it applies rounds."""
        self._me: PeerId = keys.peer
        self._ticket = join.ticket
        self._written = written
        self.mempool = Mempool(state)
        """What was heard and is not settled yet."""
        self._run = FollowedRun(
            state,
            self._me,
            keys.sign,
            self.mempool.statements,
            setting.clock_offset_ms,
            setting.apply_to,
        )
        self._run.steps = {}
        core = Agreement(
            self._run, keys, setting.checker, setting.timeouts, Memory(written.is_whole)
        )
        self._actions = actions = Actions(keys, self.mempool)
        self._progress: tuple[object, ...] = ()
        """Changes when what was said before is of no use any more."""
        self._own = OwnParameters(history, is_trainer=Role.TRAINER in join.roles)
        self._distillation = Distillation(self._me, setting.distillation, self.mempool, actions)
        self._rounds = Rounds(
            self._me, self._own, self._distillation, written.commitments, self.mempool, actions
        )
        self._audits = AuditDuties(self._me, self.mempool, actions)
        self._membership = Membership(self._me, join, setting.clock_offset_ms, self._own, actions)
        self._voting = Voting(self._me, self._run, core, self.mempool, actions)

    # What may be asked

    @property
    def state(self) -> State:
        """The state at the head of the log."""
        return self._run.state

    @property
    def view(self) -> View:
        """Where the height being decided stands."""
        return self._voting.view

    @property
    def awaited(self) -> tuple[PeerId, ...]:
        """Those who have to come back before anything is decided, or some of them."""
        return self._voting.find_awaited()

    @property
    def is_finished(self) -> bool:
        """Whether the run is over."""
        return self.state.phase is Phase.FINISHED

    @property
    def is_behind(self) -> bool:
        """Whether our last batch came too late. After a few of these the log gives us no more."""
        me = self.state.find_member(self._me)
        return me is not None and me.missed_rounds > 0

    def is_member(self, peer: PeerId) -> bool:
        """Whether this peer may say something about the run."""
        return self._run.is_member(peer)

    def is_open(self, index: RoundIndex) -> bool:
        """Whether work for this round is still of use."""
        return self._rounds.is_open(index)

    # What happens

    def start(self, now_ms: int) -> list[Effect]:
        """Stand where we stood, and take up what the run asks for."""
        self._set_time(now_ms)
        genesis = self.state.genesis
        statements = [one for one in self._written.statements if one.own.is_of(genesis)]
        steps = self._voting.restore(statements)
        self._follow(steps)
        if self.state.phase is Phase.WARMUP:  # the others may wait for what only we have
            self._store_for(self.state.entrants)
        self._take_up()
        self._voting.look_soon()
        return self._finish()

    def handle(self, event: Input, now_ms: int) -> list[Effect]:
        """Everything that follows from one input, to be carried out in this order."""
        self._set_time(now_ms)
        match event:
            case MessageReceived(envelope):
                if not self._on_message(envelope):
                    return []
            case TimerFired():
                self._actions.fire()
                self._follow(self._voting.on_time())
            case BlobHeld() | BlobRefused() | BlobMissing():
                self._on_blob(event)
            case BlocksReceived(blocks):
                self._follow([step for one in blocks for step in self._voting.on_block(one)])
            case HeightTold(peer, height):
                self._follow(self._voting.on_height(peer, height))
            case UpdateTrained(commitment) | TargetsMade(commitment):
                self._rounds.commit(commitment)
            case SuspectFound():
                self._audits.on_found(event)
            case WorkRepeated():
                self._audits.on_repeated(event)
            case ParametersChanged() | ParametersRecounted():
                self._on_parameters(event)
            case LeaveRequested(reason):
                self._membership.leave(self.state, reason)
        return self._finish()

    def _set_time(self, now_ms: int) -> None:
        self._actions.now_ms = now_ms
        self.mempool.time_ms = self._run.wall_ms(now_ms)

    def _on_message(self, envelope: Envelope) -> bool:
        """Whether anything may follow from it; most of what gossip brings is known."""
        if not envelope.is_of(self.state.genesis):
            return False  # said when the run was begun before, with the same configuration
        if isinstance(envelope.message, (Vote, Proposal)):
            if envelope.sender == self._me or not self._voting.take(envelope):
                return False
            self._follow(self._voting.pass_on())
            return True
        if not self.mempool.take(envelope):
            return isinstance(envelope.message, Join)  # why it is refused may have to be told
        self._voting.look_soon()
        if isinstance(envelope.message, Commitment):
            self._rounds.on_commitment(as_signed(envelope))
        elif isinstance(envelope.message, Verdict):
            self._audits.take_up(self.state)
        return True

    def _on_blob(self, event: BlobHeld | BlobRefused | BlobMissing) -> None:
        match event:
            case BlobHeld():
                self._rounds.on_held(event)
            case BlobRefused():
                self._rounds.on_refused(event)
            case BlobMissing():
                self._rounds.on_missing(event)

    def _on_parameters(self, event: ParametersChanged | ParametersRecounted) -> None:
        if isinstance(event, ParametersRecounted):  # by somebody else's updates, in a copy
            self._membership.say_recounted(self.state, event)
            return
        self._own.note(event)
        self._compare_with_log()
        self._rounds.on_parameters()
        self._membership.take_up(self.state)

    def _finish(self) -> list[Effect]:
        for refused in self.mempool.refused_joins.take():
            self._actions.do(Report(refused))
        if self._actions.has_said:
            self._voting.look_soon()
        self._actions.arm(self._voting.next_deadline())
        return self._actions.take_effects()

    # What decided blocks change

    def _follow(self, steps: Sequence[AppendBlock]) -> None:
        """Take up what the log asks for now, once for all the blocks that were decided."""
        if not steps:
            return
        self._run.follow_clock(self._actions.now_ms)
        for step in steps:
            self.history.on_state(step.after)
            if step.after.closed_count > step.before.closed_count:
                self._actions.do(ApplyRounds())
            self._compare_with_log()
            if step.after.phase is not step.before.phase:
                self._on_phase(step.before, step.after)
        self.mempool.forget_before(self.state)
        self._stop_if_unwelcome()
        self._take_up()
        self._voting.look_soon()

    def _on_phase(self, before: State, after: State) -> None:
        """An epoch ends or begins: parameters rest, and others may need them."""
        if before.phase is Phase.COOLDOWN:
            self._store_for(after.applicants)
            self._actions.do(Evaluate(is_last=after.phase is Phase.FINISHED))
        elif after.phase is Phase.WARMUP:
            self._store_for(after.entrants)

    def _store_for(self, joining: Sequence[Applicant]) -> None:
        self._actions.do(StoreParameters(frozenset(Tier(one.join.tier) for one in joining)))

    def _compare_with_log(self) -> None:
        """Look whether the roots agreed on are ours; if not, have the others' parameters."""
        found = self._own.find_difference()
        if found is not None:
            self._actions.do(Report(found))
            self._actions.do(ReplaceParameters())
            self._own.lose()

    def _stop_if_unwelcome(self) -> None:
        """Stop if this peer was ejected or its invitation has lapsed: it would wait for ever."""
        try:
            self.state.roster.require_welcome(self._me, self._ticket, self.state.time_ms)
        except Rejected as rejected:
            self._actions.do(Stop(rejected))

    def _take_up(self) -> None:
        state = self.state
        self._rounds.take_up(state)
        self._audits.take_up(state)
        self._membership.take_up(state)
        progress = (state.phase, state.epoch, state.closed_count)
        if progress != self._progress:
            self._progress = progress
            self._actions.after(REPEAT_MS, self._repeat, progress)

    def _repeat(self, progress: tuple[object, ...]) -> None:
        """Say again what was said, if there was no progress meanwhile."""
        if progress != self._progress:
            return
        rounds, membership = self._rounds.list_repeats(), self._membership.list_repeats(self.state)
        for envelope in (*rounds, *membership):
            self._actions.do(Send(envelope, is_repeat=True))
        self._take_up()
        self._voting.look_soon()
        self._actions.after(REPEAT_MS, self._repeat, progress)
