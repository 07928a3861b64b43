"""The param roots of a member's local weights, which it attests and compares with the log."""

from collections.abc import Mapping

from psyche_p2p.common import events
from psyche_p2p.common.ids import RoundIndex
from psyche_p2p.coordinator import State
from psyche_p2p.coordinator.state.replicated import count_known
from psyche_p2p.member.history import RoundHistory
from psyche_p2p.member.inputs import ParametersChanged, Roots

_MAX_LAG_ROUNDS = 2
"""The number of closed rounds that a peer may have yet to apply without counting as behind.

One may be on its way to the trainer process, and another may have just closed.
"""


class OwnParameters:
    """A trainer's roots after each of the last rounds; a witness has no model, and no roots."""

    def __init__(self, history: RoundHistory, *, is_trainer: bool) -> None:
        self._history = history
        self.is_trainer = is_trainer
        self._applied = history.start_round
        self._roots: Mapping[RoundIndex, Roots] = {}

    @property
    def applied(self) -> RoundIndex:
        """The number of rounds applied; a witness has no weights and is never behind."""
        return self._applied if self.is_trainer else self._history.closed_count

    @property
    def is_behind(self) -> bool:
        """True if the weights are too old to train the open rounds with."""
        return self.applied + _MAX_LAG_ROUNDS < self._history.closed_count

    def roots_at(self, param_round: RoundIndex) -> Roots | None:
        """Return the local roots after this many rounds, or None if they are unknown."""
        return self._roots.get(param_round) if self.is_trainer else ()

    def find_attestable(self, param_round: RoundIndex, count: int) -> Roots | None:
        """Return the first `count` local roots after `param_round` rounds, or None if unknown.

        `count` is the number that the log expects of this peer: 0 if it entered as a witness.
        """
        roots = self.roots_at(param_round) if count else ()
        return None if roots is None else roots[:count]

    def match_state(self, state: State) -> bool:
        """Return True if the local weights have the roots that this state agrees on.

        UNHELD tiers are not compared, so a peer that kept such a tier may return.
        """
        roots = self.roots_at(state.param_round)
        if roots is None:
            return False
        compared = min(count_known(state.param_roots), len(roots))
        return roots[:compared] == state.param_roots[:compared]

    def find_difference(self) -> events.Diverged | None:
        """Return an event for the first root that the log contradicts, or None."""
        mismatch = self._history.find_difference(self._roots)
        if mismatch is None:
            return None
        param_round, ours, theirs = mismatch
        return events.Diverged(param_round, ours.hex(), theirs.hex())

    def lose(self) -> None:
        """Discard the roots after a divergence."""
        self._roots = {}

    def note(self, changed: ParametersChanged) -> None:
        """Record the roots after the weights were updated or lost."""
        self._applied = changed.applied
        self._roots = changed.roots
