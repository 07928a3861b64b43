"""Simulate unequal GPUs at 5 Mbit/s and more, and compare them with the fastest single GPU.

Each figure is a run's time per sample in steady state, divided by the fastest machine's time, so
lower is better. The protocol code is real. Compute and transfer times come from a cost model,
without audits.

With --check, no run at 1 Gbit/s may exceed 1.05. Any other run above 1.05 must warn that it is
slower than a single machine, and no run below 1 may give that warning.
"""

from dataclasses import dataclass
from itertools import product

import click

from lab.bench.report import check_bounds, check_option, report
from lab.sim.network import LinkModel
from lab.sim.schedule import Schedule
from lab.sim.world import SEQUENCE_LENGTH, World
from psyche_p2p.common.errors import ExitCode
from psyche_p2p.coordinator import State
from psyche_p2p.node.status.slowdown import explain_slowdown

MOST_RATIO = 1.05
GIGABIT = 1000
MBITS = (5, 20, 100, GIGABIT)
SPEEDS = ((1, 1), (5, 1), (16, 4, 1))
JOBS = {
    "1B, 0.4 s": (5_500_000, 0.4),
    "1B, 1.3 s": (5_500_000, 1.3),
    "8B, 8.2 s": (21_000_000, 8.2),
}
"""The parameters of an adapter of rank 8, and the fastest machine's passes for a batch."""
RECIPES = {"adamw": ("adamw", 1), "adamw, growing batch": ("adamw", 16), "muloco": ("muloco", 0)}
"""The optimizer and `rounds.max_batch_growth`."""
_BATCH = 16
_BUDGET_BATCHES = 1024
"""The largest budget that `run create` leaves at this batch size, roughly."""
_STEP_SAMPLES = 0.5
"""The time of an optimizer step, in samples of the same machine."""
_HOST_NS = 30
"""The host's time for each trained parameter in a round: encoding, checking and applying."""
_LATENCY_MS = 10
_SETTLING_ROUNDS = 32
_STEADY_ROUNDS = 16


@dataclass(frozen=True, slots=True)
class Cell:
    """One run of the grid."""

    recipe: str
    job: str
    speeds: tuple[int, ...]
    mbit: int

    def __str__(self) -> str:
        return f"{self.recipe}; {self.job}; {':'.join(map(str, self.speeds))}; {self.mbit} Mbit/s"


@dataclass(frozen=True, slots=True)
class Outcome:
    """The steady rounds of a cell."""

    ratio: float
    """The run's time, divided by that of its fastest machine alone."""
    says_so: bool
    """True if the run ends with the warning that it is slower."""
    bits: float
    growth: int

    def keeps_promise(self, cell: Cell) -> bool:
        if self.ratio > MOST_RATIO:
            return self.says_so and cell.mbit < GIGABIT
        return self.ratio >= 1 or not self.says_so


def _make_schedule(cell: Cell, seed: int) -> Schedule:
    parameters, passes_s = JOBS[cell.job]
    optimizer, max_batch_growth = RECIPES[cell.recipe]
    samples_s = [passes_s / _BATCH * max(cell.speeds) / speed for speed in cell.speeds]
    bytes_per_ms = 125 * cell.mbit
    return Schedule(
        seed=seed,
        peers=len(cell.speeds),
        rounds=_BUDGET_BATCHES,
        links=LinkModel(latency_ms=_LATENCY_MS, jitter_ms=2, bandwidth_bytes_per_ms=bytes_per_ms),
        uplinks=(bytes_per_ms,) * len(cell.speeds),
        speeds=tuple(round(SEQUENCE_LENGTH / sample_s) for sample_s in samples_s),
        steps_ms=tuple(round(1000 * _STEP_SAMPLES * sample_s) for sample_s in samples_s),
        samples=_BATCH,
        optimizer=optimizer,
        max_batch_growth=max_batch_growth,
        parameters=parameters,
        apply_ms=parameters * _HOST_NS // 1_000_000,
        max_round_s=300.0,
        audit_fraction=0.0,
    )


class _World(World):
    """A world that stops after the steady rounds, long before its budget is spent."""

    def _is_done(self) -> bool:
        is_measured = self.peers[0].state.closed_count >= _SETTLING_ROUNDS + _STEADY_ROUNDS
        return is_measured or super()._is_done()


def play(cell: Cell, seed: int = 0) -> Outcome:
    """Simulate a cell, and time its steady rounds by the log's clock."""
    schedule = _make_schedule(cell, seed)
    world = _World(schedule)
    # A machine without samples may be dropped, if its link cannot carry the others' updates.
    world.monitor.is_calm = cell.mbit == GIGABIT
    result = world.run(limit_ms=100_000_000)
    assert not result.violations, f"{cell}: {result.violations}"
    states: list[State] = world.peers[0].disk.states
    first = next(state for state in states if state.closed_count >= _SETTLING_ROUNDS)
    last = states[-1]
    rules = last.rules
    batch_ms = 1000 * _BATCH * SEQUENCE_LENGTH / schedule.speeds[0]
    batch_ms += rules.local_steps * schedule.steps_ms[0]
    alone_ms = (last.trained_samples - first.trained_samples) / _BATCH * batch_ms
    return Outcome(
        ratio=(last.head_since_ms - first.head_since_ms) / alone_ms,
        says_so=explain_slowdown(last) is not None,
        bits=last.sizing.bits,
        growth=last.sizing.growth,
    )


@click.command(help=__doc__, epilog="Example: tools/bench grid --check")
@click.option(
    "--job",
    "jobs",
    type=click.Choice(tuple(JOBS)),
    multiple=True,
    help="Simulate only this job. Repeatable.",
)
@click.option(
    "--seed", type=click.IntRange(0), default=0, show_default=True, help="The random seed."
)
@check_option
def bench(jobs: tuple[str, ...], seed: int, check: bool) -> ExitCode:
    is_met = {}
    for values in product(RECIPES, jobs or JOBS, SPEEDS, MBITS):
        cell = Cell(*values)
        outcome = play(cell, seed)
        size = {"bits": outcome.bits, "growth": outcome.growth}
        report(str(cell), round(outcome.ratio, 3), "times", says_so=outcome.says_so, **size)
        is_met[str(cell)] = outcome.keeps_promise(cell)
    return check_bounds(is_met, check)
