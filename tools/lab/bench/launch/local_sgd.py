"""A Trainer with `launch --local-sgd` on two machines, against the script by itself."""

from __future__ import annotations

import json
import shutil
from collections.abc import Iterator, Sequence
from contextlib import ExitStack
from dataclasses import dataclass
from functools import partial
from itertools import groupby, pairwise
from pathlib import Path
from statistics import fmean

import click

from lab.bench.figures import (
    Figure,
    RegressionBaseline,
    Result,
    print_figures,
    remember,
    result_options,
)
from lab.bench.network import bench_folder
from lab.bench.pace.workloads import LINKS, Machine, require_two_cores, split_cores
from lab.localnet.options import stop_on_signals
from lab.scripts.machines import Script, open_machines
from lab.wan.cable import Plug, lay_cable, limit_rate
from psyche_p2p.common.errors import ExitCode
from psyche_p2p.launch.script.local_sgd.planner import MIN_ROUNDS

_SCRIPT = Path(__file__).with_name("paced_script.py")
_LEAST_STEADY = 1.75
_PATIENCE_S = 3600.0


@dataclass(frozen=True, slots=True)
class Row:
    """A script and its link. Its steps suffice for 15 rounds that hide the exchange."""

    millions: float
    step_s: float
    steps: int
    link: str = "loopback"
    least_speedup: float = _LEAST_STEADY


ROWS = {
    "5.6m-0.4": Row(5.6, 0.4, steps=160),
    "5.6m-0.1": Row(5.6, 0.1, steps=720, link="20", least_speedup=RegressionBaseline(1.745).least),
    "110m-0.1": Row(110, 0.1, steps=3840, least_speedup=RegressionBaseline(1.70).least),
}


def list_figures(name: str, machines: Sequence[Machine], folder: Path) -> Iterator[Figure]:
    """Measure a row. Speeds count steps, and the steady ones are those of the second half."""
    row = ROWS[name]

    def play(count: int) -> Result:
        key = f"local-sgd-{name}-{count}"
        return remember(folder, key, partial(_play, row, machines[:count], folder / key))

    limit_rate([machine.plug for machine in machines], LINKS[row.link])
    single_s = play(1)["steady_s"]
    pair = play(2)
    label = f"local_sgd.{name}"
    unit = "times a single machine's steps per second"
    steady = single_s / pair["steady_s"]
    yield Figure(f"{label}.steady", steady, unit, least=row.least_speedup)
    yield Figure(f"{label}.all_steps", single_s / pair["all_s"], unit)
    yield Figure(f"{label}.with_final_merge", single_s / pair["with_final_s"], unit)
    yield Figure(f"{label}.rounds", pair["rounds"], least=MIN_ROUNDS)
    yield Figure(f"{label}.most_local_steps", pair["share"], "steps")


def _play(row: Row, machines: Sequence[Machine], folder: Path) -> Result:
    """Run the script on two machines, or without `launch` on one."""
    shutil.rmtree(folder, ignore_errors=True)
    words = (_SCRIPT, row.millions, row.step_s)
    with open_machines(folder) as opened:

        def launch(name: str, machine: Machine, *flags: object) -> Script:
            return opened.launch(name, *flags, *words, row.steps, prefix=machine.command(()))

        if len(machines) == 1:  # all of its steps take equally long
            host = opened.run("host", *words, row.steps // 4, prefix=machines[0].command(()))
        else:
            listen = ("--listen", machines[0].plug.address)
            host = launch("host", machines[0], *listen, "--local-sgd", "--machines", 2)
            launch("worker", machines[1], "--join", host.code).finish(_PATIENCE_S)
        host.finish(_PATIENCE_S)
    times_s = json.loads((host.folder / "steps.json").read_text())
    steps_s = [after_s - before_s for before_s, after_s in pairwise(times_s)]
    return _summarize(row, steps_s)


def _summarize(row: Row, steps_s: list[float]) -> Result:
    """Return mean times of a step. The steady one is over whole rounds, if there are any."""
    # The host passes quickly through the worker's steps, and then takes its own.
    runs = [list(run) for _, run in groupby(steps_s, lambda seconds: seconds < row.step_s)]
    rounds = [theirs + own for theirs, own in zip(runs[1::2], runs[2::2], strict=False)]
    steady_s: list[float] = []
    for times_s in reversed(rounds[:-1]):  # the last round also waits for the final merge
        if len(steady_s) < row.steps / 2:
            steady_s += times_s
    return {
        "steady_s": fmean(steady_s or steps_s[1:]),
        "all_s": fmean(steps_s[:-1]),
        "with_final_s": fmean(steps_s),
        "rounds": len(rounds),
        "share": max(map(len, runs[1:]), default=0),
    }


@click.command(epilog="Example: tools/bench launch local-sgd --case 5.6m-0.1 --check")
@click.option(
    "--case",
    "names",
    multiple=True,
    type=click.Choice(list(ROWS)),
    default=list(ROWS),
    help="A case to measure. Repeatable.  [default: all]",
)
@result_options
def local_sgd(names: tuple[str, ...], keep: Path | None, *, as_json: bool, check: bool) -> ExitCode:
    """Compare a Trainer under `launch --local-sgd` with a single machine.

    A delay replaces the forward and backward passes, and nothing else should run. A case is named
    after its trained parameters and its step time in seconds. 5.6m-0.1 runs at 20 Mbit/s, which
    needs root. The small cases take under three minutes each, and the large one takes ten.
    """
    require_two_cores()
    stop_on_signals()
    with ExitStack() as stack:
        folder = stack.enter_context(bench_folder(keep)).absolute()
        needs_cable = any(ROWS[name].link != "loopback" for name in names)
        plugs = stack.enter_context(lay_cable()) if needs_cable else (Plug(), Plug())
        machines = split_cores(plugs)
        figures = (each for name in names for each in list_figures(name, machines, folder))
        return print_figures("launch.local-sgd", figures, as_json, check)
