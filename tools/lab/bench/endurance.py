"""Look for leaks of memory, files, threads, tasks and objects over many short rounds.

    tools/bench endurance                 # 2,000 rounds of nano.toml, trainers that do not sleep
    tools/bench endurance --rounds 1500 --check

Each result is the mean over the last 10% of the rounds minus the mean from 20% to 30%, when caches
are full. `since_middle` subtracts the mean from 55% to 65% instead: growth that late is not a
cache. With `--check`, the exit code is 11 if it exceeds its bound.
"""

from __future__ import annotations

import json
import sys
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from statistics import fmean

import click

from lab.bench.network import NetworkRun, Scenario, bench_folder, run_network
from lab.bench.report import check_bounds, check_option, report
from lab.localnet.options import config_option
from psyche_p2p.cli.options import PATH
from psyche_p2p.common.errors import ExitCode
from psyche_p2p.common.events import Recorded, RoundClosed

_MIB = 1 << 20
_BEGIN, _MIDDLE, _LATE, _TENTH = 0.2, 0.55, 0.9, 0.1
_MAX_GROWTH = {"rss": 1.0, "files": 8.0, "threads": 1.0, "tasks": 4.0, "objects": 2000.0}
"""Bounds on `since_middle`, for 1,500 rounds. A leak once added 3 MiB or more there."""


@click.command(help=__doc__, epilog="Example: tools/bench endurance --rounds 500")
@click.option("--peers", type=click.IntRange(1), default=2, show_default=True)
@click.option("--rounds", type=click.IntRange(500), default=2000, show_default=True)
@config_option("nano")
@click.option("--keep", type=PATH, help="Keep homes and logs in this directory.")
@check_option
def bench(peers: int, rounds: int, path: Path, keep: Path | None, check: bool) -> ExitCode:
    with bench_folder(keep) as folder:
        counts = folder / "counts"
        counts.mkdir()
        program = (sys.executable, "-m", "lab.bench.counted_peer", str(counts))
        scenario = Scenario(path, peers, rounds, step_s=0.0, program=program)
        ran = run_network(scenario, folder, "network")
        if not ran.outcome.ok:
            return ExitCode.INVALID
        growth = _report(ran, counts)
    return check_bounds({name: growth[name] <= most for name, most in _MAX_GROWTH.items()}, check)


def _report(ran: NetworkRun, counts: Path) -> dict[str, float]:
    """Report every figure, and return each resource's growth since the middle."""
    early, middle, late = (_window(ran.events[0], begin) for begin in (_BEGIN, _MIDDLE, _LATE))
    details = {"peers": len(ran.events), "rounds": ran.outcome.rounds}
    lines = [_read(path) for path in sorted(counts.iterdir())]
    sampled = [
        [
            {
                "time_ms": sample.time_ms,
                "rss": sample.rss_bytes / _MIB,
                "files": sample.files,
                "threads": sample.threads,
            }
            for sample in samples
        ]
        for samples in ran.samples
    ]
    growth = {}
    for series, names in ((sampled, ("rss", "files", "threads")), (lines, ("tasks", "objects"))):
        for name in names:
            at_end = [_mean(peer_series, name, late) for peer_series in series]
            since_early, since_middle = (
                round(
                    max(
                        end - _mean(peer_series, name, window)
                        for end, peer_series in zip(at_end, series, strict=True)
                    ),
                    2,
                )
                for window in (early, middle)
            )
            growth[name] = since_middle
            report(
                f"endurance.{name}",
                since_early,
                "MiB" if name == "rss" else "",
                since_middle=since_middle,
                at_end=round(max(at_end), 1),
                **details,
            )
    seconds = (late[1] - early[0]) / 1000
    report("endurance.round", round(seconds / (0.8 * ran.outcome.rounds), 4), "s", **details)
    return growth


def _window(events: Sequence[Recorded], begin: float) -> tuple[int, int]:
    """Return the time span, in ms, of the 10% of rounds that start at the fraction `begin`."""
    closed = [recorded.time_ms for recorded in events if isinstance(recorded.event, RoundClosed)]
    last = len(closed) - 1
    return closed[int(begin * last)], closed[int((begin + _TENTH) * last)]


def _mean(series: Sequence[Mapping[str, float]], name: str, window: tuple[int, int]) -> float:
    return fmean(point[name] for point in series if window[0] <= point["time_ms"] <= window[1])


def _read(path: Path) -> list[dict[str, float]]:
    return list(_parsed(path.read_text().splitlines()))


def _parsed(lines: Sequence[str]) -> Iterator[dict[str, float]]:
    for line in lines:
        if line.endswith("}"):  # not one that a killed process left half-written
            yield json.loads(line)
