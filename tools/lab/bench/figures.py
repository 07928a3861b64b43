"""The options, saved results and output that the benchmarks with several parts share."""

import json
import math
import time
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from pathlib import Path

import click

from lab.report import check_bounds, check_option, report
from psyche_p2p.cli.options import PATH, with_options
from psyche_p2p.common.errors import ExitCode
from psyche_p2p.common.files import write_atomically

REGRESSION_MARGIN = 0.05
"""The fraction by which a figure may be worse than its regression baseline."""
Result = dict[str, float]
result_options = with_options(
    click.option(
        "--keep",
        type=PATH,
        help="Save partial results in this directory, and reuse those that it has.",
    ),
    click.option("--json", "as_json", is_flag=True, help="Print each figure as a line of JSON."),
    check_option,
)
shared_options = with_options(
    click.option(
        "--quick", is_flag=True, help="Run a smaller size, which takes at most five minutes."
    ),
    result_options,
)
seed_option = click.option(
    "--seed", type=click.IntRange(0), default=0, show_default=True, help="The random seed."
)


@dataclass(frozen=True, slots=True)
class RegressionBaseline:
    """A documented result, from which a bound follows (docs/benchmarks.md, "Regression baselines").

    Never use it for a safety check, such as one on faults, roots or convictions.
    """

    measured: float

    @property
    def least(self) -> float:
        return self.measured * (1 - REGRESSION_MARGIN)

    @property
    def most(self) -> float:
        return self.measured * (1 + REGRESSION_MARGIN)


@dataclass(frozen=True, slots=True)
class Figure:
    """A result, and the range that --check enforces."""

    name: str
    value: float
    unit: str = ""
    least: float = -math.inf
    most: float = math.inf

    @property
    def is_met(self) -> bool:
        return self.least <= self.value <= self.most

    def format_line(self) -> str:
        line = f"{self.name:40}{self.value:10.5g} {self.unit}"
        bounds = _describe_range(self.least, self.most)
        return f"{line}  ({bounds})" if bounds else line

    def print_json(self, part: str, **details: object) -> None:
        details.update(_name_sides(self.least, self.most))
        report(f"{part}.{self.name}", round(self.value, 4), self.unit, **details)


def _name_sides(least: float, most: float) -> dict[str, float]:
    sides = {"least": least, "most": most}
    return {side: round(bound, 4) for side, bound in sides.items() if math.isfinite(bound)}


def _describe_range(least: float, most: float) -> str:
    return " and ".join(f"at {side} {bound:g}" for side, bound in _name_sides(least, most).items())


def remember(folder: Path, name: str, compute: Callable[[], Result]) -> Result:
    """Return the result that `folder` holds under this name, after computing it if need be."""
    path = folder / f"{name}.json"
    if not path.exists():
        began_s, result = time.monotonic(), compute()
        write_atomically(path, json.dumps(result).encode())
        click.echo(f"{name}: {result} in {time.monotonic() - began_s:.0f} s", err=True)
    return dict(json.loads(path.read_text()))


def print_figures(part: str, figures: Iterable[Figure], as_json: bool, check: bool) -> ExitCode:
    """Print figures as they come, and return the benchmark's exit code."""
    is_met = {}
    for figure in figures:
        if as_json:
            figure.print_json(part)
        else:
            click.echo(figure.format_line())
        is_met[figure.name] = figure.is_met
    return check_bounds(is_met, check)
