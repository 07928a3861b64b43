"""Choose the sequence length of a new run, so that its steps can be as small as `recipe.py` wants.

A batch counts samples, and a sample packs as many chats as fit. At 1,024 tokens, even the smallest
batch would hold 65 short chats, and two epochs over 200 of them would be five steps. Shorter
samples divide the same tokens into more steps. Long rows get longer samples instead.
"""

import math
from bisect import bisect_left
from collections.abc import Callable
from dataclasses import replace
from functools import cache, partial
from itertools import takewhile
from typing import NamedTuple

import numpy as np

from psyche_p2p.config import ModelConfig, RunConfig
from psyche_p2p.data.load import MAX_HELDOUT_FRACTION
from psyche_p2p.data.prepare.documents import Cursor
from psyche_p2p.data.prepare.encoders import Ids
from psyche_p2p.data.prepare.first_fit import count_packed_samples, measure_row, truncate_chats
from psyche_p2p.data.prepare.preparation import EncodedRows, Preparation, read_batches
from psyche_p2p.data.prepare.records import Content
from psyche_p2p.runs.creation.datasets import is_large
from psyche_p2p.runs.creation.fit import fits_common_card
from psyche_p2p.runs.creation.lora_defaults import choose_quantization, with_quantization
from psyche_p2p.runs.creation.plan import DEFAULT_EPOCHS, ENOUGH_STEPS, MIN_BATCH, find_least_batch
from psyche_p2p.runs.creation.recipe import AMPLE_STEPS, STEP_ROWS, uses_recipe
from psyche_p2p.runs.creation.request import LENGTH_KEY, QUANTIZATION_KEY, Choices

_MAX_LENGTH = 1024
_MAX_CUT_SHARE = 0.1
"""`_MAX_LENGTH` is exceeded only if it would cut more of the rows: every peer pays in memory."""
_LENGTH_UNIT = 32
"""A fitted length is a multiple of this."""
_MIN_SAMPLES = 16
"""With fewer, the one sample that is held out would be a large part of the data."""
_ROWS_PER_CUT = 100
"""One chat in so many may be cut. Otherwise one long chat would cost all others their steps."""
_MAX_STEP_ROWS = 1.25 * STEP_ROWS
"""A step of so many rows is close enough to the recipe's. Shorter samples have more padding."""
_CACHED_TOKENS = 1 << 23
"""The surveyed tokens that stay in memory for `prepare`. Later rows are tokenized twice."""
_SURVEYED_TOKENS = 1 << 25
"""The most tokens that are read to choose a length: over 100 MB of text."""


class _Survey(NamedTuple):
    """The rows that a run will use."""

    chats: list[Ids]
    """The signs of each chat's tokens. Packing needs no more, and they take one byte each."""
    row_lengths: list[int]
    """The length of each row's longest chat. A template may make several chats of one row."""
    shortest: int | None
    """The least sequence length that truncates at most 1% of the rows, and drops no pair. None if
    not all rows were read.
    """
    encoded_rows: dict[Cursor, EncodedRows]


def choose_longest_length(model: ModelConfig) -> int:
    """Return the default sequence length of a long run, unless its rows need more."""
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
    usual = max(choose_longest_length(config.model), inherited or 0)
    if config.model.lora.rank and inherited is None and not choices.is_given(QUANTIZATION_KEY):
        # Longer samples must not be the reason why the base model is quantized.
        config = with_quantization(config, choose_quantization(config))
    find_longest = partial(_extend_length, config, usual)
    plan = replace(plan, sample_tokens=usual)
    most_tokens = _count_surveyed_tokens(config, choices, plan)
    chats, row_lengths, shortest, encoded_rows = _survey(plan, most_tokens, find_longest)
    longest = find_longest(row_lengths)
    plan = replace(plan, sample_tokens=longest, encoded_rows=encoded_rows)
    if shortest is None:
        return plan
    lengths = _list_lengths(longest, shortest)
    if inherited is not None:
        lengths = _list_lengths(inherited, shortest) if shortest <= inherited else lengths[-1:]
    chats = _fit(plan, chats, longest)
    rows = min(len(chats), len(row_lengths))  # without those that are skipped
    return replace(plan, sample_tokens=_choose_chat_length(config, choices, lengths, chats, rows))


def _extend_length(config: RunConfig, usual: int, row_lengths: list[int]) -> int:
    """Return `usual`, or if that cuts too many rows, what they need within context and memory."""
    if sum(length > usual for length in row_lengths) <= _MAX_CUT_SHARE * len(row_lengths):
        return usual
    needed = sorted(row_lengths, reverse=True)[len(row_lengths) // _ROWS_PER_CUT]
    longest = min(_LENGTH_UNIT * math.ceil(needed / _LENGTH_UNIT), config.model.max_seq_len)

    def fits(length: int) -> bool:
        return fits_common_card(Choices().fill(config, {LENGTH_KEY: length}))

    lengths = [*_list_lengths(longest, usual), usual]
    return lengths[bisect_left(lengths, x=True, hi=len(lengths) - 1, key=fits)]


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
    chosen = _find_length_with_enough_steps(config, choices, lengths, count_samples)
    # If shorter samples hold the rows without becoming more, the difference is only padding.
    shorter = lengths[lengths.index(chosen) :]
    return min(takewhile(lambda length: count_samples(length) <= count_samples(chosen), shorter))


def choose_text_length(config: RunConfig, choices: Choices, tokens: int) -> int:
    """Choose the sequence length for plain text of so many tokens."""
    longest = choose_longest_length(config.model)
    if tokens > _count_small_tokens(config, choices):
        return longest
    lengths = _list_lengths(longest, shortest=_LENGTH_UNIT)
    return _find_length_with_enough_steps(
        config, choices, lengths, lambda length: (tokens - 1) // length
    )


def _count_surveyed_tokens(config: RunConfig, choices: Choices, plan: Preparation) -> int:
    """Return the size of a dataset above which its samples are not shortened."""
    if not uses_recipe(config):
        return 0 if is_large(plan) else _count_small_tokens(config, choices)
    has_small_budget = choices.tokens and plan.is_enough(_SURVEYED_TOKENS)
    return 0 if is_large(plan) and not has_small_budget else _SURVEYED_TOKENS


def _survey(
    plan: Preparation, most_tokens: int, find_longest: Callable[[list[int]], int]
) -> _Survey:
    """Encode the rows that `prepare` would read; only the first, if they exceed `most_tokens`."""
    chats: list[Ids] = []
    row_lengths: list[int] = []
    tokens = 0
    shortest = 0
    encoded_rows = {}
    start = Cursor(0, 0)

    def find_shortest() -> int:
        longest = find_longest(row_lengths)
        kept = sorted(map(len, _fit(plan, chats, longest)), reverse=True)
        rows = min(len(kept), len(row_lengths))
        cuts = 0 if plan.content is Content.PAIR else rows // _ROWS_PER_CUT
        return max(kept[cuts:], default=longest)

    for batch in read_batches(plan):
        assert batch.untruncated is not None, "the batch has chats or pairs"
        if tokens < _CACHED_TOKENS:
            encoded_rows[start] = batch.untruncated
        start = batch.after
        for row in filter(measure_row, batch.untruncated.chats):
            chats += [np.sign(ids).astype(np.int8) for ids in row]
            row_lengths.append(measure_row(row))
            tokens += sum(map(len, row))
        # The first rows still show whether longer samples are needed, and cost nothing if cached.
        if tokens > most_tokens and (tokens > _CACHED_TOKENS or plan.is_enough(tokens)):
            break
        # Truncated ends do not count towards the limit, so shorter samples can make `prepare` read
        # further. The length must suit the rows up to every batch at which reading could stop.
        if plan.is_enough(tokens):
            shortest = max(shortest, find_shortest())
            if plan.is_enough(sum(map(len, _fit(plan, chats, shortest)))):
                break
    if tokens > most_tokens:
        return _Survey(chats, row_lengths, None, encoded_rows)
    return _Survey(chats, row_lengths, max(shortest, find_shortest()), encoded_rows)


def _fit(plan: Preparation, chats: list[Ids], length: int) -> list[Ids]:
    if plan.content is Content.PAIR:  # a pair that does not fit is not cut, but lost
        return [pair for pair in chats if len(pair) <= length]
    return truncate_chats(chats, length)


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
