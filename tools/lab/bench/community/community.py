"""Pre-train with sixteen unequal peers on home connections, and compare losses at equal time.

Virtual peers of three tiers train a Llama of 98k parameters on English text, with sharded
aggregation, audits and churn. Time is simulated: compute and transfers take as long as for 10M
parameters on consumer GPUs with uplinks of 8 to 40 Mbit/s. The protocol has the settings of
`llama-100m`.

The baselines are the five tier-0 peers, and the fastest machine with dense Muon. Each completes
its own learning rate schedule in the community's time. A speedup is the time that the fastest
machine needs for a run's final loss, divided by the run's time. A separate run has a cheater.

--check tests safety and the fairness of the comparison, but sets no bound on the loss. The
benchmark takes about 25 CPU minutes. --quick has too few rounds for meaningful losses. --keep also
keeps the peers' logs.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator, Mapping
from functools import partial
from pathlib import Path

import click
import torch

from lab.bench.community import runs, scene
from lab.bench.figures import Figure, Result, print_figures, remember, seed_option, shared_options
from lab.bench.network import bench_folder
from lab.bench.speedup.pretrain import find_length
from lab.localnet.options import stop_on_signals
from psyche_p2p.common.errors import ExitCode

TOKENS = 1 << 19
QUICK_TOKENS = 1 << 16
_CHEATING_ROUND = 4
_SINGLE_RECIPES = {1: (4, 0.012), 3: (8, 0.012)}
"""The single machine's batch size and learning rate, by its time in multiples of the run's.

They are the best of four and of two recipes, on seed 0.
"""
_SAFE = {"other_roots": (0, 0), "audits_failed": (0, 0), "ejected": (0, 0)}
_BOUNDS: dict[str, Mapping[str, tuple[float, float]]] = {
    "all": {
        **_SAFE,
        "trainers": (len(scene.COMMUNITY), math.inf),
        "sharded_rounds": (1, math.inf),
        "audits_passed": (1, math.inf),
    },
    "tier_0": {**_SAFE, "relative_time": (0.95, 1.05)},
    "cheater": {"ejected": (1, 1)},
}


def list_figures(part: str, result: Result) -> Iterator[Figure]:
    for name, value in result.items():
        least, most = _BOUNDS.get(part, {}).get(name, (-math.inf, math.inf))
        yield Figure(f"{part}.{name}", value, least=least, most=most)


def measure(tokens: int, seed: int, folder: Path) -> Iterator[Figure]:
    """Yield the figures of the community, its two baselines and the run with a cheater."""

    def recall(name: str, run: Callable[[int, Path], Result]) -> Result:
        return remember(folder, f"{name}-{tokens}-{seed}", partial(run, seed, folder))

    community = recall("all", partial(runs.train_community, tokens))
    yield from list_figures("all", community)
    seconds = community["seconds"]
    tier_0 = recall("tier-0", partial(runs.train_tier_0, community))
    yield from list_figures("tier_0", tier_0 | {"relative_time": tier_0["seconds"] / seconds})
    curve = {}
    for times, recipe in _SINGLE_RECIPES.items():
        single = recall(f"single-{times}", partial(runs.train_single, times * seconds, *recipe))
        curve[times * seconds] = single["loss"]
        yield from list_figures(f"single.{times}x_time", single)
    for part, result in (("all", community), ("tier_0", tier_0)):
        yield Figure(f"{part}.speedup", find_length(curve, result["loss"]) / result["seconds"])
    cheated = recall("cheater", partial(runs.play_cheater, tokens, _CHEATING_ROUND))
    yield from list_figures("cheater", cheated)


@click.command(help=__doc__, epilog="Example: tools/bench community --check --keep community/")
@seed_option
@shared_options
def bench(seed: int, quick: bool, keep: Path | None, as_json: bool, check: bool) -> ExitCode:
    stop_on_signals()
    torch.set_num_threads(1)
    with bench_folder(keep) as folder:
        figures = measure(QUICK_TOKENS if quick else TOKENS, seed, folder.absolute())
        return print_figures("community", figures, as_json, check)
