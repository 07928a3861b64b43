"""The quality cost of `launch --local-sgd` in held-out loss, in one process and without a clock."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from statistics import fmean

import click
import numpy as np
import torch
from torch import Tensor

from lab.bench.figures import Figure, Result, print_figures, remember, shared_options
from lab.bench.launch import tasks
from lab.bench.launch.tasks import Task
from lab.bench.network import bench_folder
from psyche_p2p.common.errors import ExitCode
from psyche_p2p.launch.script.exchange.buckets import Layout
from psyche_p2p.launch.script.local_sgd.rule import (
    ROUND_BITS,
    SYNC_BITS,
    Weights,
    count_machines,
    scaled,
)

_MIN_KEPT = 0.93
_MIN_SPEEDUP = 1.5
_MOST_BOUNDED_SHARE = 4
"""Longer rounds have no bound: their quality cost is only published."""
_WARM_UP = 0.05


@dataclass(frozen=True, slots=True)
class _Recipe:
    make_task: Callable[[int], Task]
    steps: int = 128
    shares: tuple[int, ...] = (1, 4)
    """The steps of a machine in a round. The last leaves about the fewest rounds that a run has."""


_RECIPES = {
    "lora": _Recipe(tasks.lora),
    "full": _Recipe(tasks.full),
    "classifier": _Recipe(tasks.classifier),
    "contrastive": _Recipe(tasks.contrastive),
    "dpo": _Recipe(tasks.dpo),
    "medium": _Recipe(tasks.last_layer, 480, (16,)),
    "long": _Recipe(tasks.last_layer, 3840, (16, 128)),
}


class _Machine:
    """Weights and an AdamW with a linear schedule. All machines take turns in one model."""

    def __init__(self, task: Task, initial: dict[str, Tensor], steps: int, rate: float) -> None:
        self.weights = {name: weight.clone() for name, weight in initial.items()}
        self._task = task
        self._steps = steps
        self._rate = rate
        self._adamw = torch.optim.AdamW(_list_trained(task).values(), fused=True)

    def train(self, steps: range, machines: float) -> None:
        _mount(self._task, self.weights)
        for step in steps:
            progress = step / self._steps
            rate = self._rate * min(progress / _WARM_UP, (1 - progress) / (1 - _WARM_UP))
            self._task.backpropagate(step)
            settings = {"lr": rate, "betas": self._adamw.defaults["betas"]}
            with scaled(self._adamw, [settings], machines):
                self._adamw.step()


def _list_trained(task: Task) -> dict[str, Tensor]:
    return {name: p for name, p in task.model.named_parameters() if p.requires_grad}


def _mount(task: Task, weights: dict[str, Tensor]) -> None:
    for name, parameter in _list_trained(task).items():
        parameter.data = weights[name]


def _train_alone(task: Task, initial: dict[str, Tensor], steps: int, rate: float) -> float:
    _Machine(task, initial, steps, rate).train(range(steps), machines=1)
    return task.evaluate()


def _train_pair(task: Task, initial: dict[str, Tensor], steps: int, share: int) -> float:
    machines = [_Machine(task, initial, steps, task.learning_rate) for _ in range(2)]
    layouts = [Layout(machine.weights) for machine in machines]
    worker, host = (Weights(each, [b.read_weights() for b in each.buckets]) for each in layouts)
    shares = (share, share)
    for first in range(0, steps, sum(shares)):
        for machine, start in zip(machines, (first, first + share), strict=True):
            machine.train(range(start, start + share), count_machines(shares))
        bits = SYNC_BITS if first + sum(shares) == steps else ROUND_BITS
        worker.end_round()
        host.end_round()
        updates = [worker.quantize(bits), host.quantize(bits)]
        worker.merge(updates, shares)
        host.merge(updates[::-1], shares)
    host.adopt()  # its weights are the mounted ones
    return task.evaluate()


def _measure(recipe: _Recipe, seed: int) -> Result:
    torch.manual_seed(seed)
    steps = recipe.steps
    task = recipe.make_task(steps)
    initial = {name: parameter.detach().clone() for name, parameter in _list_trained(task).items()}
    return {
        "before": task.evaluate(),
        "alone": _train_alone(task, initial, steps, task.learning_rate),
        "half": _train_alone(task, initial, steps // 2, task.learning_rate),
        "hasty": _train_alone(task, initial, steps // 2, 2 * task.learning_rate),
        **{f"k{share}": _train_pair(task, initial, steps, share) for share in recipe.shares},
    }


def _list_figures(name: str, seeds: tuple[int, ...], folder: Path) -> Iterator[Figure]:
    recipe = _RECIPES[name]
    results = [remember(folder, f"local-{name}-{n}", partial(_measure, recipe, n)) for n in seeds]
    losses = {key: fmean(result[key] for result in results) for key in results[0]}
    yield Figure(f"{name}.before", losses["before"], "nats")
    yield Figure(f"{name}.single", losses["alone"], "nats")
    bounded = {f"k{share}": share <= _MOST_BOUNDED_SHARE for share in recipe.shares}
    for rule, is_bounded in {"hasty": False, **bounded}.items():
        kept = (losses["before"] - losses[rule]) / (losses["before"] - losses["alone"])
        # Both take the time of `half`. The lone loss is taken to be linear in the log of its steps.
        speedup = 2 ** ((losses["half"] - losses[rule]) / (losses["half"] - losses["alone"]))
        yield Figure(f"{name}.{rule}.kept", kept, least=_MIN_KEPT if is_bounded else -np.inf)
        least = _MIN_SPEEDUP if is_bounded else -np.inf
        yield Figure(f"{name}.{rule}.speedup", speedup, least=least)


@click.command(epilog="Example: tools/bench launch quality --check")
@click.option(
    "--seed",
    "seeds",
    multiple=True,
    type=click.IntRange(0),
    default=(0, 1, 2),
    show_default=True,
    help="Figures are those of the mean losses over these seeds.",
)
@click.option(
    "--recipe",
    "names",
    multiple=True,
    type=click.Choice(list(_RECIPES)),
    help="Train only this task.",
)
@shared_options
def quality(
    seeds: tuple[int, ...],
    names: tuple[str, ...],
    quick: bool,
    keep: Path | None,
    as_json: bool,
    check: bool,
) -> ExitCode:
    """Measure how much of a fine-tuning's loss reduction two machines keep with Local SGD.

    In the output, `k4` means four local steps per machine and round. `hasty` is a single machine
    with half of the steps at twice the learning rate. Speedups are at equal held-out loss, without
    communication time. --quick trains only LoRA.
    """
    torch.set_num_threads(1)
    torch.set_flush_denormal(True)  # tiny gradients would slow a CPU down
    with bench_folder(keep) as folder:
        names = names or (("lora",) if quick else tuple(_RECIPES))
        figures = (figure for name in names for figure in _list_figures(name, seeds, folder))
        return print_figures("launch.quality", figures, as_json, check)
