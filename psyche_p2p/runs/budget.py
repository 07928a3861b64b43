"""What a token budget means for a run's data and schedules. Imports no torch."""

import math

from psyche_p2p.common.errors import ConfigError
from psyche_p2p.common.text import show_count
from psyche_p2p.config import RunConfig
from psyche_p2p.coordinator.state.schedule import compute_distillation_beta, compute_gate_openness


def count_earlier_tokens(config: RunConfig) -> int:
    """Return the tokens of a successor's budget that earlier runs have spent on other data."""
    return max(0, config.resume.tokens - config.resume.sample * config.data.sequence_length)


def describe_repeats(config: RunConfig, total_tokens: int) -> str | None:
    """Return a warning if a budget exceeds data of which a run takes only what it first needed."""
    data = config.data
    if not data.epoch_tokens or not (data.truncated or data.hub.files):
        return None
    epochs = (total_tokens - count_earlier_tokens(config)) / data.epoch_tokens
    if epochs <= 1:
        return None
    return (
        f"the budget is {epochs:,.2f} times the {show_count(data.epoch_tokens)} tokens that the "
        f"run has pinned, so samples are used up to {math.ceil(epochs):,} times; any rest of the "
        "dataset stays unused"
    )


def describe_unfinished_schedule(config: RunConfig, rounds: int) -> str | None:
    """Return a warning if the suffix gate or distillation still ramps up after so many rounds."""
    distillation = config.distillation
    last_round = config.resume.round + rounds - 1
    lacking = []
    if (openness := compute_gate_openness(distillation, last_round)) < 1:
        lacking.append(f"the suffix gate is {openness:.0%} open")
    beta = compute_distillation_beta(distillation, last_round)
    if distillation.enabled and beta < distillation.beta_max:
        lacking.append(f"distillation has {beta / distillation.beta_max:.0%} of its weight")
    if not lacking:
        return None
    return (
        f"the schedule is longer than the run: after about {rounds:,} rounds, "
        f"{' and '.join(lacking)}; train longer, or begin and end the ramp earlier"
    )


def count_epoch_tokens(config: RunConfig, epochs: float) -> int:
    """Return the number of tokens in so many epochs of a run's training data.

    Raises ConfigError if the size of the data is not known.
    """
    if (tokens := config.data.epoch_tokens) is None:
        raise ConfigError(
            "the size of this run's data is not known here", "give a budget in tokens"
        )
    return max(1, round(epochs * tokens))
