"""Compare the time and memory that `psyche-peer run create` predicts with a real peer's.

    tools/bench plan -- --from HuggingFaceTB/SmolLM2-135M-Instruct --data docs --minutes 10

The options after `--` go to `run create`. `psyche-peer start` then trains the run to its end.
`plan.memory` is the predicted memory, or --max-memory, divided by the peak of all of the peer's
processes. `plan.duration` is the actual time divided by the predicted time, and needs an idle
machine. `plan.silence` is the longest time in which `run create` printed nothing.

With --check, the exit code is 11 unless `plan.memory` is 1 to 1.3, or with --max-memory at least 1.
With --minutes, the duration must also be within 30%, and the silence at most 5 s.
"""

import json
import math
import subprocess
import sys
import time
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass
from itertools import pairwise
from pathlib import Path
from typing import Any

import click

from lab.bench.figures import Figure
from lab.bench.network import bench_folder
from lab.localnet.options import stop_on_signals
from lab.localnet.plan import PSYCHE_PEER
from lab.processes import take_peaks
from lab.report import check_bounds, check_option, report
from psyche_p2p.cli.options import PATH
from psyche_p2p.common.errors import ExitCode, LocalError

_SAMPLE_S = 0.2
_TOLERANCE, _MAX_SILENCE_S = 0.3, 5.0
_ALONE = ("--listen", "127.0.0.1", "--dashboard-port", "off", "--yes", "--no-archive")


@dataclass(frozen=True, slots=True)
class Usage:
    """The time and memory of a peer, from its start to its exit."""

    seconds: float
    peak_bytes: int
    """The sum of its processes' peaks within any fifth of a second: at least their joint peak."""
    processes: tuple[int, ...]
    """The terms of that sum, the node's first."""


@click.command(help=__doc__, epilog="Example: tools/bench plan -- small --minutes 10")
@click.argument("options", nargs=-1, required=True)
@click.option(
    "--max-memory", type=click.FloatRange(0, min_open=True), help="The peer's memory limit in GB."
)
@click.option(
    "--keep", type=PATH, help="Keep the run, the state directory and the log in this directory."
)
@check_option
def bench(
    options: tuple[str, ...], max_memory: float | None, keep: Path | None, check: bool
) -> ExitCode:
    stop_on_signals()
    with bench_folder(keep) as folder:
        plan, silence_s = create_run(options, folder / "run")
        report("plan.silence", round(silence_s, 1), "s")
        limit = ("--max-memory", str(max_memory)) if max_memory else ()
        usage = train_alone(folder / "run", folder / "home", limit)
    printed, planned_s = (
        max_memory * 1e9 if max_memory else plan["memory_bytes"],
        plan["duration_s"],
    )
    sizes = {"printed_gb": printed / 1e9, "peak_gb": round(usage.peak_bytes / 1e9, 2)}
    megabytes = [size // 10**6 for size in usage.processes]
    most = 1 + _TOLERANCE if max_memory is None else math.inf
    memory = Figure("memory", printed / usage.peak_bytes, least=1, most=most)
    memory.print_json("plan", **sizes, processes_mb=megabytes)
    times = {"printed_s": planned_s, "taken_s": round(usage.seconds, 1)}
    report("plan.duration", round(usage.seconds / planned_s, 3), "", **times)
    bounds = {"plan.memory": memory.is_met}
    if any(option.startswith("--minutes") for option in options):
        bounds["plan.duration"] = abs(usage.seconds / planned_s - 1) <= _TOLERANCE
        bounds["plan.silence"] = silence_s <= _MAX_SILENCE_S
    return check_bounds(bounds, check)


def create_run(options: Sequence[str], out: Path) -> tuple[dict[str, Any], float]:
    """Call `run create`; return what it states, and the longest time between two of its lines."""
    command = [*PSYCHE_PEER, "run", "create", *options, "--out", str(out), "--json"]
    moments_s, stated = [time.monotonic()], ""
    with subprocess.Popen(
        command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True
    ) as process:
        for line in process.stdout or ():
            moments_s.append(time.monotonic())
            sys.stderr.write(line)
            stated = line if line.startswith("{") else stated
    moments_s.append(time.monotonic())
    if process.returncode:
        raise LocalError("run create failed", "see its message above")
    return json.loads(stated), max(after - before for before, after in pairwise(moments_s))


def train_alone(run: Path, home: Path, options: Sequence[str] = ()) -> Usage:
    """Let one peer train a run to its end, and watch its memory."""
    command = [*PSYCHE_PEER, "start", str(run), "--home", str(home), *_ALONE, *options]
    began_s, highest = time.monotonic(), tuple[int, ...]()
    with subprocess.Popen(command, stdout=sys.stderr) as process:
        try:
            while process.returncode is None:
                highest = max(highest, take_peaks(process.pid), key=sum)
                with suppress(subprocess.TimeoutExpired):
                    process.wait(_SAMPLE_S)
        finally:
            process.terminate()
    if process.returncode:
        raise LocalError(f"the peer ended with exit code {process.returncode}", "see its log above")
    return Usage(time.monotonic() - began_s, sum(highest), highest)
