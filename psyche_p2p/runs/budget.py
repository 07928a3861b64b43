"""Changing a run's token budget, for `run amend` and `run continue`. Imports no torch."""

from __future__ import annotations

from psyche_p2p.common.errors import ConfigError
from psyche_p2p.config import RunConfig

REST_IS_UNUSED = (
    "only a part of this run's dataset was tokenized, about twice the original token budget; the "
    "rest stays unused, so a budget larger than that part repeats samples"
)
"""The warning to an owner who raises the budget of a run with `data.truncated`."""


def count_epoch_tokens(config: RunConfig, epochs: float) -> int:
    """Return the number of tokens in so many epochs of a run's training data.

    Raises ConfigError if the size of the data is not known.
    """
    if (tokens := config.data.epoch_tokens) is None:
        raise ConfigError(
            "the size of this run's data is not known here", "give a budget in tokens"
        )
    return max(1, round(epochs * tokens))
