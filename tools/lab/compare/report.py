"""The table and the plots of a comparison."""

import math
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from statistics import fmean, stdev

from lab.compare.entry import SHIPPED
from lab.compare.runs import Run
from lab.compare.trial import VERDICTS
from lab.plot import Curve, plot_lines
from psyche_p2p.common.files import translate_os_errors

Results = Mapping[str, Sequence[Run]]
"""Each rule's runs, in the order of the seeds."""
_HEADER = ("rule", "loss", "vs shipped", "rounds", "early", "bytes/round", "minutes", "auditable")


def format_table(results: Results) -> Iterator[str]:
    """Yield a line for each rule, with means over the seeds."""
    rows = [_HEADER, *(_make_row(name, runs, results[SHIPPED]) for name, runs in results.items())]
    widths = [max(map(len, column)) for column in zip(*rows, strict=True)]
    for name, *numbers, verdict in rows:
        cells = map(str.rjust, numbers, widths[1:], strict=False)
        yield "  ".join((name.ljust(widths[0]), *cells, verdict))


def _make_row(name: str, runs: Sequence[Run], shipped: Sequence[Run]) -> tuple[str, ...]:
    loss = "diverged"
    gap = "-"
    if not any(run.divergence for run in runs):
        loss = f"{fmean(run.tier_losses[0] for run in runs):.3f}"
    if name != SHIPPED and not any(run.divergence for run in (*runs, *shipped)):
        # Runs of one seed share their first weights and their samples, so they compare in pairs.
        gaps = [a.tier_losses[0] - b.tier_losses[0] for a, b in zip(runs, shipped, strict=True)]
        gap = f"{fmean(gaps):+.3f}"
        if len(gaps) > 1:
            gap += f" ± {stdev(gaps) / math.sqrt(len(gaps)):.3f}"
    verdicts = [run.auditable for run in runs if run.auditable]
    return (
        name,
        loss,
        gap,
        str(runs[0].rounds),
        str(runs[0].early_steps),
        f"{fmean(run.update_bytes for run in runs):,.0f}",
        f"{fmean(run.rounds * run.round_s / 60 for run in runs):.1f}",
        max(verdicts, key=VERDICTS.index, default="-"),
    )


def save_plots(results: Results, budgets: Mapping[str, int], folder: Path) -> None:
    """Write tokens.svg and time.svg. `budgets` has the tokens of each rule's whole run."""
    by_tokens = {}
    by_time = {}
    for name, runs in results.items():
        minutes = fmean(run.rounds * run.round_s / 60 for run in runs)
        by_tokens[name] = [_scale(run.losses, 1e-6) for run in runs]
        by_time[name] = [_scale(run.losses, minutes / budgets[name]) for run in runs]
    plots = {"tokens": (by_tokens, "million tokens"), "time": (by_time, "estimated minutes")}
    with translate_os_errors("cannot write to", folder):
        folder.mkdir(parents=True, exist_ok=True)
        for name, (curves, label) in plots.items():
            lines = plot_lines(curves, label, "held-out loss")
            (folder / f"{name}.svg").write_text("\n".join(lines) + "\n")


def _scale(losses: Mapping[int, float], factor: float) -> Curve:
    return {tokens * factor: loss for tokens, loss in losses.items()}
