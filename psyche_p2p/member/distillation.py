"""Distillation within a round: producing teacher targets, and waiting for them.

A teacher commits to its targets as to an update, under the student's batch, and the student's
update names that commitment. A student trains once valid targets arrive, and never without them:
it waits until the round closes, and gives up the run if every teacher keeps failing it.
"""

from dataclasses import replace

from psyche_p2p.common import events
from psyche_p2p.common.errors import Unavailable
from psyche_p2p.common.ids import EpochIndex, PeerId, RoundIndex, short_id
from psyche_p2p.config import DistillationConfig
from psyche_p2p.coordinator import Signed, State
from psyche_p2p.coordinator.assignment import list_teachers
from psyche_p2p.coordinator.mempool import Mempool
from psyche_p2p.coordinator.state.schedule import needs_targets
from psyche_p2p.member.actions import Actions
from psyche_p2p.member.effects import FetchTargets, Report, Stop, Train
from psyche_p2p.wire import Commitment, SignedCommitment
from psyche_p2p.wire.records import OpenRound, Slot

MAX_UNTAUGHT_ROUNDS = 6
"""The number of consecutive rounds without targets after which a student stops.

It stops only once every teacher has failed it in one of those rounds.
"""


def is_student(config: DistillationConfig, opened: OpenRound, slot: Slot) -> bool:
    """Return True if this slot's trainer needs teacher targets."""
    is_smaller = slot.tier > 0
    return is_smaller and not opened.has_distillation_ended and needs_targets(config, opened.round)


class DistillationDuties:
    """This peer as a teacher and as a student."""

    def __init__(
        self, me: PeerId, config: DistillationConfig, mempool: Mempool, actions: Actions
    ) -> None:
        self._me = me
        self._config = config
        self._mempool = mempool
        self._actions = actions
        self._waiting: dict[RoundIndex, Train] = {}
        """Our batches that wait for their targets."""
        self._ready: dict[RoundIndex, Train] = {}
        """Our batches that wait only for an earlier round's batch."""
        self._fetching: set[RoundIndex] = set()
        self._failures: list[PeerId | None] = []
        """The teacher of each round since we last had valid targets."""

    def list_student_slots(self, opened: OpenRound) -> list[Slot]:
        """Return the slots of a round for which this peer is the teacher."""
        return [
            slot
            for slot in opened.slots
            if slot.teacher == self._me and is_student(self._config, opened, slot)
        ]

    def learn(self, epoch: EpochIndex, opened: OpenRound, slot: Slot) -> None:
        """Train one of our batches: at once, or when its targets arrive."""
        train = Train(epoch, opened, slot, None)
        if not is_student(self._config, opened, slot):
            self._ready[opened.round] = train
            self._train_in_order()
            return
        self._waiting[opened.round] = train
        for signed in list(self._mempool.commitments_of(opened.round)):
            self.take(signed)

    def take(self, signed: Signed) -> None:
        """Fetch what a peer has committed to, if it is the targets that we wait for."""
        commitment: Commitment = signed.message
        train = self._waiting.get(commitment.round)
        if train is None or commitment.round in self._fetching:
            return
        if (train.slot.batch, train.slot.teacher) == (commitment.batch, signed.sender):
            self._fetching.add(commitment.round)
            self._actions.do(FetchTargets(signed, train.opened.lookahead))

    def on_held(self, signed: Signed) -> None:
        """Handle targets that were fetched and are valid."""
        if (train := self._waiting.pop(signed.message.round, None)) is not None:
            commitment = SignedCommitment(signed.message, signed.signature)
            self._ready[train.opened.round] = replace(train, targets_commitment=commitment)
            self._failures.clear()
            self._train_in_order()

    def on_missing(self, signed: Signed) -> None:
        """Handle a failed fetch; the next poll retries it."""
        self._fetching.discard(signed.message.round)

    def on_refused(self, signed: Signed, reason: str) -> None:
        """Handle invalid targets: report their teacher, and skip the round."""
        commitment: Commitment = signed.message
        fault = f"round {commitment.round}: targets for batch {commitment.batch}: {reason}"
        self._actions.do(Report(events.PeerFaulted(signed.sender, fault)))
        self._skip(commitment.round)

    def on_closed(self, state: State) -> None:
        """Give up the rounds that have closed, and the run if no teacher is of any use."""
        for index in [index for index in self._waiting if index < state.closed_count]:
            self._skip(index)
        self._fetching.intersection_update(self._waiting)
        count = len(self._failures)
        teachers = list_teachers(state)
        if count >= MAX_UNTAUGHT_ROUNDS and set(self._failures).issuperset(teachers):
            names = ", ".join(map(short_id, teachers)) or "any teacher"
            cause = f"no valid targets from {names} in {count} rounds in a row"
            self._actions.do(Stop(Unavailable(cause, "see the teachers' logs, and start again")))

    def _skip(self, index: RoundIndex) -> None:
        if (train := self._waiting.pop(index, None)) is None:
            return
        teacher = train.slot.teacher
        self._failures.append(teacher)
        if len(self._failures) == 1:  # a streak of such rounds is reported once
            cause = "the round had no teacher"
            if teacher:
                cause = f"the teacher {short_id(teacher)} sent no valid targets in time"
            self._actions.do(Report(events.Idle(index, "no targets", cause, "")))
        self._train_in_order()

    def _train_in_order(self) -> None:
        """Start ready batches in round order: a look-ahead needs the previous update."""
        for index in sorted(self._ready):
            if all(index < waiting for waiting in self._waiting):
                self._actions.do(self._ready.pop(index))
