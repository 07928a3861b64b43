"""A task with answers of 16 tokens: to count down four times. This file is the run's reward."""

import re


def reward(completions: list[str], start: list[int], **_: object) -> list[float]:
    """Return the share of the first four numbers that are right."""
    found = (re.findall("[0-9]+", text)[:4] for text in completions)
    return [
        sum(number == str(first - step) for step, number in enumerate(numbers, 1)) / 4
        for numbers, first in zip(found, start, strict=True)
    ]
