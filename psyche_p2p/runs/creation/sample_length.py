"""Choose the sequence length of a new run, so that its steps can be as small as `recipe.py` wants.

A batch counts samples, and a sample packs as many chats as fit. At 1,024 tokens, even the smallest
batch would hold 65 short chats, and two epochs over 200 of them would be five steps. Shorter
samples divide the same tokens into more steps.
"""

from __future__ import annotations

import math
from bisect import bisect_left
from collections.abc import Callable
from dataclasses import replace
from functools import cache, partial

import numpy as np

from psyche_p2p.common.ids import BatchInterval
from psyche_p2p.config import ModelConfig, RunConfig
from psyche_p2p.data.load import MAX_HELDOUT_FRACTION
from psyche_p2p.data.prepare.encoders import Ids
from psyche_p2p.data.prepare.first_fit import count_packed_samples
from psyche_p2p.data.prepare.preparation import Preparation, read_chats
from psyche_p2p.data.prepare.records import Content
from psyche_p2p.data.samples import SlotSamples
from psyche_p2p.model.spec.packing import find_begins
from psyche_p2p.runs.creation.datasets import is_large
from psyche_p2p.runs.creation.plan import DEFAULT_EPOCHS, ENOUGH_STEPS, MIN_BATCH, find_least_batch
from psyche_p2p.runs.creation.recipe import AMPLE_STEPS, STEP_ROWS, uses_recipe
from psyche_p2p.runs.creation.request import Choices

_MAX_LENGTH = 1024
_LENGTH_UNIT = 32
"""A shortened length is a multiple of this."""
_MIN_SAMPLES = 16
"""With fewer, the one sample that is held out would be a large part of the data."""
_ROWS_PER_CUT = 100
"""One chat in so many may be cut. Otherwise one long chat would cost all others their steps."""
_MAX_STEP_ROWS = 1.25 * STEP_ROWS
"""A step of so many rows is close enough to the recipe's. Shorter samples have more padding."""
_SURVEYED_SAMPLES = 256
"""The samples from which the lengths of packed chats are estimated."""


def choose_longest_length(model: ModelConfig) -> int:
    """Return the longest default sequence length, which a large dataset gets."""
    return min(_MAX_LENGTH, model.max_seq_len)


def survey_chats(config: RunConfig, choices: Choices, plan: Preparation) -> Preparation:
    """Return the plan with the sample length for its chats or pairs, and the rows read for that.

    Samples are shortened only if all rows have been read, since any of the others could be long.
    """
    longest = choose_longest_length(config.model)
    plan = replace(plan, sample_tokens=longest)
    if is_large(plan):
        return plan
    most_tokens = _count_small_tokens(config, choices)
    if uses_recipe(config):
        # From this size on, one epoch has ample steps without shorter samples.
        most_tokens = AMPLE_STEPS * MIN_BATCH * longest
    read = read_chats(plan, most_tokens)
    length = longest
    if read.is_complete:
        length = _choose_chat_length(config, choices, plan.content, read.chats, read.rows)
    return replace(plan, sample_tokens=length, encoded_rows=read.encoded_rows)


def _choose_chat_length(
    config: RunConfig, choices: Choices, content: Content, chats: list[Ids], rows: int
) -> int:
    longest = choose_longest_length(config.model)
    # A pair that does not fit is not cut, but lost.
    cuts = 0 if content is Content.PAIR else rows // _ROWS_PER_CUT
    whole = sorted(map(len, chats), reverse=True)[cuts:]
    lengths = _list_lengths(longest, shortest=max(whole, default=longest))
    count_samples = cache(partial(count_packed_samples, chats, seed=config.data.shuffle_seed))

    def allows_small_steps(length: int) -> bool:
        # A given batch size plays no part here, or shorter samples would cancel a larger one.
        samples = count_samples(length)
        if MIN_BATCH * rows <= _MAX_STEP_ROWS * samples:
            return True
        if choices.minutes:  # the steps are unknown until the speed is measured on these samples
            return False
        return _count_budget_samples(choices, length, samples) >= AMPLE_STEPS * MIN_BATCH

    if uses_recipe(config) and not allows_small_steps(longest):
        first = bisect_left(lengths, x=True, hi=len(lengths) - 1, key=allows_small_steps)
        lengths = lengths[first:]
    return _find_length_with_enough_steps(config, choices, lengths, count_samples)


def choose_text_length(config: RunConfig, choices: Choices, tokens: int) -> int:
    """Choose the sequence length for plain text of so many tokens."""
    longest = choose_longest_length(config.model)
    if tokens > _count_small_tokens(config, choices):
        return longest
    lengths = _list_lengths(longest, shortest=_LENGTH_UNIT)
    return _find_length_with_enough_steps(
        config, choices, lengths, lambda length: (tokens - 1) // length
    )


def estimate_shortest_length(samples: SlotSamples) -> int:
    """Estimate, from packed chats, the shortest sequence length that keeps 99% of them whole."""
    surveyed = BatchInterval(0, min(_SURVEYED_SAMPLES, samples.train_count))
    tokens_n = samples.train_samples(surveyed).ravel()
    lengths = []
    for chat_t in np.split(tokens_n, np.flatnonzero(find_begins(tokens_n))):
        targets = np.flatnonzero(chat_t >= 0)
        if len(targets):  # padding may follow the last one
            lengths.append(int(targets[-1]) + 1)
    whole = sorted(lengths, reverse=True)[len(lengths) // _ROWS_PER_CUT :]
    return _LENGTH_UNIT * math.ceil(max(whole, default=1) / _LENGTH_UNIT)


def _count_small_tokens(config: RunConfig, choices: Choices) -> int:
    """Return the size from which one epoch has enough steps without shorter samples."""
    samples = ENOUGH_STEPS * find_least_batch(config, choices) / (1 - MAX_HELDOUT_FRACTION)
    return round(samples * choose_longest_length(config.model))


def _list_lengths(longest: int, shortest: int) -> list[int]:
    """List the allowed sequence lengths, in descending order."""
    shorter = [length for length in range(0, longest, _LENGTH_UNIT) if length >= shortest]
    return [longest, *reversed(shorter)]


def _count_budget_samples(choices: Choices, length: int, samples: int) -> float:
    """Return a lower bound on the budget's samples. Minutes count as the default budget."""
    if choices.tokens:
        return choices.tokens // length
    trained = samples - int(samples * MAX_HELDOUT_FRACTION)
    return (choices.epochs or DEFAULT_EPOCHS) * trained


def _find_length_with_enough_steps(
    config: RunConfig, choices: Choices, lengths: list[int], count_samples: Callable[[int], int]
) -> int:
    """Return the first length at which the budget has `ENOUGH_STEPS`, or else the last."""
    wanted_samples = ENOUGH_STEPS * find_least_batch(config, choices)

    def is_enough(length: int) -> bool:
        samples = count_samples(length)
        if samples < _MIN_SAMPLES:
            return False
        return _count_budget_samples(choices, length, samples) >= wanted_samples

    return next(filter(is_enough, lengths), lengths[-1])
