"""Detects a peer that cannot reproduce the run's parameters, however often it reloads them."""

from collections.abc import Mapping

from psyche_p2p.common.errors import DivergenceError
from psyche_p2p.common.ids import RoundIndex
from psyche_p2p.member.history import RoundHistory
from psyche_p2p.member.inputs import Roots

MAX_CONSECUTIVE = 3
"""The number of divergences in a row at which this peer stops with an error."""
RECOVERY_ROUNDS = 8
"""A peer that applies this many rounds correctly after a reload has recovered."""


class DivergenceStreak:
    """Counts divergences in a row: those with fewer than RECOVERY_ROUNDS correct rounds between.

    Rounds are counted from the reloaded snapshot on, because its root matches the log whatever this
    machine computes, and a slow download is no evidence of health.

    A divergence counts only if the root that contradicts ours is confirmed. Otherwise the fault
    need not be this machine's.
    """

    def __init__(self, history: RoundHistory) -> None:
        self._history = history
        self._count = 0
        self._reloaded_round = history.start_round

    def on_diverged(self, own: Mapping[RoundIndex, Roots]) -> None:
        """Count a divergence of the local parameters; call once before each reload.

        Args:
            own: The local roots by round. If the log contradicts none, nothing is counted.

        Raises:
            DivergenceError: This is the third divergence in a row.
        """
        history = self._history
        difference = history.find_difference(own)
        if difference is None:
            return
        param_round, root, _ = difference
        place = own[param_round].index(root)
        matching = [index for index in own if index < param_round and history.agreement(index)]
        has_recovered = max(matching, default=0) - self._reloaded_round >= RECOVERY_ROUNDS
        if has_recovered:
            self._count = 0
        self._count = self._count + 1 if history.is_confirmed(param_round, place) else 0
        if self._count >= MAX_CONSECUTIVE:
            raise DivergenceError(
                f"this peer's parameters diverged from the run's {self._count} times in a row, "
                f"last after {param_round} rounds: it computes other results from the same updates",
                "install the other peers' release, and test this machine's memory and disk",
            )

    def on_reloaded(self, param_round: RoundIndex) -> None:
        """Record the round of the snapshot that replaced the diverged parameters."""
        self._reloaded_round = param_round
