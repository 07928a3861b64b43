"""Redraw the plots and the first table of docs/benchmarks.md from the results in docs/results.

This command measures nothing. To replace the results, first run any of these:

\b
  tools/bench competitors --save
  tools/bench utilization --json > docs/results/utilization.jsonl
  tools/bench synergy --json > docs/results/synergy.jsonl
"""

import json
import re
from collections.abc import Iterable
from itertools import product
from pathlib import Path
from statistics import fmean
from typing import Any

import click
import numpy as np

from lab.plot import COLOURS, GREY, Axis, BarChart, LineChart
from lab.report import check_bounds
from psyche_p2p.common.errors import ExitCode, LocalError

DOCS = Path(__file__).parents[3] / "docs"
SYSTEMS = ("psyche-p2p", "torchft", "hivemind")
SEEDS = (1, 2)
UPLINKS = {"base": "2", "tight": "0.67"}
"""The Mbit/s of each case of `competitors`."""
_DECIMALS = {"speedup": 2, "loss": 3, "time": 0, "utilization": 0, "sent": 0, "pause": 1}
_COMPETITORS_ROWS = re.compile(rf"(^\| ({'|'.join(SYSTEMS)}) \|.*\n)+", re.MULTILINE)
MODELS = ("124M", "605M")
PEERS = (3, 8, 16, 32)
SYNERGY_CASES = {
    "halves.{}": "1 full, 3 half",
    "pretrained.{}": "1 full, 3 half, pretrained",
}
"""The labels of the cases of `synergy`. The braces stand for the narrow peers' kind of work."""
Line = dict[str, Any]


class Results:
    """A file in docs/results: the JSON lines of one benchmark, by the name of their figure."""

    def __init__(self, name: str, folder: Path = DOCS / "results") -> None:
        self._path = folder / f"{name}.jsonl"
        lines = map(json.loads, self._path.read_text().splitlines())
        self.lines: dict[str, Line] = {line["figure"]: line for line in lines}

    def update(self, lines: Iterable[Line]) -> None:
        """Add these lines to the file, in place of those with the same names."""
        self.lines.update((line["figure"], line) for line in lines)
        self._path.write_text("".join(json.dumps(line) + "\n" for line in self.lines.values()))

    def get_line(self, figure: str) -> dict[str, Any]:
        if figure not in self.lines:
            remedy = "run the whole benchmark, as `tools/bench plots --help` shows"
            raise LocalError(f"{self._path} lacks the figure '{figure}'", remedy)
        return self.lines[figure]

    def get_value(self, figure: str) -> float:
        return float(self.get_line(figure)["value"])


def _plot_competitors(results: Results) -> LineChart:
    chart = LineChart(
        "Loss against time: four peers with 2 Mbit/s uplinks",
        "Measured with simulated compute. 262k parameters, mean of two seeds. "
        "A cross marks where one peer is killed.",
        Axis("Training time (seconds)", range(0, 501, 100)),
        Axis("Held-out loss (nats per token)", (4.5, 5, 5.5, 6, 6.5)),
    )
    for system, colour in zip(SYSTEMS, COLOURS, strict=False):
        runs = _list_runs(results, "base.seed{}." + system)
        curve = _average_curves(runs)
        del curve[0]  # the untrained model's loss would flatten the rest of the plot
        chart.add_line(curve, colour)
        chart.add_dots(curve, colour)
        killed_s = fmean(run["killed_s"] for run in runs)
        chart.add_cross(killed_s, float(np.interp(killed_s, list(curve), list(curve.values()))))
        speedup = results.get_value(f"competitors.base.{system}.speedup")
        chart.add_legend(f"{system}: speedup {speedup:.2f}", colour)
    baseline = _average_curves(_list_runs(results, "seed{}.single"))
    chart.add_line(baseline, GREY, is_dashed=True)
    chart.add_dots(baseline, GREY)
    chart.add_legend("single machine: 3 complete runs", GREY)
    return chart


def _list_runs(results: Results, pattern: str) -> list[Line]:
    return [results.get_line(f"competitors.{pattern.format(seed)}.curve") for seed in SEEDS]


def tabulate_competitors(results: Results) -> str:
    """Return a table row for each case and system that has a run of every seed."""
    rows = []
    for case, system in product(UPLINKS, SYSTEMS):
        runs = [f"competitors.{case}.seed{seed}.{system}" for seed in SEEDS]
        if any(f"{run}.curve" not in results.lines for run in runs):
            continue
        cells = [system, UPLINKS[case]]
        for figure, decimals in _DECIMALS.items():
            values = [results.get_value(f"{run}.{figure}") for run in runs]
            cells.append(" / ".join(f"{value:.{decimals}f}" for value in values))
        rows.append(f"| {' | '.join(cells)} |\n")
    return "".join(rows)


def _average_curves(runs: list[dict[str, Any]]) -> dict[float, float]:
    """Average both coordinates, since all seeds are evaluated after equally many samples."""
    seconds = np.mean([run["seconds"] for run in runs], axis=0)
    losses = np.mean([run["losses"] for run in runs], axis=0)
    return dict(zip(seconds.tolist(), losses.tolist(), strict=True))


def _plot_scaling(results: Results) -> LineChart:
    chart = LineChart(
        "Speedup against the number of peers: pre-training with 20 Mbit/s uplinks",
        "Estimated: simulated GPU utilization times a sample efficiency fitted to published runs.",
        Axis("Peers, with one GPU each (log scale)", (1, *PEERS), is_logarithmic=True),
        Axis("Speedup at equal loss (log scale)", (1, 2, 4, 8, 16), is_logarithmic=True),
    )
    legend_top = 290  # below the curves
    chart.add_line({1: 1, 16: 16}, GREY, is_dashed=True)
    # The curves begin close together, so one has its labels below it and the other above.
    for model, colour, shift in zip(MODELS, COLOURS, (0.9, 1.11), strict=False):
        curve = {1.0: 1.0}
        for peers in PEERS:
            speedup = results.get_value(f"utilization.{model}, {peers} peers: estimated speedup")
            curve[peers] = speedup
            chart.add_label(peers, shift * speedup, f"{speedup:.1f}", colour)
        chart.add_line(curve, colour)
        chart.add_dots(curve, colour)
        chart.add_legend(f"{model} parameters", colour, legend_top)
    chart.add_legend("linear scaling", GREY, legend_top)
    return chart


def _plot_synergy(results: Results) -> BarChart:
    chart = BarChart(
        "What peers with little memory give the full model",
        "Measured on a model of 41k parameters.",
        Axis(
            "Gain in held-out loss, as a share of the gain from full peers",
            (0, 0.25, 0.5, 0.75, 1, 1.25),
        ),
        baseline=1,
    )
    kinds = ("helpers", "slices")
    groups = {
        label: [results.get_value(f"synergy.{case.format(kind)}.share") for kind in kinds]
        for case, label in SYNERGY_CASES.items()
    }
    chart.add_groups(kinds, groups)
    return chart


def draw_plots() -> dict[Path, str]:
    """Return the text of each plot's SVG file, by its path."""
    charts: dict[str, LineChart | BarChart] = {
        "loss-against-time.svg": _plot_competitors(Results("competitors")),
        "speedup-against-peers.svg": _plot_scaling(Results("utilization")),
        "slices-and-helpers.svg": _plot_synergy(Results("synergy")),
    }
    folder = DOCS / "benchmarks"
    return {folder / name: "\n".join(chart.render()) + "\n" for name, chart in charts.items()}


def _draw_all() -> dict[Path, str]:
    """Return the plots, and the page with the rows of the table of competitors."""
    page = DOCS / "benchmarks.md"
    rows = tabulate_competitors(Results("competitors"))
    return draw_plots() | {page: _COMPETITORS_ROWS.sub(rows, page.read_text(), count=1)}


def redraw() -> None:
    """Write the plots and the page."""
    for path, text in _draw_all().items():
        path.write_text(text)
        click.echo(f"wrote {path}", err=True)


@click.command(help=__doc__, epilog="Example: tools/bench plots")
@click.option("--check", is_flag=True, help="Write nothing, and fail if a file is out of date.")
def bench(check: bool) -> ExitCode:
    if not check:
        redraw()
    is_current = {path.name: path.read_text() == text for path, text in _draw_all().items()}
    return check_bounds(is_current, check)
