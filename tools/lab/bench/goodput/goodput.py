"""Simulate a community's run through a night, and measure its goodput.

Goodput is the accepted samples in the final model, divided by what the online GPUs could compute
from the start to the export. Virtual peers train a third of the budget of fineweb-124m, while
volunteers come and go and nobody intervenes. The peers run the complete node code on a tiny model.
Compute is a delay with the estimated speed of a compiled RTX 4090, a replay takes 1.6 times as
long, and connections have 20 Mbit/s up and 100 down. The initial download of the data is left out.

A volunteer stays for four hours on average, and then leaves for about an hour, silently in half of
the cases. A machine restarts about every eight hours, and every second volunteer sleeps for nine
hours from the run's first hour on. The organizer's machine stays on. A round has up to 131,072
samples.

Each run prints where the rest of the time went. --check bounds the median over the seeds.
"""

from __future__ import annotations

import gc
import multiprocessing
import os
from collections import defaultdict
from collections.abc import Iterator, Sequence
from concurrent.futures import ProcessPoolExecutor, as_completed
from dataclasses import dataclass
from pathlib import Path
from statistics import median

import click

from lab.bench.figures import Figure, print_figures
from lab.bench.goodput.churn import HOUR_S, draw_churn
from lab.bench.goodput.night import BUDGET_SHARE, Account, Use, open_night, shrink_preset
from lab.bench.report import check_option
from psyche_p2p.cli.options import PATH
from psyche_p2p.common.errors import ExitCode

LEAST_PERCENT = {8: 62, 12: 50}
"""The required median goodput, by the number of peers."""
MODES = ("quorum", "owner-decides")
SEEDS = (0, 1, 2)


@dataclass(frozen=True, slots=True)
class Case:
    """A size of the run, and who decides its blocks."""

    peers: int
    mode: str

    def __str__(self) -> str:
        return f"{self.peers} peers, {self.mode}"


def play(case: Case, seed: int, logs: Path | None) -> Account:
    """Play one run to its end."""
    # Audits collect garbage. Spare them torch's objects, and those of earlier runs.
    gc.collect()
    gc.freeze()
    gc.set_threshold(100_000)  # peers make many objects, and few cycles
    config = shrink_preset(BUDGET_SHARE, owner_decides=case.mode == "owner-decides")
    with open_night(config, case.peers, seed, draw_churn(seed, case.peers)) as night:
        try:
            return night.finish()
        finally:
            if logs is not None:
                logs.mkdir(parents=True, exist_ok=True)
                path = logs / f"{case.peers}-{case.mode}-{seed}.log"
                path.write_text(night.world.merge_logs())


def _play_all(
    runs: Sequence[tuple[Case, int]], jobs: int, logs: Path | None
) -> Iterator[tuple[Case, int, Account]]:
    """Yield each run's case, seed and account as soon as it has ended."""
    if min(jobs, len(runs)) == 1:
        for case, seed in runs:
            yield case, seed, play(case, seed, logs)
        return
    with ProcessPoolExecutor(jobs, multiprocessing.get_context("spawn")) as pool:
        playing = {pool.submit(play, case, seed, logs): (case, seed) for case, seed in runs}
        for future in as_completed(playing):
            yield *playing[future], future.result()


def _list_figures(name: str, account: Account) -> Iterator[Figure]:
    for use, seconds in account.gpu_s.items():
        yield Figure(f"{name}: {use.value}", round(account.compute_percent(seconds), 1), "%")
    audited = round(account.compute_percent(account.audited_s), 1)
    yield Figure(f"{name}: audits", audited, "%, within the waits")
    per_update = round(100 * account.audits / account.updates, 1)
    yield Figure(f"{name}: completed audits", per_update, "per 100 accepted updates")
    yield Figure(f"{name}: time to the model", round(account.run_s / HOUR_S, 2), "h")
    for number, halt_s in enumerate(account.halts_s, 1):
        yield Figure(f"{name}: halt {number}", round(halt_s / 60, 1), "min")


@click.command(help=__doc__, epilog="Example: tools/bench goodput --peers 8 --seed 0")
@click.option(
    "--peers",
    "counts",
    type=click.Choice(tuple(LEAST_PERCENT)),
    multiple=True,
    help="Simulate only this number of peers. Repeatable.",
)
@click.option(
    "--mode",
    "modes",
    type=click.Choice(MODES),
    multiple=True,
    help="Simulate only runs whose blocks are decided in this way. Repeatable.",
)
@click.option(
    "--seed",
    "seeds",
    type=click.IntRange(0),
    multiple=True,
    default=SEEDS,
    show_default=True,
    help="The seed of the churn. Repeatable.",
)
@click.option(
    "--jobs", type=click.IntRange(1), help="The number of processes.  [default: one per core]"
)
@click.option("--logs", type=PATH, help="Save the peers' logs of each run in this directory.")
@click.option("--json", "as_json", is_flag=True, help="Print each figure as a line of JSON.")
@check_option
def bench(
    counts: tuple[int, ...],
    modes: tuple[str, ...],
    seeds: tuple[int, ...],
    jobs: int | None,
    logs: Path | None,
    as_json: bool,
    check: bool,
) -> ExitCode:
    cases = [Case(peers, mode) for peers in counts or LEAST_PERCENT for mode in modes or MODES]
    runs = [(case, seed) for case in cases for seed in seeds]

    def list_all() -> Iterator[Figure]:
        percents = defaultdict[Case, list[float]](list)
        for case, seed, account in _play_all(runs, jobs or os.cpu_count() or 1, logs):
            percents[case].append(account.compute_percent(account.gpu_s[Use.GOODPUT]))
            yield from _list_figures(f"{case}, seed {seed}", account)
        for case in cases:
            least = LEAST_PERCENT[case.peers]
            yield Figure(f"{case}: median goodput", median(percents[case]), "%", least=least)

    return print_figures("goodput", list_all(), as_json, check)
