"""The intervals of audits, rewinds and snapshots, in rounds (docs/concepts/audits.md, "Intervals").

All are multiples of the *audit period*: the 1 / `committee.audit_fraction` rounds in which a peer
replays one round of an equal machine. So a run that audits more undoes less work after a
conviction, and keeps fewer updates on disk.

They follow from the configuration alone. Intervals that followed the size of the rounds could grow
after peers had deleted what the longer ones need, and a trainer could change them by being late.
"""

from __future__ import annotations

from dataclasses import dataclass

from psyche_p2p.coordinator.state.integers import ceil_div

_LONGEST_PERIOD_PERMILLE = 50
"""Rarer audits do not make the intervals longer, since peers must store their updates."""
_SHORTEST_PERIOD_PERMILLE = 200
"""More audits do not make them shorter, since an accuser and its judges need some rounds too."""
_MIN_PERIOD_MS = 1_800_000
"""A period spans at least this time in round deadlines. With short rounds, shorter intervals would
save little work, take snapshots all the time, and leave the judges only seconds.
"""


@dataclass(frozen=True, slots=True)
class Intervals:
    """A run's intervals. Each docstring ends with the value for the default period of 20 rounds."""

    period_rounds: int
    """The audit period, rounded up: 20."""
    point_rounds: int
    """The rounds between two rewind points, which are 1.6 periods: 32."""

    @property
    def short_rounds(self) -> int:
        """The rounds between two snapshots or logged passes: 16."""
        return ceil_div(self.point_rounds, 2)

    @property
    def drawn_rounds(self) -> int:
        """The greatest age of work that an audit draws. The judges must still have it later: 64."""
        return 2 * self.point_rounds

    @property
    def rewound_rounds(self) -> int:
        """How far a rewind aims before a failed round, which is rarely the first false one: 64."""
        return max(2 * self.point_rounds, 3 * self.period_rounds)

    @property
    def auditable_rounds(self) -> int:
        """The greatest age of work on which the log takes a verdict: 96."""
        return 3 * self.point_rounds

    @property
    def kept_rounds(self) -> int:
        """The rounds whose updates a peer keeps, to replay any auditable one from a point: 128."""
        return self.auditable_rounds + self.point_rounds

    @property
    def long_rounds(self) -> int:
        """The rounds between a member's accusations, and between tests of bf16: 256."""
        return 8 * self.point_rounds


def choose_intervals(audit_permille: int, max_round_ms: int) -> Intervals:
    """Return the intervals of a run with this share of audits and this round deadline."""
    deadline_permille = 1000 * max_round_ms // _MIN_PERIOD_MS
    permille = min(audit_permille, deadline_permille, _SHORTEST_PERIOD_PERMILLE)
    permille = max(permille, _LONGEST_PERIOD_PERMILLE)
    return Intervals(period_rounds=ceil_div(1000, permille), point_rounds=1600 // permille)


LONGEST = choose_intervals(audit_permille=0, max_round_ms=0)
"""The intervals at the default share of audits. No run has longer ones."""
