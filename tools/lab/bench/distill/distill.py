"""Compare on-policy distillation on real peers with supervised fine-tuning (SFT) and with TRL.

A fine-tuned Pythia-70M teaches Pythia-14M to list five given months in any order. Both keep 5,120
tokens of their vocabulary. Every method takes the same number of steps with 16 prompts each, and is
tested with greedy decoding on 500 prompts whose sets of months it has never seen.

\b
  sft            LoRA on the answers, without an interruption
  continued-sft  a warm start with LoRA, and then all weights on the answers
  trl            the warm start, and then all weights with TRL's DistillationTrainer
  peers          the warm start, and then all weights on two real peers, with audits

Each method gets the best of three learning rates with scarce answers on --seed, by the sum of its
greedy and sampled accuracy. The methods are then compared on the next three seeds.

\b
  scarce  320 prompts with one answer each, 320 steps: the peers must end at least 6 points above
          the better SFT, and at most 4 below TRL
  fresh   new prompts and answers at each of 300 steps, for sft and the peers

The part `scaling` counts the rollouts of one and of seven students on virtual peers, with simulated
compute, in whole runs of 32 rounds. Seven that hold the teacher must finish 6 times those of one,
and with a shared server 2.3 times. At home, with audits and uplinks of 20 Mbit/s, they must keep
80% of their speed.

All parts together take about 45 CPU minutes.
"""

from collections.abc import Callable, Iterator
from dataclasses import dataclass
from functools import partial
from itertools import chain
from pathlib import Path
from statistics import fmean

import click

from lab.bench.distill.months import FRESH, SCARCE, Case
from lab.bench.figures import Figure, Result, print_figures, remember, result_options, seed_option
from lab.bench.network import bench_folder
from psyche_p2p.cli.options import PATH
from psyche_p2p.common.errors import ExitCode, LossDiverged

_LEAST_GAIN = 6.0
_MOST_GAP = 4.0
_SEEDS = 3
_FULL_RATES = (2.5e-5, 5e-5, 1e-4)
_RATES = {
    "sft": (1e-3, 2e-3, 4e-3),
    "continued-sft": _FULL_RATES,
    "trl": _FULL_RATES,
    "peers": _FULL_RATES,
}
_CASES = {case.name: case for case in (SCARCE, FRESH)}
_SCALING = "scaling"
_LEAST_SPEEDUPS = {"own-teachers": 6.0, "one-server": 2.3}
_LEAST_HOME_SHARE = 0.8


@dataclass(frozen=True, slots=True)
class Comparison:
    """The choice of the trainings, and the figures that follow from their results."""

    train: Callable[[Case, str, float, int], Result]
    """Trains with a method, a learning rate and a seed."""
    tuning_seed: int

    def measure(self, case: Case) -> Iterator[Figure]:
        scores = {}
        seeds = range(self.tuning_seed + 1, self.tuning_seed + 1 + _SEEDS)
        for method in _RATES if case == SCARCE else ("sft", "peers"):
            rate = self._tune(method)
            results = [self.train(case, method, rate, seed) for seed in seeds]
            scores[method] = fmean(result["score"] for result in results)
            name = f"{case.name}.{method}"
            yield Figure(name, scores[method], "%")
            yield Figure(f"{name}.sampled", fmean(result["sampled"] for result in results), "%")
            yield Figure(f"{name}.learning-rate", rate)
        if case == SCARCE:
            gain = scores["peers"] - max(scores["sft"], scores["continued-sft"])
            yield Figure("scarce.gain-over-sft", gain, "points", least=_LEAST_GAIN)
            gap = scores["trl"] - scores["peers"]
            yield Figure("scarce.gap-to-trl", gap, "points", most=_MOST_GAP)

    def _tune(self, method: str) -> float:
        def score(rate: float) -> float:
            result = self.train(SCARCE, method, rate, self.tuning_seed)
            # Near 100%, the greedy accuracy alone cannot tell the rates apart.
            return result["score"] + result["sampled"]

        return max(_RATES[method], key=score)


def train_once(folder: Path, case: Case, method: str, rate: float, seed: int) -> Result:
    """Return the test result of one training, which `folder` may have already."""
    name = f"{case.name}.{method}.rate{rate:g}.seed{seed}"
    return remember(folder, name, partial(_train, folder / name, case, method, rate, seed))


def _train(work: Path, case: Case, method: str, rate: float, seed: int) -> Result:
    # These imports take seconds, which neither --help nor saved results need.
    from lab.bench.distill.models import load_model, open_models
    from lab.bench.distill.peers import distill_on_peers

    models = open_models(work.parent)
    match method:
        case "sft":
            model = models.train_sft(case, rate, seed)
        case "continued-sft":
            model = models.continue_sft(case, rate, seed)
        case "trl":
            model = models.distill_with_trl(case, rate, seed)
        case _:
            start = models.find_warm_start(case, seed)
            try:
                result = distill_on_peers(work, start, models.find_teacher(), case, rate, seed)
            except LossDiverged as error:  # the peers stop a run whose rate is too high
                click.echo(str(error), err=True)
                return {"score": 0.0, "sampled": 0.0}
            model = load_model(result)
    return models.test(model)


def _write_models(folder: Path, seed: int) -> None:
    from lab.bench.distill.models import open_models

    models = open_models(folder)
    models.find_teacher()
    if not (folder / "student").exists():
        models.find_warm_start(SCARCE, seed).rename(folder / "student")


def measure_scaling(folder: Path) -> Iterator[Figure]:
    """Yield the rollouts per second of one student, and the speedups of seven."""

    def count(name: str, students: int, **options: bool) -> float:
        def play() -> Result:
            from lab.bench.distill import scaling  # imports torch

            return scaling.play(students, **options)

        return remember(folder, f"{_SCALING}.{name}", play)["rollouts_per_s"]

    alone = count("one-student", 1, has_server=False, is_at_home=False)
    yield Figure(f"{_SCALING}.one-student", alone, "rollouts/s")
    for name, least in _LEAST_SPEEDUPS.items():
        has_server = name == "one-server"
        ideal = count(name, 7, has_server=has_server, is_at_home=False)
        yield Figure(f"{_SCALING}.{name}", ideal / alone, "x", least=least)
        at_home = count(f"{name}.at-home", 7, has_server=has_server, is_at_home=True)
        yield Figure(
            f"{_SCALING}.{name}.at-home",
            at_home / alone,
            "x",
            least=_LEAST_HOME_SHARE * ideal / alone,
        )


@click.command(help=__doc__, epilog="Example: tools/bench distill --keep results --check")
@click.option(
    "--only",
    type=click.Choice([*_CASES, _SCALING]),
    multiple=True,
    help="Run this part. Repeatable.",
)
@click.option(
    "--models",
    "models_folder",
    type=PATH,
    help="Only train the tutorial's two models, as teacher/ and student/ in this directory.",
)
@seed_option
@result_options
def bench(
    only: tuple[str, ...],
    models_folder: Path | None,
    seed: int,
    keep: Path | None,
    as_json: bool,
    check: bool,
) -> ExitCode:
    if models_folder is not None:
        _write_models(models_folder, seed)
        return ExitCode.OK
    with bench_folder(keep) as folder:
        comparison = Comparison(partial(train_once, folder.absolute()), seed)
        parts = (
            measure_scaling(folder) if part == _SCALING else comparison.measure(_CASES[part])
            for part in only or (*_CASES, _SCALING)
        )
        figures = chain.from_iterable(parts)
        return print_figures("distill", figures, as_json, check)
