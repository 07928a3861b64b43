"""A member's work in the open rounds: train, hold what others trained, attest what is held."""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable
from dataclasses import dataclass, field
from statistics import fmean
from typing import TypeAlias

from psyche_p2p import events
from psyche_p2p.coordinator import Signed, State, order_blobs
from psyche_p2p.coordinator.mempool import Mempool
from psyche_p2p.coordinator.rounds import count_awaited, list_expected
from psyche_p2p.coordinator.state.rules import MAX_TRANSFER_PERCENT, find_size_fault
from psyche_p2p.coordinator.state.signed import as_signed
from psyche_p2p.ids import BatchInterval, BlobHash, EpochIndex, PeerId, RoundIndex
from psyche_p2p.member.actions import Actions
from psyche_p2p.member.distillation import Distillation
from psyche_p2p.member.effects import (
    FetchUpdate,
    ForgetRounds,
    MakeTargets,
    PersistCommitments,
    Report,
)
from psyche_p2p.member.inputs import BlobHeld, BlobMissing, BlobRefused, Roots
from psyche_p2p.member.parameters import OwnParameters
from psyche_p2p.wire import Attestation, AttestedBlob, Commitment, Envelope
from psyche_p2p.wire.records import OpenRound, Slot, Trust

PATIENCE_MS = 2000
"""A witness that still lacks blobs says after this long what it holds."""
JUDGED_ROUNDS = 8
"""A line is judged by the middle one of so many rounds: one that was disturbed says nothing."""
SPARED_S = 1.0
"""So much of a transfer is the way, not the line: to agree on a round takes about as long."""
PROMISED_ROUNDS = 16
"""How far back commitments are remembered: far more rounds than are ever open at once."""
_Contribution: TypeAlias = tuple[PeerId, BatchInterval]
_Batch: TypeAlias = tuple[EpochIndex, RoundIndex, BatchInterval]


@dataclass(slots=True)
class _Round:
    """What we know and said of one open round."""

    opened: OpenRound
    opened_ms: int
    held: dict[tuple[BatchInterval, PeerId], Signed] = field(default_factory=dict)
    """The commitments whose updates are here and good, ours included."""
    first: dict[_Contribution, BlobHash] = field(default_factory=dict)
    """What each trainer or teacher committed to first: a second is misconduct, not work."""
    looked_at: set[_Contribution] = field(default_factory=set)
    """Updates that are being fetched, or were refused: what is wrong will not get better."""
    spent_s: list[tuple[float, float]] = field(default_factory=list)
    """How long it took to fetch, and then to check, what others contributed."""
    came_s: list[tuple[float, float]] = field(default_factory=list)
    """How long each update was on its way, ours not at all, and how long it was trained."""
    attested_count: int = -1
    """How many updates our last word of the round names; -1 if nothing was said that stands."""
    said: dict[object, Envelope] = field(default_factory=dict)
    held_ms: int = 0
    """When the last update was held."""
    needed_ms: list[int] = field(default_factory=list)
    """How long each update took, from the moment that its trainer could begin."""
    slots: dict[tuple[BatchInterval, PeerId], Slot] = field(init=False)
    """By batch and trainer: what is no slot's is of no use."""

    def __post_init__(self) -> None:
        self.slots = {(slot.batch, slot.trainer): slot for slot in self.opened.slots}


class _Pace:
    """Measures what a round needs if nobody waits for its slowest trainers, as many as may lie.

    A trainer's time counts from the moment that it could begin, and does not grow because somebody
    else kept the round before open.
    """

    def __init__(self) -> None:
        self._done_ms: dict[PeerId, int] = {}
        """When the last update of each trainer was held."""
        self._closed_ms = 0
        self._agreements_ms: deque[int] = deque(maxlen=3)
        """How long it took to agree on each of the last complete rounds."""

    def on_held(self, found: _Round, slot: Slot, now_ms: int) -> None:
        """An update of the round is here. Only trusted trainers set the pace."""
        found.held_ms = now_ms
        if slot.trust is Trust.TRUSTED:
            began_ms = max(found.opened_ms, self._done_ms.get(slot.trainer, 0))
            found.needed_ms.append(now_ms - began_ms)
            self._done_ms[slot.trainer] = now_ms

    def on_closed(self, found: _Round | None, now_ms: int) -> None:
        """The next round is the oldest open one now."""
        if found is not None and len(found.held) == len(found.slots):
            self._agreements_ms.append(now_ms - max(found.held_ms, self._closed_ms))
        self._closed_ms = now_ms

    def measure_ms(self, found: _Round) -> int:
        """What an attestation says of the round; 0 while it is not known."""
        awaited = count_awaited(found.opened)
        if len(found.needed_ms) < awaited:
            return 0
        needed_ms = sorted(found.needed_ms)[awaited - 1]
        return max(1, needed_ms + min(self._agreements_ms, default=needed_ms))


class _Line:
    """Measures how long updates take to come here, of the time that a usual batch takes to train.

    Without the slowest to come and the slowest to train, as many as may lie.
    """

    def __init__(self) -> None:
        self._percents: deque[int] = deque(maxlen=JUDGED_ROUNDS)

    @property
    def transfer_percent(self) -> int:
        """What an attestation says; 0 while it is not known."""
        known = sorted(self._percents)
        return known[len(known) // 2] if known else 0

    def on_closed(self, found: _Round) -> None:
        """Learn from a round, unless it was closed without what can be awaited."""
        awaited = count_awaited(found.opened)
        if not 0 < awaited <= len(found.came_s):
            return
        fetched_s, trained_s = (sorted(one)[awaited - 1] for one in zip(*found.came_s, strict=True))
        batches = found.opened.stretch * max(0.0, fetched_s - SPARED_S) / trained_s
        self._percents.append(min(max(1, round(100 * batches)), MAX_TRANSFER_PERCENT))


class Rounds:
    """Trains, holds, attests, as long as a round is open.

    Training is not repeatable: a trainer's private memory dies with its process. Whoever committed
    to a batch, was killed, and trained it again would commit to something else, and that is
    misconduct that everyone can prove. So commitments are written down before they are said, and
    who has committed says the same again. Who has lost what it wrote contributes nothing until all
    rounds are closed that it may have committed to.
    """

    _state: State

    def __init__(
        self,
        me: PeerId,
        own: OwnParameters,
        distillation: Distillation,
        promised: Iterable[Commitment] | None,
        mempool: Mempool,
        actions: Actions,
    ) -> None:
        self._me = me
        self._own = own
        self._distillation = distillation
        self._promised = {_batch_of(one): one for one in promised or ()}
        self._is_forgetful = promised is None
        self._forgotten_before = RoundIndex(0)
        """Nothing may be said anew while a round before this one is open."""
        self._mempool = mempool
        self._actions = actions
        self._rounds: dict[RoundIndex, _Round] = {}
        self._epoch = EpochIndex(0)
        self._closed_count = RoundIndex(0)
        self._root_count = 0
        """How many roots the log expects in what we attest; it changes when we become a member."""
        self._pace = _Pace()
        self._line = _Line()

    def take_up(self, state: State) -> None:
        """Forget the rounds that were closed, and begin those that were opened."""
        self._epoch = state.epoch
        self._state = state
        if state.closed_count > self._closed_count:
            closed = self._rounds.get(self._closed_count)
            self._pace.on_closed(closed, self._actions.now_ms)
            if closed is not None:
                self._line.on_closed(closed)
            self._forget_before(state)
        self._closed_count = state.closed_count
        if self._is_forgetful:
            self._is_forgetful, self._forgotten_before = False, state.next_round
        had_count, self._root_count = self._root_count, state.root_count_of(self._me)
        for found in self._rounds.values():
            if self._root_count != had_count:
                found.attested_count = -1
            self._drop_convicted(found)
        for opened in state.open_rounds:
            if opened.round not in self._rounds:
                self._rounds[opened.round] = _Round(opened, self._actions.now_ms)
                self._begin(self._rounds[opened.round])

    def is_open(self, index: RoundIndex) -> bool:
        """Whether it is any use to train for this round."""
        return index in self._rounds

    def list_repeats(self) -> list[Envelope]:
        """What was said of the open rounds, and perhaps not heard."""
        return [envelope for one in self._rounds.values() for envelope in one.said.values()]

    # Ours

    def _begin(self, found: _Round) -> None:
        """Contribute, and look at what others said."""
        if self._closed_count >= self._forgotten_before:
            self._contribute(found)
        self._look_at_known(found)
        self._attest_if_complete(found)
        self._actions.after(PATIENCE_MS, self._attest_late, found.opened.round)

    def _contribute(self, found: _Round) -> None:
        """Teach first, for students wait for it; then train."""
        opened = found.opened
        lessons = self._distillation.list_lessons(opened)
        batches = tuple(slot.batch for slot in lessons)
        for slot in lessons:
            if not self._say_again(found, slot):
                self._actions.do(MakeTargets(self._epoch, opened.round, slot.batch, batches))
        for slot in opened.slots:
            if slot.trainer == self._me and not self._say_again(found, slot):
                self._distillation.learn(self._epoch, opened, slot)

    def _say_again(self, found: _Round, slot: Slot) -> bool:
        """Whether we committed to this batch in an earlier life: then that stands."""
        promised = self._promised.get((self._epoch, found.opened.round, slot.batch))
        if promised is not None:
            self.commit(promised)
        return promised is not None

    def commit(self, commitment: Commitment) -> None:
        """Our update for a batch, or our targets for a student's, are on our disk: say so."""
        found = self._rounds.get(commitment.round)
        if found is None:
            return
        if _batch_of(commitment) not in self._promised:
            first = commitment.round - PROMISED_ROUNDS
            self._promised = {k: v for k, v in self._promised.items() if v.round >= first}
            self._promised[_batch_of(commitment)] = commitment
            self._actions.do(PersistCommitments(tuple(self._promised.values())))
        envelope = self._actions.say(self._promised[_batch_of(commitment)])
        found.said[commitment.batch] = envelope
        if (commitment.batch, self._me) in found.slots:
            self._hold(found, as_signed(envelope))

    # Others'

    def on_commitment(self, signed: Signed) -> None:
        """A trainer's contribution, or a teacher's targets: have it fetched and checked, once."""
        commitment: Commitment = signed.message
        found = self._rounds.get(commitment.round)
        if found is None or commitment.epoch != self._epoch or signed.sender == self._me:
            return
        about, key = (commitment.batch, signed.sender), (signed.sender, commitment.batch)
        if found.first.setdefault(key, commitment.blob_hash) != commitment.blob_hash:
            return
        slot = found.slots.get(about)
        if slot is None:
            self._distillation.take(signed, found.opened)
            return
        if about in found.held or key in found.looked_at:
            return
        found.looked_at.add(key)
        fault = find_size_fault(self._state.rules, commitment.size_bytes)
        if fault:
            self._accuse(signed, fault)
        else:
            self._actions.do(FetchUpdate(signed, found.opened, slot))

    def on_held(self, event: BlobHeld) -> None:
        """A blob is here, and it is good."""
        signed = event.signed
        found = self._rounds.get(signed.message.round)
        if found is None:
            return
        if (signed.message.batch, signed.sender) not in found.slots:
            self._distillation.on_held(signed)
            return
        found.spent_s.append((event.fetch_s, event.check_s))
        self._hold(found, signed, event.fetch_s)

    def on_missing(self, event: BlobMissing) -> None:
        """A blob could not be had; the next look asks again."""
        signed = event.signed
        found = self._rounds.get(signed.message.round)
        if found is not None:
            found.looked_at.discard((signed.sender, signed.message.batch))
            self._distillation.on_missing(signed)

    def on_refused(self, event: BlobRefused) -> None:
        """A blob is no good: name who committed to it."""
        signed, reason = event.signed, event.reason
        commitment: Commitment = signed.message
        found = self._rounds.get(commitment.round)
        if found is None:
            return
        if (commitment.batch, signed.sender) in found.slots:
            self._accuse(signed, reason)
            return
        refusal = self._distillation.on_refused(signed, found.opened, reason)
        if refusal is not None:
            found.said[refusal] = self._actions.say(refusal)
            self._attest_if_complete(found)

    def _accuse(self, signed: Signed, reason: str) -> None:
        fault = f"round {signed.message.round}: {reason}"
        self._actions.do(Report(events.PeerFaulted(signed.sender, fault)))

    def _look_at_known(self, found: _Round) -> None:
        for signed in list(self._mempool.commitments_of(found.opened.round)):
            self.on_commitment(signed)

    def _hold(self, found: _Round, signed: Signed, fetched_s: float = 0.0) -> None:
        if self._mempool.is_convicted(signed.sender):
            return
        commitment: Commitment = signed.message
        found.held.setdefault((commitment.batch, signed.sender), signed)
        slot = found.slots[commitment.batch, signed.sender]
        if slot.trust is Trust.TRUSTED:
            tokens = commitment.batch.size * self._state.rules.sequence_length
            found.came_s.append((fetched_s, tokens / max(1, commitment.tokens_per_s)))
        self._pace.on_held(found, slot, self._actions.now_ms)
        self._attest_if_complete(found)

    # What we say of a round

    def _drop_convicted(self, found: _Round) -> None:
        """Attest again without the work of who was convicted meanwhile.

        It may have shown every witness another update. Then no proposer knows them all, and what we
        say of everybody's work could not stand in a block as long as it names one of them.
        """
        held = {k: v for k, v in found.held.items() if not self._mempool.is_convicted(v.sender)}
        if len(held) < len(found.held):
            found.held, found.attested_count = held, -1
        self._attest_if_complete(found)

    def on_parameters(self) -> None:
        """Our parameters moved: what we hold may be attested now."""
        for found in self._rounds.values():
            self._attest_if_complete(found)

    def _attest_if_complete(self, found: _Round) -> None:
        """Attest once nothing more is waited for, and again if more comes."""
        if len(found.held) == found.attested_count:
            return
        held = {batch for batch, _ in found.held}
        slots, has_refused = found.opened.slots, self._distillation.has_refused
        excused = {
            index for index, slot in enumerate(slots) if has_refused(found.opened.round, slot.batch)
        }
        _, expected = list_expected(self._state, found.opened, excused)
        if all(slots[index].batch in held for index in expected):
            self._attest(found)

    def _attest_late(self, index: RoundIndex) -> None:
        """Something is missing: say what is there, and look again.

        If nothing has come for long, say that: else everybody would seem to be gone.
        """
        found = self._rounds.get(index)
        if found is not None:
            waited_ms = self._actions.now_ms - found.opened_ms
            if found.held or 2 * waited_ms >= self._state.rules.max_round_ms:
                self._attest(found)
            self._look_at_known(found)
            self._actions.after(PATIENCE_MS, self._attest_late, index)

    def _attest(self, found: _Round) -> None:
        """Say what we hold of a round, and which parameters we reached before it opened."""
        opened, held = found.opened, found.held
        reached = self._find_reached(opened)
        is_new = len(held) > found.attested_count
        if self._me not in opened.committee or reached is None or not is_new:
            return
        found.attested_count = len(held)
        blobs = (
            AttestedBlob(batch, sender, signed.message.blob_hash, signed.message.payload_hash)
            for (batch, sender), signed in held.items()
        )
        statement = Attestation(
            self._epoch,
            opened.round,
            order_blobs(blobs),
            *reached,
            self._pace.measure_ms(found),
            self._line.transfer_percent,
        )
        found.said[Attestation] = self._actions.say(statement)
        fetched, checked = zip(*found.spent_s or [(0.0, 0.0)], strict=True)
        report = events.Attested(
            round=opened.round,
            held=len(held),
            slots=len(opened.slots),
            fetch_s=round(fmean(fetched), 4),
            check_s=round(fmean(checked), 4),
        )
        self._actions.do(Report(report))

    def _find_reached(self, opened: OpenRound) -> tuple[RoundIndex, Roots] | None:
        """The parameters this round's training began with, which all can have reached by now.

        Whoever is behind names what it has; whoever does not know what it has says nothing.
        """
        begun = RoundIndex(
            max(self._state.rules.first_round, opened.round - self._state.rules.pipeline_depth)
        )
        for param_round in (begun, self._own.applied):
            roots = self._own.vouched_at(param_round, self._root_count)
            if roots is not None and param_round <= self._closed_count:
                return param_round, roots
        return None

    def _forget_before(self, state: State) -> None:
        """Drop the closed rounds, and fetch on only the work that they name."""
        first = state.closed_count
        self._rounds = {index: one for index, one in self._rounds.items() if index >= first}
        self._distillation.forget_before(first)
        wanted = {one.blob_hash for closed in state.closed_rounds for one in closed.work}
        self._actions.do(ForgetRounds(first, wanted))


def _batch_of(commitment: Commitment) -> _Batch:
    return commitment.epoch, commitment.round, commitment.batch
