"""Compare the quality of the default fine-tuning with TRL's SFTTrainer and DPOTrainer.

Both sides train a reduced Pythia-14M for two epochs, and are scored on the same 1,000 unseen rows.
psyche-p2p gets the plan that `run create` makes for a GPU, and trains it in this process, as two
machines. TRL gets the best of three learning rates on --seed. The sides are then compared on the
following --seeds. To save time, both keep only the corpus's 1,024 commonest tokens, and adapt only
the last two of six layers.

\b
  json-500     name a definition's subject as JSON    at most 5 points behind TRL
  sorted-2000  the same, with more rows, sorted       at most 5 points
  dpo-2000     prefer the right subject               at most 5 points
  chats-2000   short chats                            at most 0.05 nats
  mixed-500    short and long chats                   at most 0.05 nats

With the default of one seed, this takes about 15 CPU minutes. The definitions come from Debian's
package dict-gcide. --quick takes 100 rows and one learning rate, and has no bounds.
"""

import math
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from statistics import fmean

import click

from lab.bench.figures import (
    Figure,
    Result,
    print_figures,
    remember,
    seed_option,
    shared_options,
)
from lab.bench.network import bench_folder
from lab.bench.recipe.tasks import TRL, Data, Ours, Side, Task
from lab.report import report
from psyche_p2p.common.errors import ExitCode

_MAX_GAP_PERCENT = 5.0
_MAX_NATS = 0.05
_SFT_RATES = (1e-3, 5e-4, 2e-3)
"""The default learning rate of psyche-p2p, half of it, and twice as much."""
_DPO_RATES = (2e-4, 1e-4, 5e-5)
_QUICK_ROWS = 100
_MAX_GAPS = {
    Task("json-500", Data.JSON, 500): _MAX_GAP_PERCENT,
    Task("sorted-2000", Data.SORTED_JSON, 2000): _MAX_GAP_PERCENT,
    Task("dpo-2000", Data.PAIRS, 2000): _MAX_GAP_PERCENT,
    Task("chats-2000", Data.CHATS, 2000): _MAX_NATS,
    Task("mixed-500", Data.MIXED_CHATS, 500): _MAX_NATS,
}
"""For each task, how far psyche-p2p may be behind."""
_TASKS = {task.name: task for task in _MAX_GAPS}


@dataclass(frozen=True, slots=True)
class Comparison:
    """The choice of the trainings, and the figures that follow from their results."""

    train: Callable[[Task, Side, int], Result]
    """Trains with a seed. The result's `score` is an accuracy in percent, or else a loss."""
    tuning_seed: int
    seeds: int
    is_quick: bool = False

    def measure(self, name: str) -> Iterator[Figure]:
        """Yield both sides' scores on a task, and their gap, which is positive if TRL is better."""
        task = _TASKS[name]
        tuned = self._tune(task)
        theirs = self._average(task, tuned)
        yield Figure(f"{name}.{tuned.name}", theirs, task.data.unit)
        ours = self._average(task, Ours())
        yield Figure(f"{name}.{Ours().name}", ours, task.data.unit)
        most = math.inf if self.is_quick else _MAX_GAPS[task]
        if task.data.has_classes:
            yield Figure(f"{name}.gap", theirs - ours, "points", most=most)
        else:
            yield Figure(f"{name}.gap", ours - theirs, "nats", most=most)

    def _average(self, task: Task, side: Side) -> float:
        """Return the mean score of the seeds that were not used for tuning."""
        first = self.tuning_seed + 1
        seeds = range(first, first + self.seeds)
        return fmean(self.train(task, side, seed)["score"] for seed in seeds)

    def _tune(self, task: Task) -> TRL:
        rates = _DPO_RATES if task.data is Data.PAIRS else _SFT_RATES
        if self.is_quick:
            return TRL(rates[0])
        scores = {
            side: self.train(task, side, self.tuning_seed)["score"] for side in map(TRL, rates)
        }
        ascending = sorted(scores, key=scores.__getitem__)
        return ascending[-1] if task.data.has_classes else ascending[0]


def _train(task: Task, side: Side, seed: int, folder: Path) -> Result:
    # Importing TRL takes seconds, which neither --help nor saved results need.
    from lab.bench.recipe.trainings import train_and_evaluate

    return train_and_evaluate(task, side, seed, folder)


@click.command(help=__doc__, epilog="Example: tools/bench recipe --keep results --check")
@click.option("--only", type=click.Choice(_TASKS), multiple=True, help="Run this task. Repeatable.")
@seed_option
@click.option(
    "--seeds",
    type=click.IntRange(1),
    default=1,
    show_default=True,
    help="The number of seeds on which the sides are compared.",
)
@shared_options
def bench(
    only: tuple[str, ...], seed: int, seeds: int, keep: Path | None, **flags: bool
) -> ExitCode:
    with bench_folder(keep) as folder:

        def train(task: Task, side: Side, seed: int) -> Result:
            if flags["quick"]:
                task = Task(f"quick-{task.name}", task.data, _QUICK_ROWS, unseen_rows=_QUICK_ROWS)
            name = f"{task.name}.{side.name}.seed{seed}"
            result = remember(folder, name, partial(_train, task, side, seed, folder.absolute()))
            if flags["as_json"]:
                details = {key: value for key, value in result.items() if key != "score"}
                report(f"recipe.{name}", result["score"], task.data.unit, **details)
            return result

        comparison = Comparison(train, seed, seeds, is_quick=flags["quick"])
        figures = (figure for part in only or _TASKS for figure in comparison.measure(part))
        return print_figures("recipe", figures, flags["as_json"], flags["check"])
