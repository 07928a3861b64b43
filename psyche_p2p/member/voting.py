"""A member's part in agreement: what it hears handed to the core, and when a block is due."""

from __future__ import annotations

from collections.abc import Sequence

from psyche_p2p import events
from psyche_p2p.consensus import (
    Agreement,
    Broadcast,
    Decided,
    EvidenceFound,
    FellBehind,
    Halted,
    Persist,
    WalRecord,
)
from psyche_p2p.consensus.run_application import RunApplication
from psyche_p2p.coordinator import State, compute_quorum
from psyche_p2p.coordinator.committee import get_present
from psyche_p2p.coordinator.mempool import Mempool
from psyche_p2p.coordinator.misconduct import make_ejection
from psyche_p2p.coordinator.proposal import is_door_open
from psyche_p2p.coordinator.rounds import grace_ms
from psyche_p2p.errors import StorageError
from psyche_p2p.ids import Height, PeerId, RoundIndex, View
from psyche_p2p.member.actions import Actions
from psyche_p2p.member.effects import AppendBlock, AskForBlocks, Report, Send, Stop
from psyche_p2p.wire import Block, DecidedBlock, Envelope, Phase
from psyche_p2p.wire.envelope import Outcome
from psyche_p2p.wire.records import OpenRound

LOOK_AGAIN_MS = 1000
PROPOSER_LOOK_MS = 5
OTHERS_LOOK_MS = 600
_MOMENT = 4  # the part of a round's usual time that the slowest witnesses get beyond a quorum's
MAX_BACK_DATED_MS = 1000
"""Or a quarter of a round's usual time: a block that is much older than what it settles would leave
the slower trainers no time in the next round."""


class FollowedRun(RunApplication):
    """The run's application, which keeps each step until its block is handed on."""

    steps: dict[Height, tuple[State, State]]
    witnessed: tuple[RoundIndex | None, int] = (None, 0)
    """Since when a quorum holds everything of a round."""

    def find_untimely(self, block: Block, now_ms: int) -> str | None:
        opened = self.state.head_round
        if opened is not None:
            index, since_ms = self.witnessed
            due_ms = self.wall_ms(since_ms if index == opened.round else now_ms)
            if due_ms - block.time_ms > max(
                MAX_BACK_DATED_MS, self.state.usual_round_ms // _MOMENT
            ):
                return f"its time is {due_ms - block.time_ms} ms before it was due"
        return super().find_untimely(block, now_ms)

    def apply_block(self, block: Block) -> None:
        before = self.state
        super().apply_block(block)
        self.steps[block.height] = (before, self.state)


class Voting:
    """Drives one core; each input answers with the blocks that it decided, in order."""

    def __init__(
        self, me: PeerId, run: FollowedRun, core: Agreement, mempool: Mempool, actions: Actions
    ) -> None:
        self._me = me
        self._run = run
        self._core = core
        self._mempool = mempool
        self._actions = actions
        self._look_ms: int | None = None
        self._due_height = Height(0)
        self._worth_since = (Height(0), 0)
        self._not_due_until_ms: int | None = 0
        """Nothing was due, and only news will change that before then; None: only news."""

    @property
    def view(self) -> View:
        """The view of the height being decided."""
        return self._core.state.view

    def find_awaited(self) -> tuple[PeerId, ...]:
        """Whoever is silent, where a block is due that cannot be decided without some of them."""
        state = self._core.state
        heard = [
            one for one in state.committee.members if one == self._me or state.votes.has_heard(one)
        ]
        if not state.is_active or len(heard) >= state.committee.quorum:
            return ()
        return tuple(one for one in state.committee.members if one not in heard)

    def next_deadline(self) -> int | None:
        """When `on_time` has something to do next."""
        deadline = self._core.next_deadline()
        if deadline is None or (self._look_ms is not None and self._look_ms < deadline):
            return self._look_ms
        return deadline

    def restore(self, records: Sequence[WalRecord]) -> list[AppendBlock]:
        """Stand where the write-ahead log says we stood."""
        self._core.restore(records, self._actions.now_ms)
        return self.pass_on()

    def take(self, envelope: Envelope) -> bool:
        """Hand in a proposal or vote of somebody else; whether there may be effects to pass on."""
        verdict = self._core.on_message(envelope, self._actions.now_ms)
        return verdict.outcome is Outcome.ACCEPT or self._core.has_effects

    def on_block(self, decided: DecidedBlock) -> list[AppendBlock]:
        """A decided block from somebody who had it."""
        self._core.on_decided(decided, self._actions.now_ms)
        return self.pass_on()

    def on_height(self, peer: PeerId, height: Height) -> list[AppendBlock]:
        """A member told us itself which height it is deciding."""
        self._core.on_heard(peer, height)
        return self.pass_on()

    def on_time(self) -> list[AppendBlock]:
        """Act on deadlines that have passed, and look for a block if it is time to."""
        now_ms = self._actions.now_ms
        self._core.on_timer(now_ms)
        if self._look_ms is not None and self._look_ms <= now_ms:
            self._look_ms = None
            self._look(now_ms)
        return self.pass_on()

    # Looking whether a block is due

    def look_soon(self) -> None:
        """Something is new: see, in a moment, whether the next block is due."""
        self._not_due_until_ms = 0
        if self._due_height != self._run.height:
            is_proposer = self._run.proposer(View(0)) == self._me
            delay_ms = PROPOSER_LOOK_MS if is_proposer else OTHERS_LOOK_MS // 4
            self._look_at(self._actions.now_ms + delay_ms)

    def _look_at(self, time_ms: int) -> None:
        if self._look_ms is None or time_ms < self._look_ms:
            self._look_ms = time_ms

    def _look(self, now_ms: int) -> None:
        if self._due_height == self._run.height or self._run.state.phase is Phase.FINISHED:
            return
        if not self._core.is_voting:
            self._look_at(now_ms + LOOK_AGAIN_MS)  # it may get its vote back at this height
        elif not self._is_worth_looking(now_ms):
            due_ms = self._run.next_due_ms(now_ms)
            self._look_at(min(due_ms or now_ms + LOOK_AGAIN_MS, now_ms + LOOK_AGAIN_MS))
        elif self._is_our_turn_to_look(now_ms) and self._is_due(now_ms):
            self._due_height = self._run.height
            self._core.on_due(now_ms)
        else:
            self._look_at(now_ms + OTHERS_LOOK_MS)

    def _is_due(self, now_ms: int) -> bool:
        """Whether there is something to decide: a costly question, not asked twice in vain."""
        if self._not_due_until_ms is None or now_ms < self._not_due_until_ms:
            return False
        is_due = self._run.is_due(now_ms)
        self._not_due_until_ms = self._run.next_due_ms(now_ms)
        if not self._run.state.usual_round_ms:  # what the first round's witnesses say sets its time
            self._not_due_until_ms = now_ms + LOOK_AGAIN_MS
        self._worth_since = (self._run.height, now_ms)
        return is_due

    def _is_our_turn_to_look(self, now_ms: int) -> bool:
        """The proposer looks at once, the others when it did not speak within a while.

        Looking costs as much as proposing, and the others only need it to start their timers.
        """
        if self._run.proposer(View(0)) == self._me:
            return True
        height, since_ms = self._worth_since
        if height != self._run.height:
            self._worth_since = (self._run.height, now_ms)
            return False
        return now_ms - since_ms >= OTHERS_LOOK_MS

    def _is_worth_looking(self, now_ms: int) -> bool:
        """Whether a block may be due, found out cheaply."""
        if self._mempool.has_urgent:
            return True
        is_late = self._run.next_due_ms(now_ms) is None
        state = self._run.state
        if state.phase in (Phase.WAITING_FOR_MEMBERS, Phase.PAUSED):
            return is_late or self._mempool.has_joins
        if state.phase is Phase.WARMUP:
            return is_late or self._mempool.warm_count >= len(state.entrants)
        if state.phase is Phase.TRAIN and state.head_round is not None:
            if self._mempool.has_joins and is_door_open(state, self._run.wall_ms(now_ms)):
                return True
            return is_late or self._is_witnessed(state.head_round, now_ms)
        return is_late

    def _is_witnessed(self, opened: OpenRound, now_ms: int) -> bool:
        """Whether a quorum of witnesses holds everything, and the others had a moment more.

        Closing at the very quorum would for ever leave out the slowest, who would seem silent.
        A round that lacks a contribution is not due before its grace is over.
        """
        state, count = self._run.state, self._mempool.witness_counts.get(opened.round, 0)
        quorum = compute_quorum(len(get_present(state, opened.committee)))
        if count < quorum:
            return False
        waited_ms = self._run.wall_ms(now_ms) - state.head_since_ms
        is_early = waited_ms < grace_ms(state) and state.usual_round_ms > 0
        if is_early and not self._mempool.is_held(opened, quorum):
            return False
        if self._run.witnessed[0] != opened.round:
            self._run.witnessed = (opened.round, now_ms)
        prompt = {one.peer for one in state.voters if one.silent_rounds == 0}
        if count >= len(prompt.intersection(opened.committee)):
            return True
        until_ms = self._run.witnessed[1] + state.usual_round_ms // _MOMENT
        if until_ms > now_ms:
            self._look_at(until_ms)
        return until_ms <= now_ms

    # What the core wants done

    def pass_on(self) -> list[AppendBlock]:
        """Its effects, in their order, as the member's; the blocks among them are returned too."""
        steps = []
        for effect in self._core.take_effects():
            match effect:
                case Persist():
                    self._actions.do(effect)
                case Broadcast(envelope, is_repeat):
                    self._actions.do(Send(envelope, is_repeat))
                case Decided(decided):
                    step = AppendBlock(decided, *self._run.steps.pop(decided.block.height))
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
            self.look_soon()


def _halted(height: Height, reason: str) -> StorageError:
    return StorageError(
        f"a quorum decided what this peer cannot accept at height {height}: {reason}",
        "update this software, or move the run's folder away and start again",
    )
