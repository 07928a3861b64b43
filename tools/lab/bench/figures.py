"""The options, saved results and output that the benchmarks with several parts share."""

from __future__ import annotations

import json
import math
import time
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from pathlib import Path

import click

from lab.bench.report import check_bounds, check_option, report
from psyche_p2p.cli.options import PATH, with_options
from psyche_p2p.common.errors import ExitCode
from psyche_p2p.common.files import write_atomically

Result = dict[str, float]
shared_options = with_options(
    click.option("--quick", is_flag=True, help="A smaller size, of five minutes at most."),
    click.option(
        "--keep",
        type=PATH,
        help="Keep each finished part in this directory, and reuse those that it holds.",
    ),
    click.option("--json", "as_json", is_flag=True, help="Print each figure as a line of JSON."),
    check_option,
)
seed_option = click.option("--seed", type=click.IntRange(0), default=0, show_default=True)


@dataclass(frozen=True, slots=True)
class Figure:
    """A result, and the bounds that --check holds it to."""

    name: str
    value: float
    unit: str = ""
    least: float = -math.inf
    most: float = math.inf

    @property
    def is_met(self) -> bool:
        return self.least <= self.value <= self.most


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
        named = (("least", figure.least), ("most", figure.most))
        bounds = {side: round(bound, 4) for side, bound in named if math.isfinite(bound)}
        if as_json:
            report(f"{part}.{figure.name}", round(figure.value, 4), figure.unit, **bounds)
        else:
            wanted = "".join(f"  (at {side} {bound:g})" for side, bound in bounds.items())
            click.echo(f"{figure.name:40}{figure.value:10.5g} {figure.unit}{wanted}")
        is_met[figure.name] = figure.is_met
    return check_bounds(is_met, check)
