"""The benchmark's results: their bounds, and their tables in Markdown (pure)."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass

from lab.bench.figures import Figure, Shortfall
from lab.bench.pace.narrow_run import Plan
from lab.bench.pace.peers import Steady
from lab.bench.pace.workloads import BATCH, Workload

LEAST_SPEEDUPS = {
    ("1b-0.4", "loopback"): 1.3,
    ("1b-1.3", "loopback"): 1.75,
    ("8b-8.2", "loopback"): 1.85,
    ("1b-1.3", "20"): 0.9,  # at 2 bits, slow cores have reached 0.93 to 1.02
    # At 1 Gbit/s, the aim is DDP's measured speedup.
    ("1b-0.4", "1000"): 1.76,
    ("1b-1.3", "1000"): 1.93,
    ("8b-8.2", "1000"): 1.98,
}
"""The aims by workload and bandwidth, for rounds without audits."""
_SPEEDUP_SHORTFALLS = {
    ("1b-0.4", "loopback"): Shortfall(0.62),
    ("1b-1.3", "loopback"): Shortfall(1.47),
    ("8b-8.2", "loopback"): Shortfall(1.71),
    ("1b-0.4", "1000"): Shortfall(0.69),
    ("1b-1.3", "1000"): Shortfall(1.45),
    ("8b-8.2", "1000"): Shortfall(1.74),
}
"""Measured on a 2 GHz Xeon. Faster cores reach more."""
_MAX_PREDICTION_ERROR = 0.15
_PREDICTION_SHORTFALLS = {("1b-0.4", "1000"): Shortfall(1.25)}


@dataclass(frozen=True, slots=True)
class Cell:
    """Two peers with one workload on one link, and their baselines."""

    workload: Workload
    link: str
    steady: Steady
    alone_s: float
    ddp_s: float
    joining_s: float | None
    """The time until the friend's first update; None if it has joined on another link."""
    plan: Plan | None

    @property
    def name(self) -> str:
        return f"{self.workload.name} {self.link}"

    @property
    def bits(self) -> str:
        return " and ".join(f"{bits:g}" for bits in self.steady.bits)

    def to_speedup(self, samples_per_s: float) -> float:
        return samples_per_s * self.alone_s / BATCH

    def list_bounded(self) -> Iterator[Figure]:
        """Yield the figures that have a bound."""
        timing = self.steady.timing
        case = (self.workload.name, self.link)
        least = LEAST_SPEEDUPS.get(case)
        if least is not None:
            name = f"{self.name}: speedup at {self.bits} bits"
            speedup = self.to_speedup(timing.samples_per_s)
            yield Figure(name, speedup, least=least, known=_SPEEDUP_SHORTFALLS.get(case))
        if self.plan is not None:
            ratio = self.plan.speedup / self.to_speedup(timing.audited_samples_per_s)
            yield Figure(
                f"{self.name}: predicted / measured",
                ratio,
                least=1 - _MAX_PREDICTION_ERROR,
                most=1 + _MAX_PREDICTION_ERROR,
                known=_PREDICTION_SHORTFALLS.get(case),
            )

    def describe_speed(self) -> dict[str, str]:
        timing = self.steady.timing
        joining = ""
        if self.joining_s is not None:
            whole = self.to_speedup(self.steady.whole_samples_per_s)
            joining = (
                f"{whole:.2f} in {self.steady.rounds} rounds; joined at {self.joining_s:.0f} s"
            )
        return {
            "two peers": f"**{self.to_speedup(timing.samples_per_s):.2f}**",
            "DDP": f"{self.alone_s / self.ddp_s:.2f}",
            "with audits": f"{self.to_speedup(timing.audited_samples_per_s):.2f}",
            "predicted": "" if self.plan is None else f"{self.plan.speedup:.2f}",
            "with joining": joining,
            "bits": self.bits,
        }

    def describe_round(self) -> dict[str, str]:
        timing = self.steady.timing
        usage = self.steady.usage
        seconds = {
            "compute": timing.passes_s,
            "compute, slower peer": timing.longest_passes_s,
            "overhead": timing.round_s - timing.passes_s,
            "audits": timing.audit_s,
            "publish": timing.publish_s,
            "fetch": timing.fetch_s,
            "check": timing.check_s,
            "apply": timing.apply_s,
            "CPU: trainer": usage.trainer_s,
            "of which GPU work": timing.gpu_cpu_s,
            "CPU: node": usage.node_s,
            "CPU: daemon": usage.daemon_s,
        }
        columns = {name: f"{1000 * value:.0f}" for name, value in seconds.items()}
        planned = "" if self.plan is None else f" (predicted {self.plan.written_bytes / 1e6:.1f})"
        return columns | {"MB written": f"{usage.written_bytes / 1e6:.1f}{planned}"}


def format_line(cell: Cell) -> str:
    """Return all of a cell's figures, for a reader who does not wait for the tables."""
    speed = "; ".join(f"{name} {text}" for name, text in cell.describe_speed().items() if text)
    times = "; ".join(f"{name} {text}" for name, text in cell.describe_round().items())
    return f"{cell.name}: {speed.replace('*', '')}\n  ms per round: {times}"


def format_tables(cells: Sequence[Cell]) -> str:
    speeds = _format_table([_name_cell(cell) | cell.describe_speed() for cell in cells])
    rounds = _format_table([_name_cell(cell) | cell.describe_round() for cell in cells])
    return (
        f"Speedup over a single machine:\n\n{speeds}\n\n"
        f"Milliseconds per peer and round:\n\n{rounds}\n"
    )


def _name_cell(cell: Cell) -> dict[str, str]:
    workload = cell.workload
    passes = f"{workload.adapter.name.upper()}, {workload.passes_s:g} s"
    return {"workload": passes, "Mbit/s": cell.link}


def _format_table(rows: Sequence[Mapping[str, str]]) -> str:
    lines = [list(rows[0]), ["---"] * len(rows[0]), *(list(row.values()) for row in rows)]
    return "\n".join(f"| {' | '.join(line)} |" for line in lines)
