"""The default recipe for supervised fine-tuning and DPO: batch size, batch growth and schedule.

An optimizer step has about eight rows, as with transformers' Trainer. It has fewer if the run would
take under 40 steps, and more as long as 1,000 steps remain. `sample_length.py` makes the packed
samples short enough for such steps. `tools/bench recipe` compares the result with TRL's trainers.
"""

from bisect import bisect_left
from collections.abc import Callable
from functools import partial

from psyche_p2p.config import RunConfig
from psyche_p2p.coordinator.state.rules import MAX_AUDITED_STEPS
from psyche_p2p.runs.creation.local_steps import plan_local_steps
from psyche_p2p.runs.creation.plan import (
    ENOUGH_STEPS,
    MAX_BATCH,
    MAX_GROWTH,
    MIN_BATCH,
    Planner,
    count_machines,
    count_steps,
)
from psyche_p2p.runs.creation.request import BATCH_KEY, GROWTH_KEY, RATE_KEY, Choices

STEP_ROWS = 8
"""The rows of an optimizer step to aim for: the default batch size of transformers' Trainer."""
AMPLE_STEPS = 1000
"""Neither the plan nor batch growth enlarges steps beyond `STEP_ROWS` unless so many remain."""
_MAX_FULL_RATE = 5e-5
"""The default learning rate of transformers' Trainer. With twice this rate, full fine-tuning of
Pythia-14M ended at a higher loss in small steps than in large ones.
"""
_DECAY_SHARE = 0.2
"""The last part of a run, over which the learning rate decays."""


def uses_recipe(config: RunConfig) -> bool:
    """Return whether the recipe applies to a run on a dataset: not to GRPO or distillation."""
    return not config.objective.traits.has_rollouts and not config.distillation.enabled


def plan_recipe(planner: Planner, sample_rows: float) -> RunConfig:
    """Plan supervised fine-tuning or DPO.

    Args:
        sample_rows: The mean number of rows in a packed sample. A sample of plain text is one row.

    Raises:
        ConfigError: The budget is too small for one step.
    """
    choices = planner.choices
    is_given = choices.is_given(BATCH_KEY)
    if is_given:
        config = planner.plan_with_batch(planner.config.rounds.global_batch_size)
    else:
        count_rounds = partial(planner.count_budget_rounds, is_tuned=True)
        batch = choose_batch(planner.config, choices, sample_rows, count_rounds)
        config = planner.plan_with_batch(batch)
    spare = 1 if is_given else count_steps(config) // AMPLE_STEPS
    config = choices.fill(config, {GROWTH_KEY: choose_max_growth(config, spare)})
    config = choices.fill(config, {RATE_KEY: limit_rate(config, config.schedule.learning_rate)})
    return with_final_decay(plan_local_steps(planner, config), choices)


def limit_rate(config: RunConfig, rate: float) -> float:
    """Lower a default learning rate to suit small steps. Only narrow models have a higher one."""
    if config.model.lora.rank or not uses_recipe(config):
        return rate
    return min(rate, _MAX_FULL_RATE)


def choose_max_growth(config: RunConfig, step_growth: int) -> int:
    """Choose `rounds.max_batch_growth` so that a step's batch grows at most `step_growth` times."""
    growth = max(1, min(MAX_GROWTH, step_growth))
    if config.optimizer.traits.has_local_steps:
        # A round first grows by taking more local steps, which leaves their batch as it is.
        growth *= max(1, MAX_AUDITED_STEPS // config.optimizer.local_steps)
    return growth


def with_final_decay(config: RunConfig, choices: Choices) -> RunConfig:
    """Set the warmup-stable-decay schedule, unless the creator has chosen a schedule.

    A cosine spends its last third below a third of the peak. A row comes up only two or three times
    in a fine-tuning, so whether it is learned would depend on its place in the order.
    """
    if choices.is_given("schedule.kind"):
        return config
    tokens = config.run.total_tokens
    after_warmup = max(0, tokens - config.schedule.warmup_tokens)
    decay_tokens = min(round(_DECAY_SHARE * tokens), after_warmup)
    planned = {"schedule.kind": "warmup_stable_decay", "schedule.decay_tokens": decay_tokens}
    return choices.fill(config, planned)


def choose_batch(
    config: RunConfig, choices: Choices, sample_rows: float, count_rounds: Callable[[int], int]
) -> int:
    """Choose the samples of a round. With local steps, the rule applies to each of them.

    Args:
        count_rounds: Returns the rounds that the budget has at a batch size.
    """
    local_steps = config.optimizer.steps_per_round
    sizes = _list_step_sizes(config, choices)

    def find_largest(min_rounds: float) -> int:
        """Return the largest step size that leaves so many rounds, or else the smallest size."""

        def is_too_large(size: int) -> bool:
            return count_rounds(size * local_steps) < min_rounds

        first_too_large = bisect_left(sizes, x=True, key=is_too_large)
        return sizes[max(0, first_too_large - 1)]

    size = min(sizes, key=lambda size: abs(size * sample_rows - STEP_ROWS))
    size = max(size, find_largest(AMPLE_STEPS / local_steps))
    size = min(size, find_largest(ENOUGH_STEPS))
    return size * local_steps


def _list_step_sizes(config: RunConfig, choices: Choices) -> list[int]:
    """List the numbers of samples that a step may have, in ascending order."""
    # A step divides evenly among the expected machines, or between a lone one and its first friend.
    machines = max(2, count_machines(config, choices))
    largest = max(MAX_BATCH, machines)
    even = range(machines, largest + 1, machines)
    # Many machines must not force large steps: some of them are rather left without a sample.
    smaller = range(MIN_BATCH, machines, 2)
    # Two samples would leave nothing for a third machine.
    return [size for size in (*smaller, *even) if size > 2]
