"""Pre-train with psyche-p2p, torchft's Streaming DiLoCo and hivemind.Optimizer, on four real peers.

All train the same Llama of 262k parameters on the same samples, with the same Muon. Compute is
simulated: gradients are real, and a delay extends each sample to 0.15 s. In the case `base`, each
peer has 2 Mbit/s up and 10 down, and in `tight` a third of that. One peer gets SIGKILL halfway. Our
peers audit each other. A speedup is the time that a single machine needs for a run's final held-out
loss, divided by the run's time from its first round to the end of any last audits. The bounds are
on the training speedup, which leaves those audits out.

This needs root on Linux, and an idle machine. It installs torchft into its own directory. A run of
one system, case and seed takes about three minutes, and all take half an hour. --quick has one
seed, the first case and a quarter of the samples, which are too few for the bounds on speedups.
--json also prints each curve of loss against time.
"""

import math
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from itertools import pairwise, product
from pathlib import Path
from statistics import fmean

import click
import torch

from lab.bench.competitors.job import (
    BASE,
    HIVEMIND,
    MODEL,
    OURS,
    SAMPLES,
    SINGLE,
    TIGHT,
    TORCHFT,
    Job,
    Recipe,
)
from lab.bench.competitors.race import Outcome, recall_or_run
from lab.bench.figures import (
    Figure,
    RegressionBaseline,
    Result,
    print_figures,
    remember,
    shared_options,
)
from lab.bench.network import bench_folder
from lab.bench.plots import SEEDS, Line, Results, redraw
from lab.localnet.options import stop_on_signals
from lab.report import report
from lab.simulate_training import train_dense
from lab.text import tokenize_speeches
from psyche_p2p.common.errors import ExitCode, LocalError

SYSTEMS = (OURS, TORCHFT, HIVEMIND)
CASES = (BASE, TIGHT)
_SINGLE_RECIPE = Recipe(0.012, 4)
RECIPES = {
    (BASE, OURS): Recipe(0.013, 4, 8),
    (BASE, TORCHFT): Recipe(0.017, 4, 6, warmup=1 / 8, delay_steps=2),
    (BASE, HIVEMIND): Recipe(0.02, 4, 16),
    (TIGHT, OURS): Recipe(0.015, 4, 8),
    (TIGHT, TORCHFT): Recipe(0.017, 4, 12, warmup=1 / 8, delay_steps=5),
}
"""Each was the best of three tuning runs on seed 100 with version 0.7, or of five for torchft."""
_MIN_SPEEDUP = 2.05
_MAX_PAUSE_S = 4.0
"""The bounds on our peers in the first case."""
_MIN_SPEEDUP_RATIOS = {TORCHFT: RegressionBaseline(0.919).least, HIVEMIND: 1.0}
"""Our training speedup as a fraction of each competitor's."""
_PART = "competitors"
_BASELINE_LENGTHS = (3 / 8, 5 / 8, 1.0)
"""The single machine's runs, as fractions of the peers' samples. Each has a whole schedule."""
_MAX_OVERRUN_PERCENT = 3.0
"""With more, the machine was too busy for the times to be trusted."""


def find_length(losses: Mapping[float, float], loss: float) -> float:
    """Return the length at which a falling curve has this loss, linear in the length's logarithm.

    Beyond its ends the nearest segment is extended, which understates the length of a convex curve.
    """
    segments = list(pairwise(sorted(losses.items())))
    (short, high), (long, low) = next((s for s in segments if s[1][1] <= loss), segments[-1])
    return short * math.pow(long / short, (high - loss) / (high - low))


@dataclass(frozen=True, slots=True)
class Score:
    """A run, and the time that a single machine needs for its loss."""

    outcome: Outcome
    single_s: float


@dataclass(frozen=True, slots=True)
class Contest:
    """The runs of one seed, each of which is trained once and saved in `cache`."""

    cache: Path
    samples: int
    seed: int

    def train_single(self, length: float) -> Result:
        """Return a single machine's measured `loss`, and the `seconds` of its simulated compute."""
        job = Job(SINGLE, _SINGLE_RECIPE, self.seed, round(length * self.samples), self.cache)

        def train() -> Result:
            loss = job.setting.measure(train_dense(job.setting))[0]
            return {"loss": loss, "seconds": job.single_machine_s}

        return remember(self.cache, job.name, train)

    def measure_baseline(self) -> dict[float, float]:
        """Return the tuned single machine's final loss by the seconds of its run."""
        results = map(self.train_single, _BASELINE_LENGTHS)
        return {result["seconds"]: result["loss"] for result in results}

    def score(self, case: str, system: str) -> Score:
        job = Job(system, RECIPES[case, system], self.seed, self.samples, self.cache, case)
        outcome = recall_or_run(job)
        return Score(outcome, find_length(self.measure_baseline(), outcome.losses[-1]))


def describe(name: str, score: Score) -> Iterator[Figure]:
    """Yield the figures of one run."""
    outcome = score.outcome
    yield Figure(f"{name}.loss", outcome.losses[-1], "nats")
    yield Figure(f"{name}.time", outcome.total_s, "s")
    yield Figure(f"{name}.speedup", score.single_s / outcome.total_s)
    yield Figure(f"{name}.training_speedup", score.single_s / outcome.seconds[-1])
    yield Figure(f"{name}.utilization", 100 * outcome.utilization, "%")
    yield Figure(f"{name}.sent", outcome.sent_bytes / 1e6, "MB")
    yield Figure(f"{name}.pause", outcome.pause_s, "s")
    yield Figure(f"{name}.passed_audits", outcome.passed_audits)
    yield Figure(f"{name}.overrun", 100 * outcome.overrun, "%", most=_MAX_OVERRUN_PERCENT)


def _select(values: Mapping[str, float], case: str, system: str, figure: str) -> list[float]:
    """Return one figure's value for each seed."""
    return [
        value
        for name, value in values.items()
        if name.startswith(f"{case}.seed") and name.endswith(f".{system}.{figure}")
    ]


def compare(values: Mapping[str, float], case: str) -> Iterator[Figure]:
    """Yield a case's means over the seeds, and the bounds on our peers, given the runs' figures."""
    speedups = {}
    sent = {}
    for system in SYSTEMS:
        if found := _select(values, case, system, "training_speedup"):
            speedups[system] = fmean(found)
            sent[system] = fmean(_select(values, case, system, "sent"))
            least = _MIN_SPEEDUP if (case, system) == (BASE, OURS) else -math.inf
            yield Figure(f"{case}.{system}.training_speedup", speedups[system], least=least)
            yield Figure(
                f"{case}.{system}.speedup", fmean(_select(values, case, system, "speedup"))
            )
    if OURS not in speedups:
        return
    pause_s = max(_select(values, case, OURS, "pause"))
    yield Figure(f"{case}.pause", pause_s, "s", most=_MAX_PAUSE_S if case == BASE else math.inf)
    audits = min(_select(values, case, OURS, "passed_audits"))
    yield Figure(f"{case}.passed_audits", audits, least=1)
    for system, least in _MIN_SPEEDUP_RATIOS.items():
        if system in speedups:
            relative = speedups[OURS] / speedups[system]
            yield Figure(f"{case}.training_speedup_over_{system}", relative, least=least)
            yield Figure(f"{case}.bytes_over_{system}", sent[OURS] / sent[system], most=1.0)


def _measure(
    contests: Sequence[Contest], entries: Sequence[tuple[str, str]]
) -> tuple[list[Figure], list[Line]]:
    """Return the figures and the loss curves of each seed's runs of these cases and systems."""
    figures: list[Figure] = []
    curves = []
    for contest in contests:
        curves.append(_to_curve(f"seed{contest.seed}.{SINGLE}", contest.measure_baseline()))
        for case, system in entries:
            name = f"{case}.seed{contest.seed}.{system}"
            score = contest.score(case, system)
            figures += describe(name, score)
            curve = dict(zip(score.outcome.seconds, score.outcome.losses, strict=True))
            curves.append(_to_curve(name, curve, score.outcome.killed_s))
    return figures, curves


def _to_line(figure: Figure) -> Line:
    value = round(figure.value, 4)
    return {"figure": f"{_PART}.{figure.name}", "value": value, "unit": figure.unit}


def _to_curve(name: str, curve: Mapping[float, float], killed_s: float | None = None) -> Line:
    losses = list(curve.values())
    line = _to_line(Figure(f"{name}.curve", losses[-1], "nats"))
    return line | {"seconds": list(curve), "losses": losses, "killed_s": killed_s}


def _summarize(values: Mapping[str, float]) -> list[Figure]:
    return [figure for case in CASES for figure in compare(values, case)]


def save(results: Results, figures: Sequence[Figure], curves: Sequence[Line]) -> list[Figure]:
    """Replace these runs in the results, and return the summary of all runs that they now have."""
    if missed := [figure.name for figure in figures if not figure.is_met]:
        remedy = "run it on an idle machine, and without this run's files in --keep"
        raise LocalError(f"{missed[0]} shows that the machine was too busy", remedy)
    results.update([*map(_to_line, figures), *curves])
    values = {name.removeprefix(f"{_PART}."): results.get_value(name) for name in results.lines}
    summary = _summarize(values)
    results.update(map(_to_line, summary))
    return summary


def _compete(
    contests: Sequence[Contest], entries: Sequence[tuple[str, str]], flags: Mapping[str, bool]
) -> list[Figure]:
    figures, curves = _measure(contests, entries)
    if flags["as_json"]:
        for curve in curves:
            report(**curve)
    if flags["save"]:
        summary = save(Results(_PART), figures, curves)
        redraw()
    else:
        summary = _summarize({figure.name: figure.value for figure in figures})
    if flags["quick"]:  # only the bounds on traffic and pauses hold for so few samples
        summary = [replace(figure, least=-math.inf) for figure in summary]
    return figures + summary


@click.command(help=__doc__, epilog="Example: tools/bench competitors --keep results --check")
@click.option(
    "--seed",
    "seeds",
    multiple=True,
    type=click.IntRange(0),
    help="A random seed. Repeatable.  [default: 1 and 2]",
)
@click.option(
    "--system",
    "systems",
    multiple=True,
    type=click.Choice(SYSTEMS),
    default=SYSTEMS,
    help="A system to run. Repeatable.  [default: all]",
)
@click.option(
    "--case",
    "cases",
    multiple=True,
    type=click.Choice(CASES),
    help="A bandwidth; hivemind runs only with the first. Repeatable.  [default: both]",
)
@click.option(
    "--save",
    is_flag=True,
    help="Merge these runs into docs/results, summarize all that it has, and redraw the docs.",
)
@shared_options
def bench(
    seeds: Sequence[int],
    systems: Sequence[str],
    cases: Sequence[str],
    keep: Path | None,
    **flags: bool,
) -> ExitCode:
    is_quick = flags["quick"]
    if flags["save"] and (is_quick or not set(seeds) <= set(SEEDS)):
        raise click.UsageError("--save takes only full runs of seeds 1 and 2")
    cases = cases or ((BASE,) if is_quick else CASES)
    entries = [entry for entry in product(cases, systems) if entry in RECIPES]
    if not entries:
        raise click.UsageError(f"{HIVEMIND} runs only with --case {BASE}")
    stop_on_signals()
    torch.set_num_threads(1)
    samples = SAMPLES // 4 if is_quick else SAMPLES
    seeds = seeds or ((1,) if is_quick else SEEDS)
    with bench_folder(keep) as folder:
        cache = folder.absolute()
        tokenize_speeches(MODEL.vocab_size, cache)
        figures = _compete([Contest(cache, samples, seed) for seed in seeds], entries, flags)
        return print_figures(_PART, figures, flags["as_json"], flags["check"])
