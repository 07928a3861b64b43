"""The lines of a plan that say how a run scales: its rounds, its useful peers and its bandwidth."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace

from psyche_p2p.common.text import show_count, show_duration
from psyche_p2p.config import RunConfig
from psyche_p2p.coordinator import rules_of
from psyche_p2p.coordinator.planner import find_max_growth
from psyche_p2p.runs.creation.plan import Planner
from psyche_p2p.runs.creation.speedup import Prediction

HELPFUL = 1.15
"""The smallest speedup that counts as a gain. Less is within the error of the prediction."""
_LEAST_GROUP_GAIN = 1.05
"""The gain in utilization from which groups of two are worth mentioning, despite their risk."""
_MACHINE_COUNTS = (2, 3, 4, 6, 8, 12, 16, 24, 32)
"""The sample efficiency of more machines has not been measured."""
_BANDWIDTHS_MBIT = (1, 2, 5, 10, 20, 50, 100, 200, 500, 1000, 2500, 10_000)

Lines = Iterator[tuple[str, str]]


def describe_scaling(config: RunConfig, planner: Planner, predicted: Prediction) -> Lines:
    """Describe the rounds of a run with local steps, and what their size may cost."""
    rules = rules_of(config)
    if not rules.has_local_steps:
        return
    yield from _describe_useful_machines(config, planner, predicted)
    yield "", "speedups are at equal loss, with a sample efficiency extrapolated from small models"
    steps = rules.count_local_steps(rules.batch_size * predicted.growth)
    size = f"{show_duration(predicted.round_s)} and {steps} local step{'' if steps == 1 else 's'}"
    utilization = (
        f"{len(predicted.speeds)} machines compute {predicted.utilization:.0%} of the time"
    )
    yield "rounds", f"about {predicted.rounds:,}, each of {size}; {utilization}"
    yield from _offer_smaller_groups(config, planner, predicted)
    yield from _describe_batch_growth(config, predicted)


def _describe_useful_machines(config: RunConfig, planner: Planner, predicted: Prediction) -> Lines:
    speedups = {}
    for count in _MACHINE_COUNTS:
        choices = replace(planner.choices, speeds=(1.0,) * count)
        speedups[count] = replace(planner, choices=choices).predict(config).speedup
    best = max(speedups.values())
    enough = min(count for count, speedup in speedups.items() if HELPFUL * speedup >= best)
    if best >= HELPFUL and enough < _MACHINE_COUNTS[-1]:
        limit = f"more than about {enough} machines like this add little"
        reached = f"{enough} reach a speedup of {speedups[enough]:.1f}"
        yield "", f"{limit} at {predicted.link_mbit:g} Mbit/s; {reached}"


def _offer_smaller_groups(config: RunConfig, planner: Planner, predicted: Prediction) -> Lines:
    """Say what groups of two reducers would gain, unless strangers may join or the size is set."""
    if config.members.open or config.committee.group_size:
        return
    committee = config.committee.model_copy(update={"group_size": 2})
    paired = planner.predict(config.model_copy(update={"committee": committee}))
    if paired.utilization < _LEAST_GROUP_GAIN * predicted.utilization:
        return
    gain = f"--set committee.group_size=2 raises that to {paired.utilization:.0%}"
    yield "", f"if all members trust each other, {gain},"
    yield "", "but two of them could then forge a part of each round's update"


def _describe_batch_growth(config: RunConfig, predicted: Prediction) -> Lines:
    """Say how large a step may get. Other machines than the predicted ones may join."""
    rules = rules_of(config)
    max_growth = find_max_growth(rules)
    max_steps = rules.count_local_steps(rules.batch_size * max_growth)
    same_batch_growth = max_steps // rules.local_steps
    if max_growth <= same_batch_growth:
        return
    is_expected = predicted.growth > same_batch_growth
    growth = predicted.growth if is_expected else max_growth
    configured = show_count(config.round_tokens / rules.local_steps)
    grown = show_count(config.round_tokens * growth / max_steps)
    change = (
        "a step's batch grows" if is_expected else "with less bandwidth a step's batch may grow"
    )
    remedy = f"--set rounds.max_batch_growth={same_batch_growth} prevents it"
    yield "", f"{change} from {configured} to {grown} tokens,"
    yield "", f"which may exceed the critical batch size ({remedy})"


def warn_of_slow_link(config: RunConfig, planner: Planner, predicted: Prediction) -> Lines:
    """Warn if updates miss the round timeout, or if only the bandwidth makes the run a loss."""
    is_late = not _is_in_time(config, predicted)
    if not is_late and predicted.speedup >= 1:
        return
    faster = (
        replace(planner, choices=replace(planner.choices, link_mbit=link_mbit)).predict(config)
        for link_mbit in _BANDWIDTHS_MBIT
        if link_mbit > predicted.link_mbit
    )
    in_time = [each for each in faster if _is_in_time(config, each)]
    enough = [each for each in in_time if each.speedup >= HELPFUL]
    if is_late and not enough:
        enough = in_time
    if not enough:  # the run is slow for another reason
        return
    link_mbit = enough[0].link_mbit
    exchange = f"exchanging updates takes {show_duration(predicted.transfer_s)}"
    effect = "a single machine would be faster"
    if is_late:
        effect = f"rounds time out after {show_duration(config.rounds.max_round_train_s)}"
    yield "warning", f"{predicted.link_mbit:g} Mbit/s is too slow for this model: {exchange},"
    yield "", f"and {effect}; each machine needs an uplink of about {link_mbit:g} Mbit/s"


def _is_in_time(config: RunConfig, predicted: Prediction) -> bool:
    return 1000 * predicted.transfer_s <= rules_of(config).max_planned_ms
