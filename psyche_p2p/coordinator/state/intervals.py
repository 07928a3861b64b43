"""The intervals of audits, rewinds and snapshots, in rounds (docs/concepts/audits.md, "Intervals").

All follow from the *audit period*: the 1 / `committee.audit_fraction` rounds in which a peer
replays one round of an equal machine. A run that audits more than by default has a rewind point in
every period. So it undoes less work after a conviction, and keeps fewer updates on disk.

They follow from the configuration alone. Intervals that followed the size of the rounds could grow
after peers had deleted what the longer ones need, and a trainer could change them by being late.
"""

from dataclasses import dataclass

from psyche_p2p.coordinator.state.integers import ceil_div

_DEFAULT_PERMILLE = 50
_MIN_POINT_ROUNDS = 8
"""More audits do not bring the points closer, since an accuser and its judges need some rounds."""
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
    """The rounds between two rewind points, which are at least a period: 32."""

    @property
    def short_rounds(self) -> int:
        """The rounds between two logged passes: 16."""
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
        """The greatest age of work on which the log takes a verdict: 95.

        Routine work waits up to a period for its draw, and its replay takes another. That leaves
        a third to the judges. One round less, since a replay may begin a round before its work.
        """
        return 3 * self.point_rounds - 1

    @property
    def kept_rounds(self) -> int:
        """The rounds whose updates a peer keeps, to replay any auditable one from a point: 128."""
        return 4 * self.point_rounds

    @property
    def piece_rounds(self) -> int:
        """The rounds for which a reducer keeps others' pieces, within which most audits begin: 34.

        After that, the sums still give the weights, and an update's trainer and auditors serve it.
        """
        return self.point_rounds + 2

    @property
    def long_rounds(self) -> int:
        """The rounds between a member's accusations, and between tests of bf16: 256."""
        return 8 * self.point_rounds


LONGEST = Intervals(period_rounds=20, point_rounds=32)
"""The intervals at the default share of audits. Rarer audits do not make them longer, since peers
must store their updates.
"""


def choose_intervals(audit_permille: int, max_round_ms: int) -> Intervals:
    """Return the intervals of a run with this share of audits and this round deadline."""
    deadline_permille = 1000 * max_round_ms // _MIN_PERIOD_MS
    permille = min(audit_permille, deadline_permille)
    if permille <= _DEFAULT_PERMILLE:
        return LONGEST
    period_rounds = ceil_div(1000, permille)
    return Intervals(period_rounds, point_rounds=max(period_rounds, _MIN_POINT_ROUNDS))
