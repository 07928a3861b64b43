"""Measure what larger MuLoCo rounds cost in loss, and whether they still save time.

The plans are two for llama-100m on 2, 8 and 32 GPUs at 20 Mbit/s. In `batch`, the default, local
steps stop at 32 and their batch grows. In `steps`, the batch is fixed and local steps grow to 128.

A Llama of 262k parameters trains on 0.4M tokens in one process, with the package's optimizer, 2-bit
updates and sharded sums. Each plan is scaled down to half of its rounds and an eighth of its local
steps, with at least one sample of 32 tokens for each peer and step. This cannot find a real model's
critical batch size.

Losses are measured. `free_links` is the speedup at equal loss over a tuned single machine if
exchanges take no time, and `speedup` multiplies it by the plan's simulated GPU utilization.
A seed takes about half an hour. --quick trains only the default plan of eight peers.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import click
import torch

from lab.bench.figures import Figure, Result, print_figures, remember, shared_options
from lab.bench.network import bench_folder
from lab.bench.speedup.contest import MODEL, Recipe, make_config
from lab.bench.speedup.pretrain import find_length
from lab.dense import RIVAL_MUON
from lab.simulate_training import Setting, Simulation, train_dense
from lab.text import make_samples, tokenize_speeches
from psyche_p2p.common.errors import ExitCode

SAMPLES = 12_544
LEARNING_RATE = 0.012
"""A single machine's best learning rate for steps of 256 tokens."""
BASELINES = {
    SAMPLES // 8: Recipe(LEARNING_RATE, 8),
    SAMPLES // 4: Recipe(LEARNING_RATE, 8),
    SAMPLES // 2: Recipe(LEARNING_RATE, 8),
    SAMPLES: Recipe(0.01, 16),
}
"""A single machine's recipes by its samples. In tokens, they are those tuned for `pretrain`."""
_LENGTH = 32
_HELDOUT_SAMPLES = 1024
_GROUP_SIZE = 4
_ROUNDS_DIVISOR = 2
_STEPS_DIVISOR = 8


@dataclass(frozen=True, slots=True)
class Plan:
    """A way to train llama-100m, at its full size."""

    peers: int
    rounds: int
    local_steps: int
    utilization: float
    """The share of a GPU's time in forward and backward passes, as simulated at 20 Mbit/s."""

    def scale_down(self) -> tuple[int, int]:
        """Return a peer's samples and local steps in a round of the small model."""
        samples = round(SAMPLES * _ROUNDS_DIVISOR / self.rounds / self.peers)
        return samples, min(samples, self.local_steps // _STEPS_DIVISOR)


BATCH_PLANS = (Plan(2, 650, 32, 0.85), Plan(8, 98, 32, 0.80), Plan(32, 98, 32, 0.48))
STEPS_PLANS = (Plan(2, 1250, 40, 0.75), Plan(8, 391, 128, 0.50), Plan(32, 391, 128, 0.18))


@dataclass(frozen=True, slots=True)
class Experiment:
    """The runs of one seed, each of which is trained once and saved in `folder`."""

    folder: Path
    seed: int

    def train_peers(self, plan: Plan) -> Result:
        """Return a scaled-down plan's held-out `loss`, and the `samples` that each peer trained."""
        samples, steps = plan.scale_down()

        def train() -> Result:
            changes = {"optimizer.local_steps": steps, "schedule.learning_rate": LEARNING_RATE}
            setting = self._make_setting(SAMPLES, (samples,) * plan.peers, changes)
            loss = setting.measure(Simulation(setting).run(), _HELDOUT_SAMPLES)[0]
            return {"loss": loss, "samples": setting.rounds * samples}

        name = f"growth-{plan.peers}-{samples}-{steps}-{self.seed}"
        return remember(self.folder, name, train)

    def train_baseline(self, samples: int, recipe: Recipe) -> float:
        """Return a single machine's held-out loss after a full schedule of so many samples."""

        def train() -> Result:
            changes = {"schedule.learning_rate": recipe.learning_rate}
            setting = self._make_setting(samples, (recipe.batch,), changes)
            return {"loss": setting.measure(train_dense(setting, RIVAL_MUON), _HELDOUT_SAMPLES)[0]}

        name = f"baseline-{samples}-{recipe.batch}-{recipe.learning_rate:g}-{self.seed}"
        return remember(self.folder, name, train)["loss"]

    def compute_speedup(self, result: Result) -> float:
        """Return a run's speedup at equal loss over a single machine, on free links."""
        curve: dict[float, float] = {
            samples: self.train_baseline(samples, recipe) for samples, recipe in BASELINES.items()
        }
        return find_length(curve, result["loss"]) / result["samples"]

    def _make_setting(
        self, samples: int, batches: tuple[int, ...], changes: dict[str, Any]
    ) -> Setting:
        schedule = {"schedule.kind": "linear", "schedule.final_ratio": 0.0}
        in_whole_rounds = samples - samples % sum(batches)
        config = make_config(MODEL, _LENGTH, in_whole_rounds, self.seed, schedule | changes)
        text = make_samples(tokenize_speeches(MODEL.vocab_size, self.folder), config.data)
        groups = max(1, len(batches) // _GROUP_SIZE)
        return Setting(config, text, batches, groups=groups)


def describe_plan(experiment: Experiment, plan: Plan, kind: str) -> Iterator[Figure]:
    """Yield a plan's loss and speedups."""
    name = f"{plan.peers}.{kind}"
    result = experiment.train_peers(plan)
    on_free_links = experiment.compute_speedup(result)
    yield Figure(f"{name}.loss", result["loss"], "nats")
    yield Figure(f"{name}.free_links", on_free_links)
    yield Figure(f"{name}.speedup", on_free_links * plan.utilization)


def compare_plans(experiment: Experiment) -> Iterator[Figure]:
    """Yield the figures of all plans. The default must be the faster one at equal loss."""

    def compute_speedup(plan: Plan) -> float:
        return experiment.compute_speedup(experiment.train_peers(plan)) * plan.utilization

    for batch, steps in zip(BATCH_PLANS, STEPS_PLANS, strict=True):
        yield from describe_plan(experiment, batch, "batch")
        yield from describe_plan(experiment, steps, "steps")
        ratio = compute_speedup(batch) / compute_speedup(steps)
        yield Figure(f"{batch.peers}.batch_over_steps", ratio, least=1)


def _list_figures(experiment: Experiment, *, quick: bool) -> Iterator[Figure]:
    _, eight_peers, _ = BATCH_PLANS
    if quick:
        yield from describe_plan(experiment, eight_peers, "batch")
    else:
        yield from compare_plans(experiment)


@click.command(help=__doc__, epilog="Example: tools/bench speedup growth --quick --check")
@click.option(
    "--seed", type=click.IntRange(0), default=1, show_default=True, help="The random seed."
)
@shared_options
def growth(seed: int, quick: bool, keep: Path | None, as_json: bool, check: bool) -> ExitCode:
    torch.set_num_threads(1)
    with bench_folder(keep) as folder:
        figures = _list_figures(Experiment(folder, seed), quick=quick)
        return print_figures("speedup.growth", figures, as_json, check)
