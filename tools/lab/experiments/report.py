"""The table, the loss curves and the missed bars of a matrix of runs.

The first record of each seed is its baseline, and a run of one peer is its lone peer.
"""

from collections.abc import Iterator, Sequence

from lab.experiments.record import Record
from lab.localnet.outcome import MAX_LEAP, measure_leap
from lab.plot import Curve

BAR_PERCENT = 15.0
"""The most by which the held-out loss of a mix, at any of its tiers, may exceed the baseline's."""
_COLUMNS = (
    "tiers",
    "seed",
    "tokens",
    "held-out loss, by tier",
    "against the baseline",
    "against a single peer",
    "largest loss spike",
    "parameter roots",
    "accepted updates",
    "peak MB of a round, by tier",
    "peak MB with audits",
    "seconds",
)


def table_lines(records: Sequence[Record]) -> Iterator[str]:
    """Format the runs as a Markdown table. A run is compared by its largest model."""
    yield f"| {' | '.join(_COLUMNS)} |"
    yield "|" + "---|" * len(_COLUMNS)
    for record in records:
        rivals = _list_rivals(record, records)
        lone = next(filter(_is_lone, rivals), None)
        peaks_mb = [peaks for _, peaks in sorted(record.peaks_mb.items())]
        cells = (
            f"{record.cell.mix} (failed)" if record.problems else record.cell.mix,
            str(record.cell.seed),
            f"{record.tokens:,}",
            " / ".join(f"{loss:.3f}" for loss in record.heldout.values()),
            _format_difference(record, rivals[0]),
            _format_difference(record, lone),
            f"{measure_leap(record.losses):.2f}" if record.losses else "",
            "one" if record.has_one_root else "NOT one",
            f"{record.accepted:.0%}",
            # An audit holds its memory for many rounds, so the lowest peak is that of training.
            " / ".join(str(min(peaks)) for peaks in peaks_mb),
            " / ".join(str(max(peaks)) for peaks in peaks_mb),
            f"{record.seconds:.0f}",
        )
        yield f"| {' | '.join(cell or '-' for cell in cells)} |"


def list_misses(records: Sequence[Record]) -> Iterator[str]:
    """Describe each failed run and each missed bar."""
    for record in records:
        name = f"tiers {record.cell.mix}, seed {record.cell.seed}"
        yield from (f"{name}: {miss}" for miss in _judge(record, _list_rivals(record, records)[0]))


def _judge(record: Record, baseline: Record) -> Iterator[str]:
    if record.problems:
        yield from record.problems
        return
    if not record.has_one_root:
        yield "the peers disagree on the parameters"
    if (leap := measure_leap(record.losses)) > MAX_LEAP:
        yield f"the loss spiked by {leap:.2f} nats"
    if len(record.heldout) < len(set(record.cell.tiers)):
        yield "a tier has no held-out loss"
    full_loss = _get_loss(baseline)
    if full_loss is None or _is_lone(record):  # the lone peer has fewer tokens
        return
    for tier, loss in record.heldout.items():
        if (excess := 100 * (loss / full_loss - 1)) > BAR_PERCENT:
            yield f"the loss of tier {tier} is {excess:.1f}% above the baseline's"


def curves_of(records: Sequence[Record]) -> dict[str, list[Curve]]:
    """Return the training loss of all runs, by mix."""
    curves: dict[str, list[Curve]] = {}
    for record in records:
        name = "a single peer" if _is_lone(record) else f"tiers {record.cell.mix}"
        curves.setdefault(name, []).append(dict(enumerate(record.losses)))
    return curves


def _list_rivals(record: Record, records: Sequence[Record]) -> list[Record]:
    return [other for other in records if other.cell.seed == record.cell.seed]


def _is_lone(record: Record) -> bool:
    return len(record.cell.tiers) == 1


def _get_loss(record: Record) -> float | None:
    """Return the held-out loss of the largest model; None if the run failed."""
    return None if record.problems else record.heldout.get(str(min(record.cell.tiers)))


def _format_difference(record: Record, rival: Record | None) -> str:
    if rival is None or rival is record:
        return ""
    loss, other = _get_loss(record), _get_loss(rival)
    return "" if loss is None or other is None else f"{loss / other - 1:+.1%}"
