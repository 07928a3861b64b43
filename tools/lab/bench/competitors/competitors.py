"""Pre-train with psyche-p2p, torchft's Streaming DiLoCo and hivemind.Optimizer, on four real peers.

All train the same Llama of 262k parameters on the same samples, with the same Muon. Compute is
simulated: gradients are real, and a delay extends each sample to 0.15 s. Each peer has 2 Mbit/s up
and 10 down, and one gets SIGKILL halfway. Our peers audit each other. A speedup is the time that a
single machine needs for a run's final held-out loss, divided by the run's time.

This needs root on Linux, and an idle machine. It installs torchft into its own directory. A seed
takes about ten minutes, and --tune thirty. --quick has one seed and a quarter of the samples, which
are too few for the bounds on speedups. --json also prints each curve of loss against time.
"""

from __future__ import annotations

import math
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from statistics import fmean

import click
import torch

from lab.bench.competitors.job import HIVEMIND, OURS, SINGLE, TORCHFT, Job, Recipe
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
from lab.bench.report import report
from lab.bench.speedup.contest import MODEL, SAMPLES, find_length
from lab.localnet.options import stop_on_signals
from lab.simulate_training import train_dense
from lab.text import tokenize_speeches
from psyche_p2p.common.errors import ExitCode

SYSTEMS = (OURS, TORCHFT, HIVEMIND)
TUNING_SEED = 100
RECIPES = {
    SINGLE: (Recipe(0.012, 4), Recipe(0.008, 4), Recipe(0.014, 8)),
    OURS: (Recipe(0.013, 4, 8), Recipe(0.013, 4, 12), Recipe(0.015, 4, 6)),
    TORCHFT: (Recipe(0.017, 4, 8), Recipe(0.012, 4, 8), Recipe(0.012, 4, 16)),
    HIVEMIND: (Recipe(0.02, 4, 16), Recipe(0.02, 4, 8), Recipe(0.028, 4, 16)),
}
"""The tuning runs. The first had the highest speedup, and is the one that other seeds use."""
MIN_SPEEDUP_RATIOS = {TORCHFT: RegressionBaseline(0.903).least, HIVEMIND: 1.0}
"""Our speedup as a fraction of each competitor's."""
_BASELINE_LENGTHS = (3 / 8, 5 / 8, 1.0)
"""The single machine's runs, as fractions of the peers' samples. Each has a whole schedule."""
_MAX_OVERRUN_PERCENT = 3.0
"""With more, the machine was too busy for the times to be trusted."""


@dataclass(frozen=True, slots=True)
class Score:
    """A run, and its speedup at equal loss."""

    outcome: Outcome
    speedup: float


@dataclass(frozen=True, slots=True)
class Contest:
    """The runs of one seed, each of which is trained once and saved in `cache`."""

    cache: Path
    samples: int
    seed: int

    def train_single(self, recipe: Recipe, length: float) -> Result:
        """Return a single machine's measured `loss`, and the `seconds` of its simulated compute."""
        job = Job(SINGLE, recipe, self.seed, round(length * self.samples), self.cache)

        def train() -> Result:
            loss = job.setting.measure(train_dense(job.setting))[0]
            return {"loss": loss, "seconds": job.single_machine_s}

        return remember(self.cache, job.name, train)

    def measure_baseline(self) -> dict[float, float]:
        """Return the tuned single machine's final loss by the seconds of its run."""
        results = (self.train_single(RECIPES[SINGLE][0], length) for length in _BASELINE_LENGTHS)
        return {result["seconds"]: result["loss"] for result in results}

    def compute_speedup(self, loss: float, seconds: float) -> float:
        return find_length(self.measure_baseline(), loss) / seconds

    def score(self, system: str, recipe: Recipe) -> Score:
        outcome = recall_or_run(Job(system, recipe, self.seed, self.samples, self.cache))
        return Score(outcome, self.compute_speedup(outcome.losses[-1], outcome.seconds[-1]))


def describe(name: str, score: Score) -> Iterator[Figure]:
    """Yield the figures of one run."""
    outcome = score.outcome
    yield Figure(f"{name}.loss", outcome.losses[-1], "nats")
    yield Figure(f"{name}.time", outcome.seconds[-1], "s")
    yield Figure(f"{name}.speedup", score.speedup)
    yield Figure(f"{name}.utilization", 100 * outcome.utilization, "%")
    yield Figure(f"{name}.sent", outcome.sent_bytes / 1e6, "MB")
    yield Figure(f"{name}.pause", outcome.pause_s, "s")
    yield Figure(f"{name}.overrun", 100 * outcome.overrun, "%", most=_MAX_OVERRUN_PERCENT)


def compare(scores: Mapping[str, Sequence[Score]], *, is_quick: bool) -> Iterator[Figure]:
    """Yield each system's mean speedup over the seeds, and the bounds on ours."""
    speedups = {name: fmean(run.speedup for run in runs) for name, runs in scores.items()}
    sent = {name: fmean(run.outcome.sent_bytes for run in runs) for name, runs in scores.items()}
    for system, speedup in speedups.items():
        yield Figure(f"{system}.speedup", speedup)
    if OURS not in scores:
        return
    audits = min(run.outcome.passed_audits for run in scores[OURS])
    yield Figure("passed_audits", audits, least=-math.inf if is_quick else 1)
    for system, ratio in MIN_SPEEDUP_RATIOS.items():
        if system in scores:
            least = -math.inf if is_quick else ratio
            relative = speedups[OURS] / speedups[system]
            yield Figure(f"speedup_over_{system}", relative, least=least)
            yield Figure(f"bytes_over_{system}", sent[OURS] / sent[system], most=1.0)


def _tune(contest: Contest, systems: Sequence[str]) -> Iterator[Figure]:
    for recipe in RECIPES[SINGLE]:
        result = contest.train_single(recipe, _BASELINE_LENGTHS[1])
        yield Figure(f"{SINGLE}.{recipe}.loss", result["loss"], "nats")
        yield Figure(f"{SINGLE}.{recipe}.speedup", contest.compute_speedup(**result))
    for system in systems:
        for recipe in RECIPES[system]:
            yield from describe(f"{system}.{recipe}", contest.score(system, recipe))


def _measure(
    contests: Sequence[Contest], systems: Sequence[str], *, is_quick: bool, has_curves: bool
) -> Iterator[Figure]:
    scores: dict[str, list[Score]] = {system: [] for system in systems}
    for contest in contests:
        if has_curves:
            _print_curve(f"seed{contest.seed}.{SINGLE}", contest.measure_baseline())
        for system in scores:
            name = f"seed{contest.seed}.{system}"
            score = contest.score(system, RECIPES[system][0])
            scores[system].append(score)
            yield from describe(name, score)
            if has_curves:
                curve = dict(zip(score.outcome.seconds, score.outcome.losses, strict=True))
                _print_curve(name, curve, killed_s=score.outcome.killed_s)
    yield from compare(scores, is_quick=is_quick)


def _print_curve(name: str, curve: Mapping[float, float], killed_s: float | None = None) -> None:
    losses = list(curve.values())
    figure = f"competitors.{name}.curve"
    report(figure, losses[-1], "nats", seconds=list(curve), losses=losses, killed_s=killed_s)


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
@click.option("--tune", is_flag=True, help=f"Repeat the tuning runs, on seed {TUNING_SEED}.")
@shared_options
def bench(
    seeds: Sequence[int], systems: Sequence[str], quick: bool, keep: Path | None, **flags: bool
) -> ExitCode:
    if flags["tune"] and seeds:
        raise click.UsageError("--tune has its own seed; leave out --seed")
    stop_on_signals()
    torch.set_num_threads(1)
    samples = SAMPLES // 4 if quick else SAMPLES
    seeds = seeds or ((1,) if quick else (1, 2))
    with bench_folder(keep) as folder:
        cache = folder.absolute()
        tokenize_speeches(MODEL.vocab_size, cache)
        if flags["tune"]:
            figures = _tune(Contest(cache, samples, TUNING_SEED), systems)
        else:
            contests = [Contest(cache, samples, seed) for seed in seeds]
            figures = _measure(contests, systems, is_quick=quick, has_curves=flags["as_json"])
        return print_figures("competitors", figures, flags["as_json"], flags["check"])
