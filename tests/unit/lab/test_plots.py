"""The benchmark pages' plots, summary and tables agree with the committed results."""

from __future__ import annotations

import json
from contextlib import ExitStack
from itertools import product
from pathlib import Path

import pytest
from lab.bench.launch.ddp import ROWS, Comparison
from lab.bench.pace.workloads import Machine
from lab.bench.plots import DOCS, LAUNCH_CASES, MODELS, PEERS, SEEDS, SYSTEMS, Results, draw_plots
from lab.plot import Axis
from lab.wan.cable import Plug

from psyche_p2p.common.errors import LocalError


def read_row(page: str, *first_cells: object) -> list[str]:
    """Return the remaining cells of the first table row that begins with these."""
    start = "| " + "".join(f"{cell} | " for cell in first_cells)
    lines = (DOCS / "benchmarks" / page).read_text().splitlines()
    row = next(line for line in lines if line.startswith(start))
    return [cell.strip(" *") for cell in row.removeprefix(start).split("|")[:-1]]


def test_committed_plots_are_current() -> None:
    summary = (DOCS / "benchmarks.md").read_text()
    for path, text in draw_plots().items():
        assert path.read_text() == text, "run tools/bench plots"
        assert f"](benchmarks/{path.name})" in summary


@pytest.mark.parametrize(
    ("file", "figure", "phrase"),
    [
        ("competitors", "competitors.psyche-p2p.speedup", "the same loss {:.2f} times as fast"),
        ("competitors", "competitors.torchft.speedup", "torchft reaches {:.2f}"),
        ("competitors", "competitors.hivemind.speedup", "hivemind {:.2f}"),
        ("competitors", "competitors.bytes_over_torchft", "{:.0%} of torchft's bytes"),
        ("utilization", "utilization.100M, 3 peers: estimated speedup", "{:.1f} with 3 peers"),
        ("utilization", "utilization.100M, 8 peers: estimated speedup", "{:.1f} with 8"),
        ("utilization", "utilization.100M, 16 peers: estimated speedup", "{:.1f} with 16"),
        ("utilization", "utilization.100M, 32 peers: estimated speedup", "{:.1f} with 32"),
        ("launch", "launch.ddp.1.3s: steady speedup", "{:.2f} at 1 Gbit/s"),
        ("launch", "launch.ddp.1.3s: speedup of DDP", "1 Gbit/s (DDP: {:.2f})"),
        ("launch", "launch.ddp.1.3s-100mbit: steady speedup", "{:.2f} at 100 Mbit/s"),
        ("launch", "launch.ddp.1.3s-100mbit: speedup of DDP", "100 Mbit/s (DDP: {:.2f})"),
    ],
)
def test_summary_quotes_the_results(file: str, figure: str, phrase: str) -> None:
    summary = (DOCS / "benchmarks.md").read_text().partition("\n## ")[0]
    assert phrase.format(Results(file).get_value(figure)) in " ".join(summary.split())


def test_table_of_competitors_has_the_results() -> None:
    results = Results("competitors")
    decimals = {"speedup": 2, "loss": 3, "time": 0, "utilization": 0, "sent": 0, "pause": 1}
    for system in SYSTEMS:
        for figure, cell in zip(decimals, read_row("competitors.md", system), strict=True):
            values = [results.get_value(f"competitors.seed{n}.{system}.{figure}") for n in SEEDS]
            assert cell == " / ".join(f"{value:.{decimals[figure]}f}" for value in values)


def test_table_of_utilization_has_the_results() -> None:
    results = Results("utilization")
    for model, peers in product(MODELS, PEERS):
        utilization, *_, speedup = read_row("pre-training.md", model, peers)
        case = f"utilization.{model}, {peers} peers"
        assert utilization == f"{results.get_value(f'{case}: utilization'):.0f}%"
        assert speedup == f"{results.get_value(f'{case}: estimated speedup'):.1f}"


def test_table_of_launch_has_the_results() -> None:
    results = Results("launch")
    for case, label in LAUNCH_CASES.items():
        launch, _aim, ddp = read_row("../launch/benchmarks.md", label)
        assert launch == f"{results.get_value(f'launch.ddp.{case}: steady speedup'):.2f}"
        assert ddp == f"{results.get_value(f'launch.ddp.{case}: speedup of DDP'):.2f}"


def test_benchmark_of_launch_yields_the_plotted_figures(tmp_path: Path) -> None:
    cases = {name: row for name, row in ROWS.items() if not row.has_faults}
    assert set(cases) == set(LAUNCH_CASES)
    # Saved times, as --keep leaves them, spare the benchmark from starting any process.
    saved = json.dumps({"step_s": 1, "once_s": 0, "train_s": 1, "claimed": 0, "speedup": 1})
    comparison = Comparison([Machine(cores=(0,), plug=Plug())] * 2, tmp_path, ExitStack())
    for name, row in cases.items():
        for key in (f"single-{row.adapter}-{row.passes_s}", f"launch-{name}", f"ddp-{name}"):
            (tmp_path / f"{key}.json").write_text(saved)
        steady, ddp, _whole = comparison.list_figures(name)
        assert {f"launch.ddp.{steady.name}", f"launch.ddp.{ddp.name}"} <= set(
            Results("launch").lines
        )


def test_missing_figure_is_named() -> None:
    with pytest.raises(LocalError, match="lacks the figure 'luck'"):
        Results("launch").get_value("luck")


def test_value_outside_an_axis_is_refused() -> None:
    axis = Axis("peers", (1, 16), is_logarithmic=True)
    assert axis.locate(4) == pytest.approx(0.5)
    with pytest.raises(ValueError, match="17 is outside the axis 'peers'"):
        axis.locate(17)
