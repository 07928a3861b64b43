"""The results table and loss curves of a matrix of runs."""

from __future__ import annotations

import math
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from statistics import fmean, stdev

from lab.experiments.record import Record
from lab.plot import Curve

BAR_PERCENT = 15.0
"""Maximum excess of a mix's held-out loss over the baseline's."""
_MOST_POINTS = 60


@dataclass(frozen=True, slots=True)
class Spread:
    """Summary statistics over seeds."""

    mean: float
    deviation: float
    """Sample standard deviation; 0 for a single run."""
    lowest: float
    highest: float


@dataclass(frozen=True, slots=True)
class Row:
    """The aggregated results of one mix."""

    mix: str
    runs: int
    failed: int
    heldout: dict[str, Spread]
    """Held-out loss by tier."""
    difference_percent: dict[str, float]
    """Difference from the baseline's mean by tier; positive is worse."""
    nan_losses: int
    errors: int
    is_complete: bool
    """Every peer's contribution to every round of every run was accepted."""
    seconds: float

    @property
    def is_within_bar(self) -> bool:
        """True if every tier's loss is at most `BAR_PERCENT` above the baseline's."""
        return bool(self.difference_percent) and all(
            value <= BAR_PERCENT for value in self.difference_percent.values()
        )


def make_rows(records: Sequence[Record], mixes: Sequence[str]) -> list[Row]:
    """Aggregate the records of each mix; the first mix is the baseline."""
    baseline = _spreads([record for record in records if record.cell.mix == mixes[0]])
    return [
        _row(mix, runs, baseline)
        for mix in mixes
        if (runs := [record for record in records if record.cell.mix == mix])
    ]


def table_lines(rows: Sequence[Row]) -> Iterator[str]:
    """Format the rows as a Markdown table."""
    tiers = sorted({tier for row in rows for tier in row.heldout})
    names = ["mix", "runs", *(f"held-out loss, tier {tier}" for tier in tiers)]
    names += [
        *(f"vs baseline, tier {tier}" for tier in tiers),
        "NaN",
        "errors",
        "all rounds by all",
    ]
    yield f"| {' | '.join(names)} | s a run |"
    yield "|" + "---|" * (len(names) + 1)
    for row in rows:
        cells = [row.mix, f"{row.runs}" + (f" ({row.failed} failed)" if row.failed else "")]
        cells += [_loss(row.heldout.get(tier)) for tier in tiers]
        cells += [_percent(row.difference_percent.get(tier)) for tier in tiers]
        cells += [str(row.nan_losses), str(row.errors), "yes" if row.is_complete else "no"]
        yield f"| {' | '.join(cells)} | {row.seconds:.0f} |"


def _row(mix: str, records: Sequence[Record], baseline: dict[str, Spread]) -> Row:
    heldout = _spreads(records)
    return Row(
        mix=mix,
        runs=len(records),
        failed=sum(not record.ok for record in records),
        heldout=heldout,
        difference_percent={
            tier: round(100 * (spread.mean / baseline[tier].mean - 1), 2)
            for tier, spread in heldout.items()
            if tier in baseline
        },
        nan_losses=sum(record.nan_losses for record in records),
        errors=sum(record.errors for record in records),
        is_complete=all(record.is_complete for record in records),
        seconds=fmean(record.seconds for record in records),
    )


def _spreads(records: Sequence[Record]) -> dict[str, Spread]:
    """Summarize the held-out losses of the completed runs by tier."""
    tiers = sorted({tier for record in records for tier in record.heldout})
    spreads = {}
    for tier in tiers:
        losses = [
            record.heldout[tier] for record in records if record.ok and tier in record.heldout
        ]
        if losses:
            deviation = stdev(losses) if len(losses) > 1 else 0.0
            spreads[tier] = Spread(
                round(fmean(losses), 4), round(deviation, 4), min(losses), max(losses)
            )
    return spreads


def _loss(spread: Spread | None) -> str:
    return "-" if spread is None else f"{spread.mean:.4f} ± {spread.deviation:.4f}"


def _percent(value: float | None) -> str:
    return "-" if value is None else f"{value:+.2f}%"


def curves_of(records: Sequence[Record], mixes: Sequence[str]) -> dict[str, list[Curve]]:
    """Return the training loss curves of all runs, by mix."""
    by_mix = {f"tiers {mix}": _curves(records, mix) for mix in mixes}
    return {name: curves for name, curves in by_mix.items() if curves}


def _curves(records: Sequence[Record], mix: str) -> list[Curve]:
    """Return a mix's loss curves, averaged in bins of consecutive rounds."""
    curves: list[Curve] = []
    for record in records:
        if record.cell.mix == mix and record.losses:
            width = max(1, math.ceil(len(record.losses) / _MOST_POINTS))
            curve: dict[float, float] = {}
            for first in range(0, len(record.losses), width):
                known = [loss for loss in record.losses[first : first + width] if loss is not None]
                if known:
                    curve[first] = fmean(known)
            curves.append(curve)
    return curves
