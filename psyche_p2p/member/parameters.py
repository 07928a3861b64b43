"""What a member knows of its own parameters: the roots that it vouches for."""

from __future__ import annotations

from collections.abc import Mapping

from psyche_p2p import events
from psyche_p2p.coordinator import State
from psyche_p2p.coordinator.state.replicated import count_known
from psyche_p2p.ids import RoundIndex
from psyche_p2p.member.history import RoundHistory
from psyche_p2p.member.inputs import ParametersChanged, Roots


class OwnParameters:
    """A trainer's roots after each of the last rounds; a witness has no model, and no roots."""

    def __init__(self, history: RoundHistory, *, is_trainer: bool) -> None:
        self._history = history
        self._is_trainer = is_trainer
        self._applied = history.start_round
        self._roots: Mapping[RoundIndex, Roots] = {}

    @property
    def applied(self) -> RoundIndex:
        """How many rounds they have had; a witness is never behind, it has nothing to apply."""
        return self._applied if self._is_trainer else self._history.closed_count

    def roots_at(self, param_round: RoundIndex) -> Roots | None:
        """What they were after so many rounds; None while that is not known."""
        return self._roots.get(param_round) if self._is_trainer else ()

    def vouched_at(self, param_round: RoundIndex, count: int) -> Roots | None:
        """As many of them as the log expects of us: none of an authority that is no member."""
        roots = self.roots_at(param_round) if count else ()
        return None if roots is None else roots[:count]

    def are_those_of(self, state: State) -> bool:
        """Whether we hold exactly the parameters that the log names.

        Of a tier that nobody vouches for any more it names none, and whoever kept it may come back.
        """
        roots, known = self.roots_at(state.param_round), count_known(state.param_roots)
        return roots is not None and roots[:known] == state.param_roots[: min(known, len(roots))]

    def find_difference(self) -> events.Diverged | None:
        """Where the log has other roots than ours; None if it has not."""
        found = self._history.find_difference(self._roots)
        return (
            None if found is None else events.Diverged(found[0], *(one.hex() for one in found[1:]))
        )

    def lose(self) -> None:
        """They are not what they should be."""
        self._roots = {}

    def note(self, changed: ParametersChanged) -> None:
        """They moved, or were lost."""
        self._applied, self._roots = changed.applied, changed.roots
