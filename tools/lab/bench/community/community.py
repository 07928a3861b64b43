"""Pre-train with sixteen unequal peers on home connections, and compare with fewer machines.

Five full peers and eleven helpers train a Llama of 98k parameters on 21 tokens of English per
parameter, with sharded aggregation, audits and churn. They are virtual peers, and time is
simulated: compute and transfers take as long as for 10M parameters on consumer GPUs with uplinks of
8 to 40 Mbit/s. The protocol has the settings of `llama-100m`.

The baselines are the five full peers, which train for about as long, and the fastest machine with
dense Muon. Every run completes its own learning rate schedule. A speedup is the time that the
fastest machine needs for a run's final loss, divided by the run's time.

Speedups are the mean of two seeds, which take about a CPU hour. Learning rates and batch sizes
were chosen on seed 0, and --tune compares them with the neighbouring ones. --quick only checks the
safety of a short run. --keep also keeps the peers' logs.
"""

import math
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from statistics import fmean

import click
import torch

from lab.bench.community import runs, scene
from lab.bench.figures import Figure, Result, print_figures, remember, shared_options
from lab.bench.network import bench_folder
from lab.bench.speedup.contest import Recipe, find_length
from lab.localnet.options import stop_on_signals
from psyche_p2p.common.errors import ExitCode

_QUICK_TOKENS = 1 << 16
_TUNING_SEED = 0
_TUNING_FACTOR = 1.5


@dataclass(frozen=True, slots=True)
class Fleet:
    """Some of the volunteers, with their token budget and their tuned learning rate."""

    name: str
    volunteers: tuple[scene.Volunteer, ...]
    tokens: int
    learning_rate: float


ALL = Fleet("all", scene.COMMUNITY, 1 << 21, 0.018)
FULL = Fleet("full", scene.FULL_PEERS, 1_245_184, 0.018)
"""Its budget takes about as long as that of `ALL`, which --check verifies."""
SINGLE_RECIPES = {1 << 19: Recipe(0.018, 16), 1 << 20: Recipe(0.018, 16)}
"""The fastest machine's tuned recipes, by the tokens of its run."""

_SAFE = {"other_roots": (0, 0), "audits_failed": (0, 0), "ejected": (0, 0)}
_BOUNDS: dict[str, Mapping[str, tuple[float, float]]] = {
    "all": {
        **_SAFE,
        "trainers": (len(scene.COMMUNITY), math.inf),
        "sharded_rounds": (1, math.inf),
        "audits_passed": (1, math.inf),
    },
    "full": {**_SAFE, "relative_time": (0.95, 1.05)},
}


@dataclass(frozen=True, slots=True)
class Experiment:
    """The runs of one seed, each of which is trained once and saved in `folder`."""

    folder: Path
    seed: int

    def train_peers(self, fleet: Fleet, *, in_one_process: bool = False) -> Result:
        config = scene.make_config(fleet.tokens, fleet.learning_rate, self.seed, self.folder)
        train = runs.train_in_one_process if in_one_process else runs.train_peers
        name = f"{train.__name__}-{fleet.name}-{fleet.tokens}-{fleet.learning_rate:.3g}-{self.seed}"
        return remember(self.folder, name, partial(train, config, fleet.volunteers, self.folder))

    def train_single(self, tokens: int, recipe: Recipe) -> Result:
        config = scene.make_config(tokens, recipe.learning_rate, self.seed, self.folder)
        train = partial(runs.train_single, config, recipe.batch, self.folder)
        name = f"single-{tokens}-{recipe.batch}-{recipe.learning_rate:.3g}-{self.seed}"
        return remember(self.folder, name, train)

    def compute_speedup(self, fleet: Fleet) -> float:
        """Return a fleet's speedup at equal loss over its fastest machine."""
        singles = [self.train_single(tokens, recipe) for tokens, recipe in SINGLE_RECIPES.items()]
        curve = {single["seconds"]: single["loss"] for single in singles}
        result = self.train_peers(fleet)
        return find_length(curve, result["loss"]) / result["seconds"]


def list_figures(part: str, result: Result) -> Iterator[Figure]:
    for name, value in result.items():
        least, most = _BOUNDS.get(part, {}).get(name, (-math.inf, math.inf))
        yield Figure(f"{part}.{name}", value, least=least, most=most)


def _measure_seed(experiment: Experiment) -> Iterator[Figure]:
    community = experiment.train_peers(ALL)
    yield from list_figures(ALL.name, community)
    full = experiment.train_peers(FULL)
    relative_time = full["seconds"] / community["seconds"]
    yield from list_figures(FULL.name, full | {"relative_time": relative_time})
    for tokens, recipe in SINGLE_RECIPES.items():
        yield from list_figures(f"single.{tokens}", experiment.train_single(tokens, recipe))
    for fleet in (ALL, FULL):
        yield Figure(f"{fleet.name}.speedup", experiment.compute_speedup(fleet))


def measure(folder: Path, seed: int) -> Iterator[Figure]:
    """Yield the figures of this seed and the next, and then the mean speedups."""
    experiments = [Experiment(folder, seed), Experiment(folder, seed + 1)]
    for experiment in experiments:
        for figure in _measure_seed(experiment):
            yield replace(figure, name=f"seed_{experiment.seed}.{figure.name}")
    speedup = fmean(each.compute_speedup(ALL) for each in experiments)
    full_speedup = fmean(each.compute_speedup(FULL) for each in experiments)
    yield Figure("speedup_over_fastest", speedup, least=1.9)
    yield Figure("speedup_over_full_peers", speedup / full_speedup, least=1.0)


def list_neighbours(experiment: Experiment) -> Iterator[Figure]:
    """Yield the loss that each neighbour of a tuned setting adds."""
    for fleet in (ALL, FULL):
        tuned = experiment.train_peers(fleet, in_one_process=True)["loss"]
        for rate in _list_near_rates(fleet.learning_rate):
            result = experiment.train_peers(replace(fleet, learning_rate=rate), in_one_process=True)
            yield Figure(f"{fleet.name}.{rate:.3g}", result["loss"] - tuned, "nats", least=0)
    for tokens, recipe in SINGLE_RECIPES.items():
        tuned = experiment.train_single(tokens, recipe)["loss"]
        others = [Recipe(rate, recipe.batch) for rate in _list_near_rates(recipe.learning_rate)]
        others += [replace(recipe, batch=batch) for batch in (recipe.batch // 2, recipe.batch * 2)]
        for other in others:
            excess = experiment.train_single(tokens, other)["loss"] - tuned
            name = f"single.{tokens}.{other.batch}.{other.learning_rate:.3g}"
            yield Figure(name, excess, "nats", least=0)


def _list_near_rates(rate: float) -> tuple[float, float]:
    return rate / _TUNING_FACTOR, rate * _TUNING_FACTOR


@click.command(help=__doc__, epilog="Example: tools/bench community --check --keep community/")
@click.option("--tune", is_flag=True, help="Try other learning rates and batch sizes instead.")
@click.option(
    "--seed", type=click.IntRange(0), default=1, show_default=True, help="The first of two seeds."
)
@shared_options
def bench(
    seed: int, tune: bool, quick: bool, keep: Path | None, as_json: bool, check: bool
) -> ExitCode:
    stop_on_signals()
    torch.set_num_threads(1)
    with bench_folder(keep and keep.absolute()) as folder:
        if tune:
            figures = list_neighbours(Experiment(folder, _TUNING_SEED))
        elif quick:
            short = replace(ALL, tokens=_QUICK_TOKENS)
            figures = list_figures(ALL.name, Experiment(folder, seed).train_peers(short))
        else:
            figures = measure(folder, seed)
        return print_figures("community", figures, as_json, check)
