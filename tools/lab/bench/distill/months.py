"""The task: list five given months in any order, each exactly once.

A prompt has 120 right answers, so one answer for each prompt says little about the rule, whereas a
teacher's distribution names every month that may come next.
"""

import calendar
import random
from collections.abc import Sequence
from itertools import combinations
from typing import NamedTuple

MONTHS = 5
BATCH_SIZE = 16
PROMPT_TOKENS = MONTHS + 3
MAX_COMPLETION_TOKENS = MONTHS + 2
"""A month is one token. There is room for the end token, and for one token too many."""
_TEST_PROMPTS = 500


class Case(NamedTuple):
    """The data and the budget that every method gets."""

    name: str
    rows: int
    """The number of prompts, each with one answer."""
    steps: int
    warm_steps: int
    """The supervised steps after which distillation begins."""


SCARCE = Case("scarce", rows=320, steps=320, warm_steps=200)
FRESH = Case("fresh", rows=300 * BATCH_SIZE, steps=300, warm_steps=220)


class Row(NamedTuple):
    """A prompt and one right answer."""

    prompt: str
    completion: str


def is_right(prompt: str, completion: str) -> bool:
    return sorted(completion.split()) == sorted(prompt.split()[1:-1])


def draw_rows(count: int, seed: int | str, *, is_test: bool = False) -> list[Row]:
    """Draw rows. A fifth of all sets of months occurs only in the test, in any order."""
    sets = list(combinations(calendar.month_name[1:], MONTHS))
    random.Random("split").shuffle(sets)
    tested = len(sets) // 5
    allowed = sets[:tested] if is_test else sets[tested:]
    chance = random.Random(seed)
    rows = []
    for _ in range(count):
        months = chance.choice(allowed)
        asked = " ".join(chance.sample(months, MONTHS))
        answer = " ".join(chance.sample(months, MONTHS))
        rows.append(Row(f"list: {asked} =", f" {answer}"))
    return rows


def draw_test_prompts() -> list[str]:
    return [row.prompt for row in draw_rows(_TEST_PROMPTS, "test", is_test=True)]


def list_batches(case: Case, seed: int) -> list[Sequence[Row]]:
    """Return the rows of each step. Every epoch has its own order."""
    rows = draw_rows(case.rows, seed)
    chance = random.Random(seed)
    order: list[Row] = []
    while len(order) < case.steps * BATCH_SIZE:
        order += chance.sample(rows, len(rows))
    return [order[step * BATCH_SIZE : (step + 1) * BATCH_SIZE] for step in range(case.steps)]
