"""Audits with 16 local steps, over many windows and at a size that really trains in bf16.

Run with `-s` for the figures in docs/benchmarks.md.
"""

from __future__ import annotations

from pathlib import Path

import pytest

from psyche_p2p.model.nn import gradients
from psyche_p2p.model.nn.gradients import Precision
from psyche_p2p.train.audit import HONEST_DISTANCE, SAME
from tests.support.train.audited_run import (
    SMALLEST_BF16,
    TINY,
    AuditedRun,
    Participant,
    make_config,
)

ROUNDS, WINDOW = 500, 16
FLOAT32, BFLOAT16 = Participant(Precision.FLOAT32), Participant(Precision.BFLOAT16)


def test_no_honest_trainer_is_accused_in_500_rounds(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(gradients, "FLOAT32_PARAMETERS", 0)
    results = AuditedRun(tmp_path, make_config(TINY, WINDOW), (FLOAT32, BFLOAT16)).play(ROUNDS)
    exact, rounded = results[FLOAT32], results[BFLOAT16]
    distances = [result.distance or 0.0 for result in rounded]
    print(  # noqa: T201
        f"float32: {len(exact)} rounds, at most {max(r.differing for r in exact):.2%} differ; "
        f"bf16: {len(rounded)} rounds, at most {max(r.differing for r in rounded):.0%} differ, "
        f"distance {max(distances):.2f}"
    )
    assert [result.is_same for result in exact] == [True] * ROUNDS
    assert [result.is_same for result in rounded] == [True] * ROUNDS
    assert max(result.differing for result in rounded) > SAME, "there was nothing to explain"
    assert max(distances) < HONEST_DISTANCE, "honest work raised doubt"


def test_late_cheat_is_detected_in_bf16_at_a_stable_learning_rate(tmp_path: Path) -> None:
    """The trainer is honest for 12 rounds, which raise no doubt, and then replaces 15 samples."""
    cheater = Participant(Precision.BFLOAT16, cheats_in=range(12, WINDOW), swapped=15)
    config = make_config(SMALLEST_BF16, WINDOW, rate=0.004)
    rounds = AuditedRun(tmp_path, config, (cheater,), is_native=False).play(15)[cheater]
    print([(r.differing, r.distance, r.is_conclusive) for r in rounds])  # noqa: T201
    assert all(r.is_conclusive and (r.distance or 0) < HONEST_DISTANCE for r in rounds[:12])
    assert not rounds[-1].is_same


def test_cheat_that_chaotic_rounding_hides_is_not_vouched_for(tmp_path: Path) -> None:
    cheater = Participant(Precision.BFLOAT16, cheats_in=(3,), swapped=15)
    run = AuditedRun(tmp_path, make_config(SMALLEST_BF16, WINDOW), (cheater,), is_native=False)
    rounds = run.play(4)[cheater]
    print([(r.differing, r.distance, r.is_conclusive) for r in rounds])  # noqa: T201
    assert rounds[0].is_conclusive
    assert not (rounds[-1].is_same and rounds[-1].is_conclusive)
