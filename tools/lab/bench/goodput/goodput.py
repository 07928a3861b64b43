"""Simulate a community's run through a night, and measure its goodput.

Goodput is the accepted samples in the final model, divided by what the online GPUs could compute
from the start to the export. The net speed also deducts the estimated quality cost of large batches
and of early steps. The runs are those that `run create` plans: fineweb-124m on 8 equal GPUs, and
the first 11.5 hours of fineweb-600m on 16 GPUs with relative speeds of 1 to 0.25. The latter's
budget is cut so that it ends soon after, which gives the length of its end.

Virtual peers run the complete node code on a tiny model. Compute is a delay with the estimated
speed of a compiled RTX 4090, a replay takes 1.6 times as long, and connections have 20 Mbit/s up
and 100 down. Transfers are simplified: a round's blobs come in one call from their least busy
holder. The downloads of the data are left out.

A volunteer stays for four hours on average, and then leaves for about an hour, silently in half of
the cases. A machine restarts about every eight hours, and every second volunteer sleeps for nine
hours from the run's first hour on. The organizer's machine stays on, and nobody intervenes.

Each run prints where the rest of the time went, and the bytes that a machine sends and writes in a
day online. It receives as many as it sends. --check bounds the medians over the seeds. One case and
seed take about 15 CPU minutes.
"""

import gc
import multiprocessing
import os
from collections import defaultdict
from collections.abc import Iterator, Sequence
from concurrent.futures import ProcessPoolExecutor
from dataclasses import dataclass, replace
from pathlib import Path
from statistics import fmean, median
from typing import Any
from unittest.mock import patch

import click

from lab.bench.figures import Figure, RegressionBaseline, print_figures
from lab.bench.goodput.account import Account, Use, find_median_wait_s
from lab.bench.goodput.cheater import CHEATER, CHEATS, catch_cheater
from lab.bench.goodput.churn import HOUR_S, RESTART_S, draw_churn, sum_online_s
from lab.bench.goodput.night import CASES, SAMPLE_SCALE, open_night
from lab.bench.scaling.utilization import JOBS
from lab.report import check_option
from psyche_p2p.cli.options import PATH
from psyche_p2p.common.errors import ExitCode
from psyche_p2p.config import RunConfig
from psyche_p2p.config.load import with_changes
from psyche_p2p.coordinator.state.faults import max_faulty
from psyche_p2p.node.permission import usage as permission_usage
from psyche_p2p.node.storage import capacity
from psyche_p2p.runs.creation.efficiency import estimate_efficiency
from psyche_p2p.runs.creation.plan import Planner
from psyche_p2p.runs.creation.summary import summarize
from psyche_p2p.wire import BlobKind

_LEAST = {
    "124M-8": {"goodput": 75, "net speed": 55},
    "605M-16": {"goodput": 66},
}
_MOST: dict[str, dict[str, float]] = {
    "124M-8": {"audits": 12, "end": 5},
    "605M-16": {
        "waiting": 9,
        "sent": 147,
        "written": 150,
        "the plan's error in bytes sent": 25,
        "the plan's error in bytes written": 25,
        "length of the end": RegressionBaseline(204).most,
        "first update after a return": 40,
    },
}
"""The bounds on the medians over the seeds."""
_STALENESS_COST = 0.28
"""The further tokens that a run would need if all its steps were early, as a fraction.

For runs of these lengths, this line lies above the planner's estimate in `efficiency.py`.
"""
_NIGHT_GOODPUT = 0.75
"""A long run's budget is cut to what its night would train at this goodput."""


@dataclass(frozen=True, slots=True)
class Trial:
    """One run of a case, with the command's options."""

    case: str
    seed: int
    budget_share: float
    audit_fraction: float | None
    cheat: str | None
    cheat_from: int
    is_simplified: bool
    logs: Path | None

    def __str__(self) -> str:
        return f"{self.case}, seed {self.seed}"


def play(trial: Trial) -> list[Figure]:
    """Play one run, and return its figures."""
    # Audits collect garbage. Spare them torch's objects, and those of earlier runs.
    gc.collect()
    gc.freeze()
    gc.set_threshold(100_000)  # peers make many objects, and few cycles
    case = CASES[trial.case]
    planner = case.make_planner()
    if trial.audit_fraction is not None:
        changes = {"committee.audit_fraction": trial.audit_fraction}
        planner = replace(planner, config=with_changes(planner.config, changes))
    planned = planner.plan_preset()
    cheater = None if trial.cheat is None else CHEATER
    acts = [act for act in draw_churn(trial.seed, len(case.speeds)) if act.machine != cheater]
    tokens = trial.budget_share * planned.run.total_tokens
    if case.night_s is not None:
        online_s = sum_online_s(acts, case.speeds, case.night_s)
        tokens = min(tokens, _NIGHT_GOODPUT * online_s * JOBS[case.model].tokens_per_s)
    with open_night(
        case, planned, tokens, trial.seed, acts, cheater=cheater, is_simplified=trial.is_simplified
    ) as night:
        try:
            if trial.cheat is not None:
                return list(catch_cheater(night, trial.cheat, trial.cheat_from))
            account = night.finish()
        finally:
            if trial.logs is not None:
                trial.logs.mkdir(parents=True, exist_ok=True)
                path = trial.logs / f"{trial.case}-{trial.seed}.log"
                path.write_text(night.world.merge_logs())
    for mishap in account.mishaps:
        click.echo(f"{trial}: {mishap}", err=True)
    planned_end = Figure(
        "length of the end by the plan", planner.predict(planned).last_audits_s / 60, "min"
    )
    return [
        *_list_figures(account, planned),
        planned_end,
        *_compare_usage(account, planner, planned),
    ]


def estimate_net_percent(account: Account, planned: RunConfig) -> float:
    """Return the goodput at equal loss, if the whole run had this night's batch and early steps."""
    step_tokens = account.step_samples * SAMPLE_SCALE * planned.data.sequence_length
    steps = planned.run.total_tokens / step_tokens
    # One machine without early steps leaves only the cost of the batch.
    by_batch = estimate_efficiency(planned.model, (1.0,), steps, local_steps=1, early_steps=0)
    assert by_batch is not None, "both models are large enough"
    by_staleness = 1 / (1 + _STALENESS_COST * account.early_share)
    return account.compute_percent(Use.GOODPUT) * by_batch * by_staleness


def _list_figures(account: Account, planned: RunConfig) -> Iterator[Figure]:
    for use in Use:
        yield Figure(use.value, account.compute_percent(use), "%")
    yield Figure("net speed", estimate_net_percent(account, planned), "%")
    step_tokens = account.step_samples * SAMPLE_SCALE * planned.data.sequence_length
    yield Figure("tokens per step", step_tokens / 1e6, "million")
    yield Figure("early steps", 100 * account.early_share, "%")
    yield Figure("rounds", account.rounds)
    yield Figure("completed audits", account.audits)
    yield Figure("audits without inputs", account.failed_replays)
    yield from _list_usage(account)
    yield Figure("length of the night", account.night_s / HOUR_S, "h")
    yield Figure("length of the end", account.end_s / 60, "min")
    yield Figure("longest halt", max(account.halts_s, default=0) / 60, "min")
    yield Figure("returns", len(account.returns))
    yield Figure("first update after a return", find_median_wait_s(account.returns) / 60, "min")
    absences = [each for each in account.returns if each.away_s > 2 * RESTART_S]
    yield Figure("the same without restarts", find_median_wait_s(absences) / 60, "min")
    yield Figure("lost updates of online peers", account.lost_updates, most=0)
    yield Figure("dropped online peers", account.dropped_peers, most=0)


def _list_usage(account: Account) -> Iterator[Figure]:
    usage = account.usage
    daily = {
        "sent": usage.sent_bytes,
        "written": usage.written_bytes,
        "written as snapshots": usage.blob_bytes[BlobKind.PARAMETERS],
        "written as checkpoints": usage.checkpoint_bytes,
        "audit files if RAM is short": usage.spilled_bytes,
    }
    for name, size_bytes in daily.items():
        yield Figure(name, account.compute_daily_gb(size_bytes), "GB a day")
    pinned = usage.most_pinned_bytes
    yield Figure("most pinned by the organizer", pinned[0] / 1e9, "GB")
    volunteers = (size_bytes for machine, size_bytes in pinned.items() if machine > 0)
    yield Figure("most pinned by a volunteer", max(volunteers) / 1e9, "GB")


def _compare_usage(account: Account, planner: Planner, planned: RunConfig) -> Iterator[Figure]:
    """Yield the plan's daily bytes, which are without token files as the night's are.

    Absent machines slow a run down, and a few send more than many, which form shards. So its errors
    are those for the machines that were online at each time.
    """
    yield Figure("machines online", account.online_s / account.night_s)
    for_all = _estimate_daily_gb(planner, planned)
    # The fault bound counts absent machines too, and decides whether six or seven form shards.
    faulty = max_faulty(len(planner.choices.speeds))
    with (
        patch.object(capacity, "max_faulty", lambda _: faulty),
        patch.object(permission_usage, "max_faulty", lambda _: faulty),
    ):
        choices = (replace(planner.choices, speeds=fleet) for fleet in account.fleets_s)
        for_fleets = [_estimate_daily_gb(replace(planner, choices=c), planned) for c in choices]
    used = {"sent": account.usage.sent_bytes, "written": account.usage.written_bytes}
    for name, size_bytes in used.items():
        yield Figure(f"{name} by the plan for all", for_all[name], "GB a day")
        for_online = fmean([each[name] for each in for_fleets], list(account.fleets_s.values()))
        error = abs(for_online / account.compute_daily_gb(size_bytes) - 1)
        yield Figure(f"the plan's error in bytes {name}", 100 * error, "%")


def _estimate_daily_gb(planner: Planner, planned: RunConfig) -> dict[str, float]:
    usage = summarize(planned, planner).usage
    assert usage.days is not None, "a plan has a duration"
    return {
        "sent": usage.sent_bytes / 1e9 / usage.days,
        "written": usage.written_bytes / 1e9 / usage.days,
    }


def _play_all(trials: Sequence[Trial], jobs: int) -> Iterator[list[Figure]]:
    if min(jobs, len(trials)) == 1:
        yield from map(play, trials)
        return
    with ProcessPoolExecutor(jobs, multiprocessing.get_context("spawn")) as pool:
        yield from pool.map(play, trials)


def _list_all(trials: Sequence[Trial], jobs: int) -> Iterator[Figure]:
    """Yield each run's figures, and then the medians that have a bound."""
    by_name = defaultdict[tuple[str, str], list[Figure]](list)
    for trial, figures in zip(trials, _play_all(trials, jobs), strict=True):
        for figure in figures:
            by_name[trial.case, figure.name].append(figure)
            yield replace(figure, name=f"{trial}: {figure.name}", value=round(figure.value, 2))
    for (case, name), figures in by_name.items():
        value = round(median(figure.value for figure in figures), 2)
        middle = Figure(f"{case}, median: {name}", value, figures[0].unit)
        if name in _LEAST[case]:
            yield replace(middle, least=_LEAST[case][name])
        elif name in _MOST[case]:
            yield replace(middle, most=_MOST[case][name])


@click.command(help=__doc__, epilog="Example: tools/bench goodput --case 124M-8 --seed 0")
@click.option(
    "--case",
    "cases",
    type=click.Choice(tuple(CASES)),
    multiple=True,
    help="Simulate only this model and number of peers. Repeatable.",
)
@click.option(
    "--seed",
    "seeds",
    type=click.IntRange(0),
    multiple=True,
    default=(0,),
    show_default=True,
    help="The seed of the churn. Repeatable.",
)
@click.option(
    "--budget-share",
    type=click.FloatRange(0, 1, min_open=True),
    default=1.0,
    help="End the run after this fraction of its budget. Its rounds stay those of the whole.",
)
@click.option(
    "--audit-fraction",
    type=click.FloatRange(0, 1),
    help="Replace the preset's committee.audit_fraction.",
)
@click.option(
    "--cheater",
    "cheat",
    type=click.Choice(tuple(CHEATS)),
    help="Measure instead how a volunteer is caught who negates its updates, trains on other text, "
    "or negates those of the last two rounds. The run stops soon after an ejection.",
)
@click.option(
    "--cheat-from",
    type=click.IntRange(1),
    default=20,
    show_default=True,
    help="The round from which that volunteer cheats, unless it waits for the last two.",
)
@click.option(
    "--shipped-transfers",
    is_flag=True,
    help="Do not simplify transfers. This takes several times as long.",
)
@click.option(
    "--jobs", type=click.IntRange(1), help="The number of processes.  [default: one per core]"
)
@click.option("--logs", type=PATH, help="Save the peers' logs of each run in this directory.")
@click.option("--json", "as_json", is_flag=True, help="Print each figure as a line of JSON.")
@check_option
def bench(
    cases: tuple[str, ...],
    seeds: tuple[int, ...],
    shipped_transfers: bool,
    jobs: int | None,
    as_json: bool,
    check: bool,
    **options: Any,
) -> ExitCode:
    trials = [
        Trial(case, seed, is_simplified=not shipped_transfers, **options)
        for case in cases or CASES
        for seed in seeds
    ]
    return print_figures("goodput", _list_all(trials, jobs or os.cpu_count() or 1), as_json, check)
