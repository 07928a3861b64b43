"""Compare the quality of the default fine-tuning with TRL's SFTTrainer and DPOTrainer.

Both sides train a reduced Pythia-14M for two epochs, and are scored on the same 1,000 unseen rows.
psyche-p2p plans and packs as `run create` does, and trains in this process. TRL gets the best of
three learning rates on --seed. The sides are then compared on the next three seeds.

\b
  json-5000    name a definition's subject as JSON    at most 5 points behind TRL
  sorted-2000  the same, with the rows sorted         at most 5 points
  dpo-2000     prefer the right subject               at most 5 points
  chats-2000   short chats                            at most 0.05 nats
  json-500     a small dataset                        no bound
  mixed-500    short and long chats                   no bound
  full-1000    full fine-tuning, on one seed          no worse than the previous plan
  text-2000    plain text, on one seed                no worse than the previous plan
  muloco       sorted-2000 with muloco, on one seed   no bound

All parts together take about 40 CPU minutes. The definitions come from Debian's package dict-gcide.
--quick takes 100 rows, one learning rate and one seed, and has no bounds.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from statistics import fmean

import click

from lab.bench.figures import (
    Figure,
    Result,
    Shortfall,
    print_figures,
    remember,
    seed_option,
    shared_options,
)
from lab.bench.network import bench_folder
from lab.bench.recipe.tasks import TRL, Data, Ours, Side, Task
from lab.bench.report import report
from psyche_p2p.common.errors import ExitCode
from psyche_p2p.runs.creation.request import BATCH_KEY, LENGTH_KEY, RATE_KEY

_MAX_POINTS = 5.0
_MAX_NATS = 0.05
_SFT_RATES = (1e-3, 5e-4, 2e-3)
"""The default learning rate of psyche-p2p, half of it, and twice as much."""
_DPO_RATES = (1e-4, 5e-5, 2e-4)
_SEEDS = 3
_QUICK_ROWS = 100

_SORTED = Task("sorted-2000", Data.SORTED_JSON, 2000)
_AGAINST_TRL = {
    Task("json-5000", Data.JSON, 5000): _MAX_POINTS,
    _SORTED: _MAX_POINTS,
    Task("dpo-2000", Data.PAIRS, 2000): _MAX_POINTS,
    Task("chats-2000", Data.CHATS, 2000): _MAX_NATS,
    Task("json-500", Data.JSON, 500): math.inf,
    Task("mixed-500", Data.MIXED_CHATS, 500): math.inf,
}
"""For each task, how far psyche-p2p may be behind."""
_SHORTFALLS = {"dpo-2000": Shortfall(5.17)}
"""`DPOTrainer` is best at twice our learning rate (docs/benchmarks/recipe.md)."""
_AGAINST_PREVIOUS = {
    Task("full-1000", Data.CHATS, 1000, is_full=True): (
        Ours(),
        Ours(
            "previous",
            {LENGTH_KEY: 192, BATCH_KEY: 4, RATE_KEY: 1e-4, "schedule.kind": "warmup_stable_decay"},
        ),
    ),
    # The plans differ only for a text of many samples. Short samples make such a text cheap.
    Task("text-2000", Data.TEXT, 2000): (
        Ours(settings={LENGTH_KEY: 32}),
        Ours("previous", {LENGTH_KEY: 32, BATCH_KEY: 16, "schedule.kind": "cosine"}),
    ),
}
"""For each task, the present plan, and a baseline with larger steps."""
_TASKS = {task.name: task for task in (*_AGAINST_TRL, *_AGAINST_PREVIOUS)}
PARTS = (*_TASKS, "muloco")


@dataclass(frozen=True, slots=True)
class Comparison:
    """The choice of the trainings, and the figures that follow from their scores."""

    score: Callable[[Task, Side, int], float]
    """Trains with a seed, and returns an accuracy in percent, or else a loss."""
    tuning_seed: int
    is_quick: bool = False

    def measure(self, part: str) -> Iterator[Figure]:
        if part == "muloco":
            return self._compare_muloco()
        task = _TASKS[part]
        if task in _AGAINST_TRL:
            return self._compare_with_trl(task)
        return self._compare_with_previous(task)

    def _compare_with_trl(self, task: Task) -> Iterator[Figure]:
        tuned = self._tune(task)
        first = self.tuning_seed + 1
        seeds = range(first, first + (1 if self.is_quick else _SEEDS))
        ours = fmean(self.score(task, Ours(), seed) for seed in seeds)
        theirs = fmean(self.score(task, tuned, seed) for seed in seeds)
        yield from self._judge(task, ours, theirs, tuned.name, _AGAINST_TRL[task])

    def _tune(self, task: Task) -> TRL:
        rates = _DPO_RATES if task.data is Data.PAIRS else _SFT_RATES
        if self.is_quick:
            return TRL(rates[0])
        scores = {TRL(rate): self.score(task, TRL(rate), self.tuning_seed) for rate in rates}
        ascending = sorted(scores, key=scores.__getitem__)
        return ascending[-1] if task.data.has_classes else ascending[0]

    def _compare_with_previous(self, task: Task) -> Iterator[Figure]:
        seed = self.tuning_seed + 1
        present, previous = (self.score(task, side, seed) for side in _AGAINST_PREVIOUS[task])
        yield from self._judge(task, present, previous, "previous", max_gap=0.0)

    def _compare_muloco(self) -> Iterator[Figure]:
        settings = {"optimizer.name": "muloco"}
        sides = (
            Ours(),
            Ours("muloco", settings),
            Ours("muloco-two-machines", settings, machines=2),
        )
        for side in sides:
            yield Figure(f"optimizer.{side.name}", self.score(_SORTED, side, self.tuning_seed), "%")

    def _judge(
        self, task: Task, ours: float, theirs: float, baseline: str, max_gap: float
    ) -> Iterator[Figure]:
        """Yield both scores, and the gap, which is positive if the default plan is worse."""
        yield Figure(f"{task.name}.default", ours, task.data.unit)
        yield Figure(f"{task.name}.{baseline}", theirs, task.data.unit)
        most = math.inf if self.is_quick else max_gap
        known = None if self.is_quick else _SHORTFALLS.get(task.name)
        if task.data.has_classes:
            yield Figure(f"{task.name}.gap", theirs - ours, "points", most=most, known=known)
        else:
            yield Figure(f"{task.name}.gap", ours - theirs, "nats", most=most, known=known)


def name_training(task: Task, side: Side, seed: int) -> str:
    return f"{task.name}.{side.name}.seed{seed}"


def _train(task: Task, side: Side, seed: int, folder: Path) -> Result:
    # Importing TRL takes seconds, which neither --help nor saved results need.
    from lab.bench.recipe.trainings import train_and_evaluate

    return train_and_evaluate(task, side, seed, folder)


@click.command(help=__doc__, epilog="Example: tools/bench recipe --keep results --check")
@click.option("--only", type=click.Choice(PARTS), multiple=True, help="Run this part. Repeatable.")
@seed_option
@shared_options
def bench(only: tuple[str, ...], seed: int, keep: Path | None, **flags: bool) -> ExitCode:
    with bench_folder(keep) as folder:

        def score(task: Task, side: Side, seed: int) -> float:
            if flags["quick"]:
                task = replace(
                    task, name=f"quick-{task.name}", rows=_QUICK_ROWS, unseen_rows=_QUICK_ROWS
                )
            name = name_training(task, side, seed)
            result = remember(folder, name, partial(_train, task, side, seed, folder.absolute()))
            value = result.pop("score")
            if flags["as_json"]:
                report(f"recipe.{name}", value, task.data.unit, **result)
            return value

        comparison = Comparison(score, seed, is_quick=flags["quick"])
        figures = (figure for part in only or PARTS for figure in comparison.measure(part))
        return print_figures("recipe", figures, flags["as_json"], flags["check"])
