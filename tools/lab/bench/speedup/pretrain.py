"""Pre-train a Llama of 262k parameters on English, and compare the time to equal held-out loss.

A speedup is the time that the fastest single machine needs for a run's final loss, divided by the
run's time. That machine uses dense Muon with tuned hyperparameters, and completes a learning rate
schedule for each run length.

Training is real and runs in one process, but times are estimated: first without communication, and
then for unequal machines with communication and our audits. The connections have 25 ms of latency,
and are as slow for this model as 20 Mbit/s is for one of 5.6M or 14M parameters. DDP and DiLoCo use
Muon and an fp16 ring all-reduce, and leave out slow machines where that helps.

A seed takes about ten minutes. --quick runs one seed, with only 2 peers, 4 peers and mixed tiers.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import astuple, dataclass, replace
from itertools import pairwise
from pathlib import Path
from statistics import fmean

import click
import torch

from lab.bench.figures import Figure, Result, print_figures, remember, shared_options
from lab.bench.network import bench_folder
from lab.bench.speedup.contest import SECONDS, Entry, Recipe
from lab.bench.speedup.methods import train_ddp, train_diloco, train_psyche
from lab.localnet.options import stop_on_signals
from psyche_p2p.common.errors import ExitCode

OURS = "psyche-p2p"
METHODS: dict[str, Callable[[Entry], Result]] = {
    OURS: train_psyche,
    "ddp": train_ddp,
    "diloco": train_diloco,
}
RIVALS = tuple(name for name in METHODS if name != OURS)
MIN_TIER_SHARE = 0.8

# Recipes were tuned coarsely, on seed 100. The lone machine had ten tries, and four equal peers
# four. At 4:4:4:1 DiLoCo had eleven, DDP four and psyche-p2p five. The rivals' recipes at 16:4:1
# were not searched.
ALONE = {1.0: Recipe(0.012, 4), 1.4: Recipe(0.012, 4), 2.5: Recipe(0.01, 8), 3.8: Recipe(0.01, 8)}
"""By the run's length, in `SECONDS`. The bounds are among these, so they need no interpolation."""
PEERS = {
    (1, 1): (Recipe(0.013, 4), 1.4),
    (1, 1, 1, 1): (Recipe(0.013, 4), 2.5),
    (1,) * 8: (Recipe(0.015, 8), 3.8),
    (4, 1, 1, 1, 1): (Recipe(0.013, 4), 1.3),
}
"""By speeds: the recipe, and the least speedup in tokens a peer."""
LINKS_MBIT = {(4, 4, 4, 1): 0.94, (16, 4, 1): 0.375}
"""A run can send 2,150 or 860 bits a parameter; eight GPUs at 20 Mbit/s have 810 for 135M."""
RECIPES = {
    (4, 4, 4, 1): {
        OURS: Recipe(0.012, 4, local_steps=16),
        "ddp": Recipe(0.02, 24, machines=2),
        "diloco": Recipe(0.012, 4, local_steps=48, outer_momentum=0.4),
    },
    (16, 4, 1): {
        OURS: Recipe(0.012, 4, local_steps=48),
        "ddp": Recipe(0.025, 64, machines=2),
        "diloco": Recipe(0.012, 4, local_steps=128, machines=2, outer_momentum=0.2),
    },
}


def find_length(losses: Mapping[float, float], loss: float) -> float:
    """Return the length at which a falling curve has this loss, linear in the length's logarithm.

    Beyond its ends the nearest segment is extended, which understates the length of a convex curve.
    """
    segments = list(pairwise(sorted(losses.items())))
    (short, high), (long, low) = next((s for s in segments if s[1][1] <= loss), segments[-1])
    return short * math.pow(long / short, (high - loss) / (high - low))


@dataclass(frozen=True, slots=True)
class Contest:
    """The runs of some seeds, each of which is trained once and saved in `folder`."""

    folder: Path
    seeds: Sequence[int]

    def train(self, method: str, entry: Entry) -> list[Result]:
        """Return a method's result for each seed."""
        parts = entry.speeds, entry.tiers, (entry.link_mbit, entry.seconds), astuple(entry.recipe)
        name = "-".join(",".join(f"{value:g}" for value in part) for part in parts)

        def run(seed: int) -> Result:
            seeded = replace(entry, seed=seed)
            return remember(self.folder, f"{method}-{name}-{seed}", lambda: METHODS[method](seeded))

        return [run(seed) for seed in self.seeds]

    def enter(self, recipe: Recipe, speeds: tuple[int, ...] = (1,)) -> Entry:
        return Entry(recipe, 0, self.folder, speeds)

    def train_alone(self, length: float) -> list[Result]:
        return self.train("ddp", replace(self.enter(ALONE[length]), seconds=length * SECONDS))

    def compute_speedup(self, results: Sequence[Result]) -> float:
        """Return the mean speedup of the seeds, each against the lone machine with that seed."""
        by_seed = zip(*map(self.train_alone, ALONE), strict=True)
        curves = [{run["seconds"]: run["loss"] for run in runs} for runs in by_seed]
        pairs = zip(curves, results, strict=True)
        return fmean(find_length(curve, run["loss"]) / run["seconds"] for curve, run in pairs)


def compare_tokens(contest: Contest, mixes: Sequence[tuple[int, ...]]) -> Iterator[Figure]:
    """Yield the speedups in tokens a peer, and the share of the gain that smaller tiers keep."""
    for length in ALONE:
        yield Figure(f"single.{length:g}.loss", _mean_loss(contest.train_alone(length)), "nats")
    for speeds in mixes:
        recipe, least = PEERS[speeds]
        results = contest.train(OURS, contest.enter(recipe, speeds))
        yield Figure(f"{_name(speeds)}.loss", _mean_loss(results), "nats")
        yield Figure(f"{_name(speeds)}.speedup", contest.compute_speedup(results), least=least)
    entry, alone = contest.enter(PEERS[1, 1, 1, 1][0], (1,) * 4), _mean_loss(contest.train_alone(1))
    full, mixed = (
        _mean_loss(contest.train(OURS, replace(entry, tiers=t))) for t in ((), (0, 1, 1, 1))
    )
    yield Figure("tiers.loss", mixed, "nats")
    yield Figure("tiers.share_of_gain", (alone - mixed) / (alone - full), least=MIN_TIER_SHARE)


def compare_times(contest: Contest, rivals: Sequence[str]) -> Iterator[Figure]:
    """Yield the speedups with link time: at 4:4:4:1, ours must reach 1 and every rival's."""
    for speeds, recipes in RECIPES.items():
        best = 1.0
        for method in (*rivals, OURS):
            entry = replace(contest.enter(recipes[method], speeds), link_mbit=LINKS_MBIT[speeds])
            results, name = contest.train(method, entry), f"{_name(speeds)}.{method}"
            speedup = contest.compute_speedup(results)
            yield Figure(f"{name}.loss", _mean_loss(results), "nats")
            # 16:4:1 is only reported: even with lossless averaging it would reach just 1.07.
            is_bounded = method == OURS and speeds == (4, 4, 4, 1)
            yield Figure(f"{name}.speedup", speedup, least=best if is_bounded else -math.inf)
            best = max(best, speedup)


def _mean_loss(results: Sequence[Result]) -> float:
    return fmean(result["loss"] for result in results)


def _name(speeds: Sequence[int]) -> str:
    return ":".join(map(str, speeds))


@click.command(help=__doc__, epilog="Example: tools/bench speedup pretrain --quick --check")
@click.option(
    "--seed",
    "seeds",
    multiple=True,
    type=click.IntRange(0),
    help="A random seed. Repeatable.  [default: 1 and 2]",
)
@click.option(
    "--rival",
    "rivals",
    multiple=True,
    type=click.Choice(RIVALS),
    default=RIVALS,
    help="A baseline to compare with. Repeatable.  [default: all]",
)
@shared_options
def pretrain(
    seeds: Sequence[int], rivals: Sequence[str], quick: bool, keep: Path | None, **flags: bool
) -> ExitCode:
    stop_on_signals()
    torch.set_num_threads(1)
    with bench_folder(keep) as folder:
        contest = Contest(folder.absolute(), seeds or ((1,) if quick else (1, 2)))

        def measure() -> Iterator[Figure]:
            yield from compare_tokens(contest, list(PEERS)[: 2 if quick else None])
            yield from () if quick else compare_times(contest, rivals)

        return print_figures("speedup.pretrain", measure(), flags["as_json"], flags["check"])
