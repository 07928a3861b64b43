"""Compare the default LoRA plan on real peers with a single GPU and with DDP.

Delays with a GPU's estimated times replace the forward and backward passes and the Muon step. The
adapter has 5.6M parameters, like one of rank 8 on Llama 1B. Audits are on. Each machine gets half
of this computer's cores, so nothing else should run. Two machines need root for their connection.

\b
single  one peer, steps of 50 ms
lan     two peers at 1 Gbit/s, steps of 0.4 s on one GPU
home    two peers at 20 Mbit/s, steps of 1.3 s
short   two peers at 1 Gbit/s, steps of 1.3 s, in a run that is too short for local steps

All four take about ten minutes.
"""

import shutil
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from pathlib import Path

import click

from lab.bench.figures import Figure, print_figures, seed_option
from lab.bench.network import bench_folder
from lab.bench.pace.narrow_run import create_run
from lab.bench.pace.peers import list_problems, train
from lab.bench.pace.report import measure_throughput
from lab.bench.pace.rivals import open_rivals
from lab.bench.pace.workloads import (
    LINKS,
    WORKLOADS,
    Machine,
    list_cores,
    pin_this_process,
    require_two_cores,
    split_cores,
)
from lab.localnet.options import stop_on_signals
from lab.report import check_option
from lab.wan.cable import Plug, lay_cable, limit_rate
from psyche_p2p.cli.options import PATH
from psyche_p2p.common.errors import ExitCode, LocalError
from psyche_p2p.observe.event_log import read_events

_MAX_PREDICTION_ERROR = 0.15


def _measure(name: str, machines: Sequence[Machine], seed: int, work: Path) -> Iterator[Figure]:
    """Yield a workload's speedups. Their baseline spends no time outside of its passes."""
    workload = WORKLOADS[name]
    shutil.rmtree(work, ignore_errors=True)
    with _confined(machines[0]):
        run = create_run(workload, seed, work)
    peers = train(name, machines[: workload.machines], work)
    if problems := list(list_problems([peer.tally for peer in peers])):
        raise LocalError("; ".join(problems), "run it with --keep, and read the peers' logs")
    throughput = measure_throughput(read_events(peers[0].events_path))
    token_s = workload.sample_s / run.config.data.sequence_length
    speedup = throughput.steady * token_s
    yield Figure(f"{name}: steps per round", run.config.optimizer.steps_per_round)
    yield Figure(f"{name}: speedup", speedup, least=workload.least_speedup)
    yield Figure(f"{name}: speedup of the whole run", throughput.whole * token_s)
    if workload.machines > 1:
        ratio = workload.machines * run.summary.prediction.utilization / speedup
        error = _MAX_PREDICTION_ERROR
        yield Figure(f"{name}: predicted / measured", ratio, least=1 - error, most=1 + error)


@contextmanager
def _confined(machine: Machine) -> Iterator[None]:
    """Have only a machine's cores, so that `run create` measures that machine."""
    cores = list_cores()
    pin_this_process(machine.cores)
    try:
        yield
    finally:
        pin_this_process(cores)


@click.command(help=__doc__, epilog="Example: tools/bench pace --workload single --check")
@click.option(
    "--workload",
    "names",
    multiple=True,
    type=click.Choice(list(WORKLOADS)),
    help="A workload. Repeatable.  [default: all]",
)
@click.option("--keep", type=PATH, help="Keep state directories and logs in this directory.")
@seed_option
@click.option("--json", "as_json", is_flag=True, help="Print each figure as a line of JSON.")
@check_option
def bench(
    names: tuple[str, ...], keep: Path | None, seed: int, as_json: bool, check: bool
) -> ExitCode:
    require_two_cores()
    stop_on_signals()
    chosen = {name: WORKLOADS[name] for name in names or WORKLOADS}
    with ExitStack() as stack:
        folder = stack.enter_context(bench_folder(keep)).absolute()
        needs_cable = any(workload.machines > 1 for workload in chosen.values())
        plugs = stack.enter_context(lay_cable()) if needs_cable else (Plug(), Plug())
        machines = split_cores(plugs)
        rivals = stack.enter_context(open_rivals(machines))

        def list_figures() -> Iterator[Figure]:
            for name, workload in chosen.items():
                limit_rate(plugs, LINKS[workload.link])
                yield from _measure(name, machines, seed, folder / name)
                if workload.machines > 1:
                    yield Figure(f"{name}: speedup of DDP", rivals.measure_ddp_speedup(workload))

        return print_figures("pace", list_figures(), as_json, check)
