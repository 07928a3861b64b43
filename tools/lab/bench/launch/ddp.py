"""A Trainer under `psyche-peer launch`, against the same script on a single machine, and DDP."""

from __future__ import annotations

import shutil
import signal
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, suppress
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from statistics import fmean

import click
import psutil

from lab.bench.figures import Figure, Result, print_figures, remember, result_options
from lab.bench.network import bench_folder
from lab.bench.pace.rivals import Rivals
from lab.bench.pace.workloads import ADAPTERS, BATCH, LINKS, Machine, require_two_cores, split_cores
from lab.localnet.options import stop_on_signals
from lab.scripts.machines import WATCHED, Script, open_machines
from lab.wan.cable import lay_cable, limit_rate
from psyche_p2p.common.errors import ExitCode

_NEVER_SLOWER = 0.95
_MAX_FAULTY_STEP = 1.5
_MAX_CLAIM_ERROR = 0.1
_SINGLE_S = 8.0
"""The simulated compute of the single machine's run. Its steps vary little."""
_FAULTS = {"hung": None, "suspended": signal.SIGSTOP, "killed": signal.SIGKILL}
_FAULTY_STEPS = 2


@dataclass(frozen=True, slots=True)
class Row:
    """A script, its machines, and the aim for the speedup of its steady steps."""

    passes_s: float
    """The host's simulated compute for a whole batch."""
    link: str
    least: float
    steps: int = 32
    adapter: str = "1b"
    workers: int = 1
    slowdown: float = 1.0
    """Of the workers."""
    is_flat: bool = False
    """True if fewer rows are no faster, as on an underused GPU."""
    has_faults: bool = False

    def list_words(self, steps: int, slowdown: float = 1.0) -> list[object]:
        passes_s = slowdown * self.passes_s
        times_s = (passes_s, 0) if self.is_flat else (0, passes_s / BATCH)
        return [WATCHED, 0, "lab.bench.launch.lora_script", self.adapter, steps, *times_s]


_ONE_WORKER = "1.3s"
ROWS = {
    _ONE_WORKER: Row(1.3, "1000", least=1.6),
    "1.3s-100mbit": Row(1.3, "100", least=1.3),
    "0.4s": Row(0.4, "1000", least=1.2, steps=72),
    "110m": Row(0.1, "1000", _NEVER_SLOWER, steps=80, adapter="110m"),
    "slow-worker": Row(1.3, "1000", least=1.05, steps=20, slowdown=4),
    "three-workers": Row(1.3, "1000", _NEVER_SLOWER, workers=3),
    "1.3s-20mbit": Row(1.3, "20", _NEVER_SLOWER, steps=16),
    "underused-gpu": Row(0.4, "1000", _NEVER_SLOWER, steps=100, is_flat=True),
    "faults": Row(1.3, "1000", least=0, steps=1000, has_faults=True),
}


class Comparison:
    """Measures rows. All workers share the second machine's cores and its end of the cable."""

    def __init__(self, machines: Sequence[Machine], folder: Path, stack: ExitStack) -> None:
        self._machines = machines
        self._folder = folder
        self._rivals = {
            count: Rivals([machines[0], *[machines[1]] * count], stack)
            for count in {row.workers for row in ROWS.values()}
        }

    def list_figures(self, name: str) -> Iterator[Figure]:
        row = ROWS[name]
        key = f"single-{row.adapter}-{row.passes_s}"
        single = remember(self._folder, key, partial(self._time_single, row, key))
        launched = self._remember_launched(name)
        if row.has_faults:
            for fault in _FAULTS:
                cost = launched[fault] / single["step_s"]
                yield Figure(f"{fault} worker: longest step", cost, "steps", most=_MAX_FAULTY_STEP)
            return
        least = row.least
        if row.workers > 1:
            least = single["step_s"] / self._remember_launched(_ONE_WORKER)["step_s"]
        speedup = single["step_s"] / launched["step_s"]
        yield Figure(f"{name}: steady speedup", speedup, least=least)
        ddp = remember(self._folder, f"ddp-{name}", partial(self._time_ddp, row))
        yield Figure(f"{name}: speedup of DDP", ddp["speedup"])
        whole = (single["once_s"] + row.steps * single["step_s"]) / launched["train_s"]
        yield Figure(f"{name}: speedup of train()", whole)
        if claimed := launched["claimed"]:
            error = _MAX_CLAIM_ERROR * whole
            yield Figure(f"{name}: the host's claim", claimed, "", whole - error, whole + error)

    def _time_single(self, row: Row, name: str) -> Result:
        steps = round(_SINGLE_S / row.passes_s)
        shutil.rmtree(self._folder / name, ignore_errors=True)
        with open_machines(self._folder) as opened:
            script = opened.run(name, *row.list_words(steps), prefix=self._machines[0].command(()))
            script.finish()
        step_s = _time_steady_step(script)
        return {"step_s": step_s, "once_s": script.train_call_s - steps * step_s}

    def _time_ddp(self, row: Row) -> Result:
        """Compare a plain loop under DDP to the same loop on a single machine."""
        rivals = self._rivals[row.workers]
        adapter = ADAPTERS[row.adapter]
        share_s = row.passes_s if row.is_flat else row.passes_s / (1 + row.workers)
        shares_s = [share_s, *[row.slowdown * share_s] * row.workers]
        self._set_link(row)
        single_s = rivals.time_step(adapter, [row.passes_s], steps=2)
        return {"speedup": single_s / rivals.time_step(adapter, shares_s, steps=2)}

    def _set_link(self, row: Row) -> None:
        limit_rate([machine.plug for machine in self._machines], LINKS[row.link])

    def _remember_launched(self, name: str) -> Result:
        key = f"launch-{name}"
        return remember(self._folder, key, partial(self._launch, ROWS[name], self._folder / key))

    def _launch(self, row: Row, folder: Path) -> Result:
        shutil.rmtree(folder, ignore_errors=True)
        self._set_link(row)
        first, second = self._machines
        with open_machines(folder) as opened:
            flags = ("--listen", first.plug.address, "--no-upnp", "--machines", 1 + row.workers)
            words = row.list_words(row.steps)
            host = opened.launch("host", *flags, *words, prefix=first.command(()))
            words = ["--join", host.code, *row.list_words(row.steps, row.slowdown)]
            workers = [
                opened.launch(f"worker{number}", *words, prefix=second.command(()))
                for number in range(row.workers)
            ]
            if row.has_faults:
                return {fault: _time_fault(host, workers[0], fault) for fault in _FAULTS}
            for script in (host, *workers):
                script.finish()
        return {
            "step_s": _time_steady_step(host),
            "train_s": host.train_call_s,
            "claimed": host.claimed_speedup or 0.0,
        }


def _time_steady_step(script: Script) -> float:
    """Return the mean step, with its checks and retries, after the first quarter of the steps."""
    steps_s = script.steps_s
    return fmean(steps_s[len(steps_s) // 4 :])


def _time_fault(host: Script, worker: Script, fault: str) -> float:
    """Strike a worker while it owes an answer, and return the host's longest step from then on."""
    worker.wait_for_steps(len(worker.rows) + 3)
    earlier = worker.output.count("hang after step")
    hang = worker.folder / "hang"
    hang.touch()
    step = int(worker.read(rf"(?s)\A(?:.*?hang after step (\d+)\.){{{earlier + 1}}}"))
    launcher = psutil.Process(worker.process.pid)
    processes = [launcher, *launcher.children(recursive=True)]
    if (number := _FAULTS[fault]) is not None:
        _send_signal(processes, number)
    host.wait_for_steps(step + _FAULTY_STEPS + 1)
    hang.unlink()
    _send_signal(processes, signal.SIGCONT)
    return max(host.steps_s[step : step + _FAULTY_STEPS])


def _send_signal(processes: Sequence[psutil.Process], number: signal.Signals) -> None:
    for process in processes:
        with suppress(psutil.NoSuchProcess):
            process.send_signal(number)


@click.command(epilog="Example: tools/bench launch ddp --case 1.3s --check")
@click.option(
    "--case",
    "names",
    multiple=True,
    type=click.Choice(list(ROWS)),
    default=list(ROWS),
    help="A case to measure. Repeatable.  [default: all]",
)
@result_options
def ddp(names: tuple[str, ...], keep: Path | None, *, as_json: bool, check: bool) -> ExitCode:
    """Compare a Trainer under `launch` with a single machine and with DDP. This needs root.

    A delay replaces the forward and backward passes, and nothing else should run. A case has 5.6M
    trained parameters and 1 Gbit/s, unless its name says otherwise. The steady speedup excludes the
    first quarter of the steps. Each case takes about a minute, and all take ten.
    """
    require_two_cores()
    stop_on_signals()
    with bench_folder(keep) as folder, lay_cable() as plugs, ExitStack() as stack:
        comparison = Comparison(split_cores(plugs), folder.absolute(), stack)
        figures = (each for name in names for each in comparison.list_figures(name))
        return print_figures("launch.ddp", figures, as_json, check)
