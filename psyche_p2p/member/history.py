"""The history derived from the log: each round's accepted updates, and the agreed param roots."""

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

from psyche_p2p.common.ids import (
    BlobHash,
    BlockHash,
    EpochIndex,
    Height,
    ParamRoot,
    PeerId,
    RoundIndex,
)
from psyche_p2p.coordinator import UNHELD, State
from psyche_p2p.coordinator.state.intervals import LONGEST
from psyche_p2p.coordinator.state.ledger import Ledger
from psyche_p2p.coordinator.state.roots import find_unconfirmed
from psyche_p2p.member.inputs import Roots
from psyche_p2p.wire.records import ClosedRound, RewindPoint, RewindRound, Slot, UnconfirmedRoot

_KEPT_ROOTS = 512
"""The number of recent rounds whose roots, data position and epoch are kept."""


@dataclass(frozen=True, slots=True)
class AgreedRoots:
    """The agreed param roots after some number of rounds, and the block that settled them."""

    height: Height
    block_hash: BlockHash
    epoch: EpochIndex
    roots: Roots
    first_sample: int
    """The sample after the last one that these parameters have been trained on."""
    tokens: int
    """The tokens of the budget that these parameters have been trained on."""
    accounts: Ledger
    """The points that peers had earned by that block."""


class RoundHistory:
    """Closed rounds and agreed roots, built block by block and pruned to the oldest snapshot."""

    def __init__(self) -> None:
        self._rounds: dict[RoundIndex, ClosedRound] = {}
        self._agreed: dict[RoundIndex, AgreedRoots] = {}
        self._progress: dict[RoundIndex, tuple[int, int]] = {}
        """`first_sample` and `tokens` of `AgreedRoots`, by closed rounds."""
        self._epochs: dict[RoundIndex, EpochIndex] = {}
        self._slots: dict[RoundIndex, tuple[Slot, ...]] = {}
        self._seeds: dict[RoundIndex, BlobHash] = {}
        self._growths: dict[RoundIndex, int] = {}
        self.intervals = LONGEST
        self.known_round = RoundIndex(0)
        """The first round that this history has seen: it may begin at an anchor."""
        self.closed_count = RoundIndex(0)
        """The number of closed rounds."""
        self.start_round = RoundIndex(0)
        """The number of rounds already applied to the run's initial weights."""
        self.rewind_points: tuple[RewindPoint, ...] = ()
        self.rewinds: tuple[RewindRound, ...] = ()
        self.unconfirmed: tuple[UnconfirmedRoot, ...] = ()

    @property
    def agreed_roots(self) -> Mapping[RoundIndex, Roots]:
        """The agreed roots, by number of rounds applied."""
        old = {point.round: point.param_roots for point in self.rewind_points if point.param_roots}
        return old | {param_round: agreed.roots for param_round, agreed in self._agreed.items()}

    def on_state(self, state: State) -> None:
        """Record a state; call with any first one, and then after every block."""
        self.closed_count = state.closed_count
        self.rewind_points = state.rewind_points
        self.rewinds = state.rewinds
        self.unconfirmed = state.unconfirmed
        if not self._progress:  # the first state
            self.start_round = state.rules.first_round
            self.intervals = state.rules.intervals
            self.known_round = state.closed_count
        # A block closes at most one round, so only the newest can be new here.
        if state.closed_rounds and state.closed_rounds[-1].round >= self.known_round:
            closed = state.closed_rounds[-1]
            self._rounds[closed.round] = closed
        self._note_progress(state)
        # a history that begins within an epoch has not seen the rounds that are agreed first
        if state.param_round not in self._agreed and state.param_round in self._progress:
            first_sample, tokens = self._progress[state.param_round]
            self._agreed[state.param_round] = AgreedRoots(
                height=state.height,
                block_hash=state.block_hash,
                epoch=state.epoch,
                roots=state.param_roots,
                first_sample=first_sample,
                tokens=tokens,
                accounts=state.accounts,
            )
            _keep_last(self._agreed)

    def agreement(self, param_round: RoundIndex) -> AgreedRoots | None:
        """Return the agreed roots after this many rounds, or None if the log has none."""
        return self._agreed.get(param_round)

    def tokens_after(self, param_round: RoundIndex) -> int:
        """Return the tokens that this many rounds trained on; 0 if they were pruned."""
        return self._progress.get(param_round, (0, 0))[1]

    def find_position(self, param_round: RoundIndex) -> tuple[int, int] | None:
        """Return the next sample and the trained tokens after this many rounds, unless pruned."""
        return self._progress.get(param_round)

    def is_confirmed(self, param_round: RoundIndex, place: int) -> bool:
        """Return True if signers that vouch have signed root number `place` up to this round."""
        return find_unconfirmed(self.unconfirmed, place, param_round) is None

    def find_disputed(self, ours: Mapping[RoundIndex, Roots]) -> RoundIndex | None:
        """Return the round of our first mismatch with the log, unless a rewind has undone it."""
        difference = self.find_difference(ours)
        if difference is None:
            return None
        param_round, _, _ = difference
        return None if self.is_undone(param_round) else param_round

    @property
    def agreed_through(self) -> RoundIndex:
        """The latest round count for which the log has agreed roots."""
        return next(reversed(self._agreed), RoundIndex(0))

    def find_difference(
        self, ours: Mapping[RoundIndex, Roots]
    ) -> tuple[RoundIndex, ParamRoot, ParamRoot] | None:
        """Return (round, our root, the log's root) for the first mismatch, or None."""
        for param_round, own in ours.items():
            agreed = self._agreed.get(param_round)
            if agreed is None:
                continue
            for mine, theirs in zip(own, agreed.roots, strict=False):  # a smaller model has fewer
                if theirs not in (mine, UNHELD):
                    return param_round, mine, theirs
        return None

    @property
    def first_round(self) -> RoundIndex:
        """The earliest round from which all closed rounds are known here."""
        first = self.closed_count
        while self.round(RoundIndex(first - 1)) is not None:
            first = RoundIndex(first - 1)
        return first

    def find_branch_start(self, index: RoundIndex) -> RoundIndex:
        """Return the first round since the last rewind before this round, or the run's first."""
        starts = (RoundIndex(rewind.round + 1) for rewind in self.rewinds if rewind.round < index)
        return max(starts, default=self.start_round)

    def find_due_rewind(self, applied: RoundIndex) -> RewindRound | None:
        """Return the rewind that weights of `applied` rounds follow next; None to apply a round.

        Weights from before a rewind's point must first reach that point.
        """
        goal = self.closed_count
        for rewind in reversed(self.rewinds):
            if applied <= rewind.round < goal:
                if rewind.to_round <= applied:
                    return rewind
                goal = rewind.to_round
        return None

    def is_undone(self, param_round: RoundIndex) -> bool:
        """Return True if a rewind has discarded the weights after `param_round` rounds."""
        return any(rewind.to_round < param_round <= rewind.round for rewind in self.rewinds)

    def round(self, index: RoundIndex) -> ClosedRound | None:
        """Return a closed round, or None if it is still open or was pruned."""
        return self._rounds.get(index)

    def may_hold(self, trainer: PeerId, last: RoundIndex, *, needs_previous: bool) -> bool:
        """Return False if the log omits an update of round `last`, or the one it builds on."""
        first = last - 1 if needs_previous else last
        for index in range(first, min(last + 1, self.closed_count)):
            closed = self.round(RoundIndex(index))
            if closed is None or all(blob.trainer != trainer for blob in closed.work):
                return False
        return True

    def slots_of(self, index: RoundIndex) -> tuple[Slot, ...]:
        """Return the slots of an open or recent round; empty for any other."""
        return self._slots.get(index, ())

    def count_trained(self, index: RoundIndex, trainer: PeerId) -> int:
        """Return the samples of a trainer's work in a closed round; 0 if there is none."""
        closed = self.round(index)
        work = () if closed is None else closed.work
        return sum(blob.samples for blob in work if blob.trainer == trainer)

    def find_seed(self, first: RoundIndex) -> BlobHash | None:
        """Return the seed of the earliest recent round from `first` on; None until one opens."""
        return next((seed for index, seed in self._seeds.items() if index >= first), None)

    def epoch_of(self, index: RoundIndex) -> EpochIndex | None:
        """Return the epoch in which a round opened, or None if it was pruned."""
        return self._epochs.get(index)

    def growth_of(self, index: RoundIndex) -> int:
        """Return how many configured batches a round had, rounded down; 1 if it was pruned."""
        return self._growths.get(index, 1)

    def forget_before(self, first: RoundIndex) -> RoundIndex:
        """Prune the rounds before `first` that no peer may need.

        Returns the first round whose updates must stay. The records of rounds are small, and stay
        for the longest interval of any run: a slow download of a snapshot needs them all.
        """
        intervals = self.intervals
        needed = min(first, self.closed_count - intervals.kept_rounds)
        # A replay begins at a rewind point before its round, since the trainer may have begun from
        # predicted weights. That point lies further back if the next one was fixed late.
        auditable = self.closed_count - intervals.auditable_rounds
        starts = [point.round for point in self.rewind_points if point.round < auditable]
        if starts and starts[-1] >= auditable - 2 * intervals.point_rounds:
            needed = min(needed, starts[-1])
        known = min(needed, self.closed_count - LONGEST.kept_rounds)
        self._rounds = {index: closed for index, closed in self._rounds.items() if index >= known}
        return RoundIndex(max(0, needed))

    def _note_progress(self, state: State) -> None:
        """Record how far the closed rounds have got in the data, and the open rounds' epoch."""
        # The position before the newest round: the last one noted, or that of a rewind's point.
        is_rewound = bool(state.rewinds) and state.rewinds[-1].round + 1 == state.closed_count
        if is_rewound:
            position = self._progress.get(state.rewinds[-1].to_round)
            sample = state.data_index if position is None else position[0]
        else:
            position = next(reversed(self._progress.values()), None)
            sample = state.rules.first_sample if position is None else position[0]
        accepted = state.closed_rounds[-1].accepted if state.closed_rounds else ()
        for blob in accepted:
            sample = max(sample, blob.batch.end)
        self._progress[state.closed_count] = (sample, state.trained_tokens)
        for opened in state.open_rounds:
            self._epochs[opened.round] = state.epoch
            self._slots[opened.round] = opened.slots
            self._seeds[opened.round] = opened.seed
            self._growths[opened.round] = max(1, opened.samples // state.rules.batch_size)
        _keep_last(self._slots, LONGEST.kept_rounds)
        _keep_last(self._seeds, LONGEST.kept_rounds)
        _keep_last(self._growths)
        _keep_last(self._progress)
        _keep_last(self._epochs)


def _keep_last(table: dict[RoundIndex, Any], most: int = _KEPT_ROOTS) -> None:
    while len(table) > most:
        del table[next(iter(table))]
