"""The speedup that a script claims, against the times of a modelled machine."""

from __future__ import annotations

import re
from collections.abc import Callable

import pytest

from psyche_p2p.script.parts import Data
from psyche_p2p.script.speedup import Reading, TimeSheet

STEPS = 20


def describe(
    pass_s: Callable[[int], float],
    rest_s: float = 0.0,
    start_s: float = 0.0,
    reading: Reading | None = None,
) -> str:
    """Train half of each step's 16 rows, in one pass."""
    spent_s = [start_s]
    times = TimeSheet(0.0, Data(16, STEPS, ""), lambda _: 1, reading, lambda: sum(spent_s))
    times.on_opened()
    for rows in (1, *[8] * STEPS):
        times.begin_passes()
        spent_s.append(pass_s(rows))
        times.end_passes(rows, is_rehearsal=rows == 1)
        with times.overhead():
            spent_s.append(1.0)
    spent_s.append(rest_s)
    return times.describe(STEPS)


def read_claim(line: str) -> float:
    return float(re.findall(r"about (\S+) times", line)[0])


@pytest.mark.parametrize(("rest_s", "start_s"), [(0, 0), (300, 0), (0, 300)])
def test_claim_covers_evaluations_and_the_start(rest_s: float, start_s: float) -> None:
    expected = (320 + rest_s) / (start_s + 161 + 21 + rest_s)
    assert read_claim(describe(float, rest_s, start_s)) == pytest.approx(expected, abs=0.01)


def test_device_that_is_hardly_faster_with_half_a_batch_claims_nothing() -> None:
    assert "alone" not in describe(lambda rows: 8 + rows / 8)


def test_certain_loss_is_told_without_a_figure() -> None:
    assert "longer than this machine alone" in describe(lambda _: 0.5)


def test_collator_is_hidden_behind_the_passes_of_the_script_alone() -> None:
    """A row takes a second to collate, and one to train."""
    reading = Reading(workers=4, batches_per_step=1)
    reading.on_task(160, 0.0)
    reading.on_share(160, blocked_s=160.0, collating_s=160.0)
    line = describe(lambda rows: 1 if rows == 1 else 2 * rows, reading=reading)
    assert read_claim(line) == pytest.approx((16 + 320) / (321 + 21), abs=0.01)


def test_workers_that_never_ran_leave_no_claim() -> None:
    assert "alone" not in describe(float, reading=Reading(workers=4, batches_per_step=1))
