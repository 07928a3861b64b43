"""Benchmark output as JSON lines, and bounds on its figures."""

import json
from collections.abc import Mapping
from typing import Any

import click

from psyche_p2p.common.errors import ExitCode

check_option = click.option("--check", is_flag=True, help="Fail if a figure misses its bound.")


def report(figure: str, value: float, unit: str = "", **details: Any) -> None:
    """Print one figure as a line of JSON."""
    print(json.dumps({"figure": figure, "value": value, "unit": unit, **details}), flush=True)


def check_bounds(is_met: Mapping[str, bool], is_enforced: bool) -> ExitCode:
    """Name the figures that miss their bounds, and return the benchmark's exit code."""
    missed = [figure for figure in is_met if not is_met[figure]]
    for figure in missed:
        click.echo(f"out of bounds: {figure}", err=True)
    return ExitCode.INVALID if missed and is_enforced else ExitCode.OK
