"""Benchmark output as JSON lines, bounds on its figures, and interleaved timing."""

from __future__ import annotations

import json
import statistics
import time
from collections.abc import Callable, Mapping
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


def time_in_turns(
    contenders: Mapping[str, Callable[[], object]], repeats: int
) -> dict[str, list[float]]:
    """Time each contender `repeats` times, interleaved so that all see the same noise."""
    seconds: dict[str, list[float]] = {name: [] for name in contenders}
    for _ in range(repeats):
        for name, contender in contenders.items():
            began = time.perf_counter()
            contender()
            seconds[name].append(time.perf_counter() - began)
    return seconds


def median_ratio(slower: list[float], faster: list[float]) -> float:
    """Return the speedup as the median ratio of paired runs."""
    return statistics.median(a / b for a, b in zip(slower, faster, strict=True))
