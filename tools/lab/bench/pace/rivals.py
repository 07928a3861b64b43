"""The rivals' seconds a step: a plain loop on one machine, and DDP on several."""

import math
import subprocess
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from pathlib import Path
from tempfile import TemporaryDirectory

from lab.bench.pace.workloads import Machine, Workload
from psyche_p2p.common.child import module_command
from psyche_p2p.common.errors import LocalError

_TIMED_S = 3.0
"""The passes that are timed, in seconds of one machine. Paced steps vary little."""


class Rivals:
    """The processes of `loops.py`, which start when they are first needed, and then stay."""

    def __init__(self, machines: Sequence[Machine], stack: ExitStack) -> None:
        self._machines = machines
        self._stack = stack
        self._processes: list[subprocess.Popen[str]] = []

    def measure_ddp_speedup(self, workload: Workload) -> float:
        """Return the speedup of DDP on two machines, over the same loop on one."""
        steps = math.ceil(_TIMED_S / workload.passes_s)
        single_s = self._time_step(1, workload.passes_s, steps)
        return single_s / self._time_step(2, workload.passes_s / 2, steps)

    def _time_step(self, machines: int, passes_s: float, steps: int) -> float:
        """Return the seconds of a step, given those of the passes on each machine."""
        if not self._processes:
            self._start()
        asked = self._processes[:machines]
        for process in asked:
            print(machines, steps, passes_s, file=process.stdin, flush=True)
        answers = [process.stdout.readline() for process in asked if process.stdout]
        if not all(answers):
            raise LocalError("a baseline has failed", "see its output above")
        return max(map(float, answers))

    def _start(self) -> None:
        store = Path(self._stack.enter_context(TemporaryDirectory(prefix="psyche-ddp-")), "store")
        for rank, machine in enumerate(self._machines):
            words = (*module_command("lab.bench.pace.loops"), rank, len(self._machines), store)
            process = subprocess.Popen(
                machine.command(words), stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True
            )
            self._processes.append(self._stack.enter_context(process))
            self._stack.callback(process.kill)


@contextmanager
def open_rivals(machines: Sequence[Machine]) -> Iterator[Rivals]:
    with ExitStack() as stack:
        yield Rivals(machines, stack)
