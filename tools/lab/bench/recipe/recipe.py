"""Compare the quality of the default fine-tuning with TRL's SFTTrainer and DPOTrainer.

Both sides train a reduced Pythia-14M for two epochs, and are scored on the same 1,000 unseen rows.
psyche-p2p gets the plan that `run create` makes for a GPU, and trains it in this process, as one
machine and as two. TRL gets the best of three learning rates on --seed. The sides are then compared
on the next three seeds. To save time, both keep only the corpus's 1,024 commonest tokens, and adapt
only the last two of six layers. The model `smollm2` is not reduced.

\b
  json-5000    name a definition's subject as JSON    at most 5 points behind TRL
  sorted-2000  the same, with the rows sorted         at most 5 points
  dpo-2000     prefer the right subject               at most 5 points
  chats-2000   short chats                            at most 0.05 nats
  json-500     a small dataset                        at most 5 points
  mixed-500    short and long chats                   at most 0.05 nats
  full-1000    full fine-tuning, on one seed          no worse than the previous plan
  text-2000    plain text, on one seed                no worse than the previous plan
  smollm2      local steps on SmolLM2-135M            at most 2 points and 0.02 nats behind AdamW
  machines     local steps on up to four machines     the same, on sorted-2000
  dpo-greedy   greedy replies after SFT and DPO       no worse than at half the learning rate

All parts together take about 100 CPU minutes, of which smollm2 takes 40. The definitions come from
Debian's package dict-gcide.
--quick takes 100 rows, one learning rate and one seed, and has no bounds.
"""

from collections.abc import Callable, Iterator
from dataclasses import dataclass, replace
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
from lab.bench.report import report
from psyche_p2p.common.errors import ExitCode
from psyche_p2p.runs.creation.request import BATCH_KEY, LENGTH_KEY, RATE_KEY

_MAX_GAP_PERCENT = 5.0
_MAX_NATS = 0.05
_MAX_LOCAL_GAP_PERCENT = 2.0
_MAX_LOCAL_NATS = 0.02
"""How far local steps may be behind AdamW."""
_SFT_RATES = (1e-3, 5e-4, 2e-3)
"""The default learning rate of psyche-p2p, half of it, and twice as much."""
_DPO_RATES = (2e-4, 1e-4, 5e-5)
_SEEDS = 3
_QUICK_ROWS = 100
_QUICK_TOKENS = 1024

_ONE_AND_TWO = (Ours(), Ours("two-machines", speeds=(1, 1)))
_SORTED = Task("sorted-2000", Data.SORTED_JSON, 2000)
_AGAINST_TRL = {
    Task("json-5000", Data.JSON, 5000): _MAX_GAP_PERCENT,
    _SORTED: _MAX_GAP_PERCENT,
    Task("dpo-2000", Data.PAIRS, 2000): _MAX_GAP_PERCENT,
    Task("chats-2000", Data.CHATS, 2000): _MAX_NATS,
    Task("json-500", Data.JSON, 500): _MAX_GAP_PERCENT,
    Task("mixed-500", Data.MIXED_CHATS, 500): _MAX_NATS,
}
"""For each task, how far psyche-p2p may be behind."""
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
_AGAINST_ADAMW = {
    # 256 steps of four samples with two rows each: the shortest run that gets local steps.
    "smollm2": (
        Task("smollm2", Data.WORDS, 1100, tokens=256 * 4 * 16),
        (Ours(settings={LENGTH_KEY: 16}),),
    ),
    "machines": (
        _SORTED,
        (
            *_ONE_AND_TWO,
            Ours("four-machines", speeds=(1, 1, 1, 1)),
            # The slowest machine has fewer samples than the round has local steps.
            Ours("unequal-machines", speeds=(6, 3, 1)),
        ),
    ),
}
"""For each part, a task and the sides that take local steps. The first is a single machine."""
_GREEDY = Task("dpo-greedy", Data.PAIRS, 2000, sft_rows=500)
_HALF_DPO_RATE = Ours("rate-0.0001", {RATE_KEY: 1e-4})
_TASKS = {task.name: task for task in (*_AGAINST_TRL, *_AGAINST_PREVIOUS)}
PARTS = (*_TASKS, *_AGAINST_ADAMW, _GREEDY.name)


@dataclass(frozen=True, slots=True)
class Comparison:
    """The choice of the trainings, and the figures that follow from their results."""

    train: Callable[[Task, Side, int], Result]
    """Trains with a seed. The result's `score` is an accuracy in percent, or else a loss."""
    tuning_seed: int
    seeds: int = _SEEDS
    is_quick: bool = False

    def measure(self, part: str) -> Iterator[Figure]:
        for figure in self._compare(part):
            name = f"{part}.{figure.name}"
            if self.is_quick:
                yield Figure(name, figure.value, figure.unit)
            else:
                yield replace(figure, name=name)

    def _compare(self, part: str) -> Iterator[Figure]:
        if part == _GREEDY.name:
            return self._compare_greedy_replies()
        if part in _AGAINST_ADAMW:
            return self._compare_with_adamw(*_AGAINST_ADAMW[part])
        task = _TASKS[part]
        if task in _AGAINST_TRL:
            return self._compare_with_trl(task)
        return self._compare_with_previous(task)

    def _average(self, task: Task, side: Side) -> Result:
        """Return the mean result of the seeds that were not used for tuning."""
        first = self.tuning_seed + 1
        seeds = range(first, first + (1 if self.is_quick else self.seeds))
        results = [self.train(task, side, seed) for seed in seeds]
        return {key: fmean(result[key] for result in results) for key in results[0]}

    def _compare_with_trl(self, task: Task) -> Iterator[Figure]:
        tuned = self._tune(task)
        theirs = self._average(task, tuned)["score"]
        yield Figure(tuned.name, theirs, task.data.unit)
        for side in _ONE_AND_TWO:
            ours = self._average(task, side)["score"]
            yield from _judge(task, side, ours, theirs, _AGAINST_TRL[task])

    def _tune(self, task: Task) -> TRL:
        rates = _DPO_RATES if task.data is Data.PAIRS else _SFT_RATES
        if self.is_quick:
            return TRL(rates[0])
        scores = {
            side: self.train(task, side, self.tuning_seed)["score"] for side in map(TRL, rates)
        }
        ascending = sorted(scores, key=scores.__getitem__)
        return ascending[-1] if task.data.has_classes else ascending[0]

    def _compare_with_previous(self, task: Task) -> Iterator[Figure]:
        seed = self.tuning_seed + 1
        present, previous = _AGAINST_PREVIOUS[task]
        ours = self.train(task, present, seed)["score"]
        theirs = self.train(task, previous, seed)["score"]
        yield Figure(previous.name, theirs, task.data.unit)
        yield from _judge(task, present, ours, theirs, max_gap=0.0)

    def _compare_with_adamw(self, task: Task, sides: tuple[Ours, ...]) -> Iterator[Figure]:
        adamw = Ours("adamw", {**sides[0].settings, "optimizer.name": "adamw"})
        theirs = self._average(task, adamw)
        yield Figure(adamw.name, theirs["score"], task.data.unit)
        for side in sides:
            ours = self._average(task, side)
            # A plan without local steps would compare AdamW with itself.
            yield Figure(f"{side.name}.local-steps", ours["local_steps"], least=2)
            yield from _judge(task, side, ours["score"], theirs["score"], _MAX_LOCAL_GAP_PERCENT)
            loss_gap = ours["loss"] - theirs["loss"]
            yield Figure(f"{side.name}.loss-gap", loss_gap, "nats", most=_MAX_LOCAL_NATS)

    def _compare_greedy_replies(self) -> Iterator[Figure]:
        """Check DPO's learning rate by the replies, which can get worse as the ranking improves."""
        ours = self._average(_GREEDY, Ours())["greedy"]
        theirs = self._average(_GREEDY, _HALF_DPO_RATE)["greedy"]
        yield Figure(_HALF_DPO_RATE.name, theirs, "%")
        yield from _judge(_GREEDY, Ours(), ours, theirs, max_gap=0.0)


def _judge(task: Task, side: Ours, ours: float, theirs: float, max_gap: float) -> Iterator[Figure]:
    """Yield a side's score, and its gap, which is positive if the baseline is better."""
    yield Figure(side.name, ours, task.data.unit)
    if task.data.has_classes:
        yield Figure(f"{side.name}.gap", theirs - ours, "points", most=max_gap)
    else:
        yield Figure(f"{side.name}.gap", ours - theirs, "nats", most=max_gap)


def name_training(task: Task, side: Side, seed: int) -> str:
    return f"{task.name}.{side.name}.seed{seed}"


def _train(task: Task, side: Side, seed: int, folder: Path) -> Result:
    # Importing TRL takes seconds, which neither --help nor saved results need.
    from lab.bench.recipe.trainings import train_and_evaluate

    return train_and_evaluate(task, side, seed, folder)


@click.command(help=__doc__, epilog="Example: tools/bench recipe --keep results --check")
@click.option("--only", type=click.Choice(PARTS), multiple=True, help="Run this part. Repeatable.")
@seed_option
@click.option(
    "--seeds",
    type=click.IntRange(1),
    default=_SEEDS,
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
                task = replace(
                    task,
                    name=f"quick-{task.name}",
                    rows=_QUICK_ROWS,
                    unseen_rows=_QUICK_ROWS,
                    tokens=_QUICK_TOKENS if task.tokens else None,
                )
            name = name_training(task, side, seed)
            result = remember(folder, name, partial(_train, task, side, seed, folder.absolute()))
            if flags["as_json"]:
                details = {key: value for key, value in result.items() if key != "score"}
                report(f"recipe.{name}", result["score"], task.data.unit, **details)
            return result

        comparison = Comparison(train, seed, seeds, is_quick=flags["quick"])
        figures = (figure for part in only or PARTS for figure in comparison.measure(part))
        return print_figures("recipe", figures, flags["as_json"], flags["check"])
