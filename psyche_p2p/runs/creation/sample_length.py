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
from typing import NamedTuple

import numpy as np

from psyche_p2p.common.ids import BatchInterval
from psyche_p2p.config import ModelConfig, RunConfig
from psyche_p2p.data.load import MAX_HELDOUT_FRACTION
from psyche_p2p.data.prepare.documents import Cursor
from psyche_p2p.data.prepare.encoders import Ids
from psyche_p2p.data.prepare.first_fit import count_packed_samples, truncate_chats
from psyche_p2p.data.prepare.preparation import EncodedRows, Preparation, read_batches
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
_CACHED_TOKENS = 1 << 23
"""The surveyed tokens that stay in memory for `prepare`. Later rows are tokenized twice."""
_SURVEYED_SAMPLES = 256
"""The samples from which the lengths of packed chats are estimated."""


class _Survey(NamedTuple):
    """The rows that a run will use."""

    chats: list[Ids]
    """The signs of each chat's tokens. Packing needs no more, and they take one byte each."""
    rows: int
    """A template may make several chats of one row."""
    shortest: int | None
    """The least sequence length that truncates at most 1% of the rows, and drops no pair. None if
    not all rows were read.
    """
    encoded_rows: dict[Cursor, EncodedRows]


def choose_longest_length(model: ModelConfig) -> int:
    """Return the longest default sequence length, which a long run gets."""
    return min(_MAX_LENGTH, model.max_seq_len)


def survey_chats(
    config: RunConfig, choices: Choices, plan: Preparation, inherited: int | None = None
) -> Preparation:
    """Return the plan with the sample length for its chats or pairs, and the rows read for that.

    Samples are shortened only once all of the run's rows are read, since any other could be long.

    Args:
        inherited: The length of a successor's predecessor. It may have been chosen to fit in
            memory, so it is exceeded only for the sake of rows that may be longer.
    """
    longest = max(choose_longest_length(config.model), inherited or 0)
    plan = replace(plan, sample_tokens=longest)
    most_tokens = _count_surveyed_tokens(config, choices, plan)
    if not most_tokens:
        return plan
    chats, rows, shortest, encoded_rows = _survey(plan, most_tokens)
    plan = replace(plan, encoded_rows=encoded_rows)
    if shortest is None:
        return plan
    lengths = _list_lengths(longest, shortest)
    if inherited is not None:
        lengths = _list_lengths(inherited, shortest) if shortest <= inherited else lengths[-1:]
    return replace(plan, sample_tokens=_choose_chat_length(config, choices, lengths, chats, rows))


def _choose_chat_length(
    config: RunConfig, choices: Choices, lengths: list[int], chats: list[Ids], rows: int
) -> int:
    count_samples = cache(partial(count_packed_samples, chats, seed=config.data.shuffle_seed))

    def allows_small_steps(length: int) -> bool:
        # A given batch size plays no part here, or shorter samples would cancel a larger one.
        samples = count_samples(length)
        if MIN_BATCH * rows <= _MAX_STEP_ROWS * samples:
            return True
        if choices.minutes:  # the steps are unknown until the speed is measured on these samples
            return False
        return _count_budget_samples(choices, length, samples) >= AMPLE_STEPS * MIN_BATCH

    if uses_recipe(config) and not allows_small_steps(lengths[0]):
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


def _count_surveyed_tokens(config: RunConfig, choices: Choices, plan: Preparation) -> float:
    """Return the size of a dataset above which its samples are not shortened."""
    if not uses_recipe(config):
        return 0 if is_large(plan) else _count_small_tokens(config, choices)
    # So many tokens give ample steps without shorter samples.
    ample_tokens = AMPLE_STEPS * MIN_BATCH * choose_longest_length(config.model)
    if choices.tokens and choices.tokens < ample_tokens:
        return math.inf  # of a large dataset, `plan` reads only what this budget needs
    if is_large(plan):
        return 0
    return math.inf if choices.minutes else ample_tokens


def _survey(plan: Preparation, most_tokens: float) -> _Survey:
    """Encode the rows that `prepare` would read, but stop if they exceed `most_tokens`."""
    chats: list[Ids] = []
    rows = 0
    tokens = 0
    shortest = 0
    encoded_rows = {}
    start = Cursor(0, 0)

    def find_shortest() -> int:
        # A pair that does not fit is not cut, but lost.
        cuts = 0 if plan.content is Content.PAIR else rows // _ROWS_PER_CUT
        whole = sorted(map(len, chats), reverse=True)[cuts:]
        return max(whole, default=plan.sample_tokens)

    for batch in read_batches(plan):
        if batch.untruncated is not None and tokens < _CACHED_TOKENS:
            encoded_rows[start] = batch.untruncated
        start = batch.after
        chats += [np.sign(ids).astype(np.int8) for ids in batch.tokens]
        rows += len(batch.pieces)
        tokens += batch.token_count
        if tokens > most_tokens:
            return _Survey(chats, rows, None, encoded_rows)
        # Truncated ends do not count towards the limit, so shorter samples can make `prepare` read
        # further. The length must suit the rows up to every batch at which reading could stop.
        if plan.is_enough(tokens):
            shortest = max(shortest, find_shortest())
            if plan.is_enough(sum(map(len, truncate_chats(chats, shortest)))):
                break
    return _Survey(chats, rows, max(shortest, find_shortest()), encoded_rows)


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
