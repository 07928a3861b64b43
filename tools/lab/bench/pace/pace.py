"""Compare two machines with a single machine and with DDP, with simulated GPU compute.

A delay with an RTX 4090's estimated time replaces the forward and backward passes. Each machine
gets half of this computer's cores, so nothing else should run. Connections other than loopback need
root.

Two real peers train a run from `run create`. The adapters are as large as LoRA of rank
8 on Llama 1B and 8B, and a workload's name ends with the seconds of compute in a single machine's
step. The second peer joins at the highest bandwidth once the first peer trains, and the bandwidth
then changes during the run. Each case takes about a minute, and all take ten.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from functools import partial
from pathlib import Path

import click

from lab.bench.figures import print_figures, remember, seed_option
from lab.bench.network import bench_folder
from lab.bench.pace.narrow_run import NarrowRun, create_run
from lab.bench.pace.peers import launch_run, open_pair
from lab.bench.pace.report import Cell, format_line, format_tables
from lab.bench.pace.rivals import Rivals, open_rivals
from lab.bench.pace.workloads import (
    LINKS,
    WORKLOADS,
    Machine,
    Workload,
    list_cores,
    pin_this_process,
    require_two_cores,
    split_cores,
)
from lab.bench.report import check_option
from lab.localnet.options import stop_on_signals
from lab.wan.cable import Plug, lay_cable
from psyche_p2p.cli.options import PATH
from psyche_p2p.common.errors import ExitCode, LocalError

_QUICK_WORKLOAD = "1b-0.4"
_QUICK_ROUNDS = 8


@dataclass(frozen=True, slots=True)
class Contest:
    """One workload on some links, fastest first."""

    workload: Workload
    links: tuple[str, ...]
    rounds: int
    seed: int
    machines: Sequence[Machine]
    folder: Path

    def time_rivals(self, rivals: Rivals) -> dict[str, float]:
        """Return the seconds of a step: alone, and with DDP on each link."""

        def time_step(name: str) -> dict[str, float]:
            if name == "alone":
                return {name: rivals.time_alone(self.workload)}
            return {name: rivals.time_ddp(self.workload, name)}

        steps_s: dict[str, float] = {}
        for name in ("alone", *self.links):
            key = f"rival-{self.workload.name}-{name}"
            steps_s |= remember(self.folder, key, partial(time_step, name))
        return steps_s

    def play(self, steps_s: dict[str, float], problems: list[str]) -> Iterator[Cell]:
        """Yield a cell for each link as it ends, and add to `problems` what went wrong."""
        workload = self.workload
        run = self._create_run()
        launch = launch_run(workload, run.folder, run.base)
        with open_pair(self.machines, launch, self.folder / f"run-{workload.name}") as pair:
            joining_s = pair.assemble(self.links[0])
            for link in self.links:
                yield Cell(
                    workload=workload,
                    link=link,
                    steady=pair.measure(link, self.rounds),
                    alone_s=steps_s["alone"],
                    ddp_s=steps_s[link],
                    joining_s=joining_s if link == self.links[0] else None,
                    plan=run.predict(workload, LINKS[link]),
                )
            click.echo(f"{workload.name}: {pair.count_audits()} audits have ended", err=True)
            problems += (f"{workload.name}: {each}" for each in pair.list_problems())

    def _create_run(self) -> NarrowRun:
        adapter = self.workload.adapter
        work = self.folder / f"created-{adapter.name}-seed-{self.seed}"
        with _confined(self.machines[0]):
            return create_run(adapter, self.seed, work)


@contextmanager
def _confined(machine: Machine) -> Iterator[None]:
    """Have only a machine's cores, so that `run create` measures that machine."""
    cores = list_cores()
    pin_this_process(machine.cores)
    try:
        yield
    finally:
        pin_this_process(cores)


@click.command(help=__doc__, epilog="Example: tools/bench pace --workload 1b-1.3 --link loopback")
@click.option(
    "--workload",
    "names",
    multiple=True,
    type=click.Choice(list(WORKLOADS)),
    help="A workload for two peers. Repeatable.  [default: all]",
)
@click.option(
    "--link",
    "links",
    multiple=True,
    type=click.Choice(list(LINKS)),
    help="A bandwidth in Mbit/s. Repeatable.  [default: all for 1b-1.3, else loopback and 1000]",
)
@click.option(
    "--rounds",
    type=click.IntRange(4),
    help="The rounds to measure at each bandwidth.  [default: 8 to 32]",
)
@click.option("--quick", is_flag=True, help=f"A few rounds of {_QUICK_WORKLOAD} on loopback.")
@click.option(
    "--keep",
    type=PATH,
    help="Keep state directories and logs in this directory, and reuse the baselines and runs "
    "that are already there.",
)
@seed_option
@click.option("--json", "as_json", is_flag=True, help="Print each figure as a line of JSON.")
@check_option
def bench(
    names: tuple[str, ...],
    links: tuple[str, ...],
    rounds: int | None,
    keep: Path | None,
    seed: int,
    **flags: bool,
) -> ExitCode:
    require_two_cores()
    stop_on_signals()
    if flags["quick"]:
        names = names or (_QUICK_WORKLOAD,)
        links = links or ("loopback",)
        rounds = rounds or _QUICK_ROUNDS
    cells: list[Cell] = []
    problems: list[str] = []
    with ExitStack() as stack:
        folder = stack.enter_context(bench_folder(keep)).absolute()
        needs_cable = set(links) != {"loopback"}
        machines = split_cores(
            stack.enter_context(lay_cable()) if needs_cable else (Plug(), Plug())
        )
        rivals = stack.enter_context(open_rivals(machines))
        for workload in (WORKLOADS[name] for name in names or WORKLOADS):
            chosen = tuple(link for link in LINKS if link in (links or workload.links))
            count = rounds or workload.steady_rounds
            contest = Contest(workload, chosen, count, seed, machines, folder)
            steps_s = contest.time_rivals(rivals)
            for cell in contest.play(steps_s, problems):
                click.echo(format_line(cell), err=True)
                cells.append(cell)
    click.echo(format_tables(cells), err=flags["as_json"])
    figures = (figure for cell in cells for figure in cell.list_bounded())
    code = print_figures("pace", figures, as_json=flags["as_json"], check=flags["check"])
    if problems:
        raise LocalError("; ".join(problems), "run it with --keep, and read the peers' logs")
    return code
