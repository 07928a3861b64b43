"""Choose the sequence length of a new run, so that a small dataset gets enough steps to be learned.

A batch counts samples, and a sample packs as many chats as fit. At 1,024 tokens, two epochs over
200 short chats would be five steps: the loss falls, and the model has learned none of the answers.
Shorter samples divide the same tokens into more steps.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from dataclasses import replace
from functools import partial

import numpy as np

from psyche_p2p.common.ids import BatchInterval
from psyche_p2p.config import ModelConfig, RunConfig
from psyche_p2p.data.load import MAX_HELDOUT_FRACTION
from psyche_p2p.data.prepare.preparation import Preparation, count_packed_samples, read_chats
from psyche_p2p.data.prepare.records import Content
from psyche_p2p.data.samples import SlotSamples
from psyche_p2p.model.spec.packing import find_begins
from psyche_p2p.runs.creation.datasets import is_large
from psyche_p2p.runs.creation.plan import DEFAULT_EPOCHS, ENOUGH_STEPS, find_least_batch
from psyche_p2p.runs.creation.request import Choices

_MAX_LENGTH = 1024
_LENGTH_UNIT = 32
"""A shortened length is a multiple of this."""
_MIN_SAMPLES = 16
"""With fewer, the one sample that is held out would be a large part of the data."""
_ROWS_PER_CUT = 100
"""One chat in so many may be cut. Otherwise one long chat would cost all others their steps."""
_SURVEYED_SAMPLES = 256
"""The samples from which the lengths of packed chats are estimated."""


def choose_longest_length(model: ModelConfig) -> int:
    """Return the longest default sequence length, which a large dataset gets."""
    return min(_MAX_LENGTH, model.max_seq_len)


def choose_chat_length(config: RunConfig, choices: Choices, plan: Preparation) -> int:
    """Choose the sequence length for chats or pairs. It reads all rows of a small dataset."""
    longest = choose_longest_length(config.model)
    if is_large(plan):
        return longest
    read = read_chats(replace(plan, sample_tokens=longest), _count_small_tokens(config, choices))
    if read is None:
        return longest
    chats, rows = read
    # A pair that does not fit is not cut, but lost.
    cuts = 0 if plan.content is Content.PAIR else rows // _ROWS_PER_CUT
    whole = sorted(map(len, chats), reverse=True)[cuts:]
    shortest = max(whole, default=longest)
    return _shorten(config, choices, shortest, partial(count_packed_samples, chats))


def choose_text_length(config: RunConfig, choices: Choices, tokens: int) -> int:
    """Choose the sequence length for plain text of so many tokens."""
    if tokens > _count_small_tokens(config, choices):
        return choose_longest_length(config.model)
    return _shorten(config, choices, _LENGTH_UNIT, lambda length: (tokens - 1) // length)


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


def _shorten(
    config: RunConfig, choices: Choices, shortest: int, count_samples: Callable[[int], int]
) -> int:
    """Return the longest length at which the budget has enough steps, or the shortest allowed."""
    wanted_samples = ENOUGH_STEPS * find_least_batch(config, choices)

    def is_enough(length: int) -> bool:
        samples = count_samples(length)
        if samples < _MIN_SAMPLES:
            return False
        if choices.tokens:
            return choices.tokens // length >= wanted_samples
        # A budget in minutes counts as the default, since the speed is measured on these samples.
        trained = samples - int(samples * MAX_HELDOUT_FRACTION)
        return (choices.epochs or DEFAULT_EPOCHS) * trained >= wanted_samples

    longest = choose_longest_length(config.model)
    shorter = [length for length in range(0, longest, _LENGTH_UNIT) if length >= shortest]
    lengths = [longest, *reversed(shorter)]
    return next(filter(is_enough, lengths), lengths[-1])
