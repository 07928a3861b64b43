"""The benchmark page's plots, summary and tables agree with the committed results."""

from itertools import product

import pytest
from lab.bench.plots import DOCS, MODELS, PEERS, Results, draw_plots, tabulate_competitors
from lab.plot import Axis

from psyche_p2p.common.errors import LocalError


def read_row(*first_cells: object) -> list[str]:
    """Return the remaining cells of the first table row that begins with these."""
    start = "| " + "".join(f"{cell} | " for cell in first_cells)
    lines = (DOCS / "benchmarks.md").read_text().splitlines()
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
        (
            "competitors",
            "competitors.base.psyche-p2p.speedup",
            "the same loss {:.2f} times as fast",
        ),
        ("competitors", "competitors.base.torchft.speedup", "torchft reaches {:.2f}"),
        ("competitors", "competitors.base.hivemind.speedup", "hivemind {:.2f}"),
        ("competitors", "competitors.base.bytes_over_torchft", "{:.0%} of torchft's bytes"),
        ("utilization", "utilization.605M, 3 peers: estimated speedup", "{:.1f} with 3 peers"),
        ("utilization", "utilization.605M, 8 peers: estimated speedup", "{:.1f} with 8"),
        ("utilization", "utilization.605M, 16 peers: estimated speedup", "{:.1f} with 16"),
        ("utilization", "utilization.605M, 32 peers: estimated speedup", "{:.1f} with 32"),
    ],
)
def test_summary_quotes_the_results(file: str, figure: str, phrase: str) -> None:
    summary = (DOCS / "benchmarks.md").read_text().partition("\n## ")[0]
    assert phrase.format(Results(file).get_value(figure)) in " ".join(summary.split())


def test_table_of_competitors_has_the_results() -> None:
    rows = tabulate_competitors(Results("competitors"))
    assert rows.startswith("| psyche-p2p | 2 | ")
    assert f"---|\n{rows}\n" in (DOCS / "benchmarks.md").read_text(), "run tools/bench plots"


def test_table_of_utilization_has_the_results() -> None:
    results = Results("utilization")
    for model, peers in product(MODELS, PEERS):
        utilization, *_, speedup = read_row(model, peers)
        case = f"utilization.{model}, {peers} peers"
        assert utilization == f"{results.get_value(f'{case}: utilization'):.0f}%"
        assert speedup == f"{results.get_value(f'{case}: estimated speedup'):.1f}"


def test_missing_figure_is_named() -> None:
    with pytest.raises(LocalError, match="lacks the figure 'luck'"):
        Results("competitors").get_value("luck")


def test_value_outside_an_axis_is_refused() -> None:
    axis = Axis("peers", (1, 16), is_logarithmic=True)
    assert axis.locate(4) == pytest.approx(0.5)
    with pytest.raises(ValueError, match="17 is outside the axis 'peers'"):
        axis.locate(17)
