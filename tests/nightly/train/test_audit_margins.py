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
TWO_LAYERS = {"hidden_size": 64, "intermediate_size": 256, "num_layers": 2}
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


def test_no_honest_trainer_is_accused_where_local_steps_amplify_rounding(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Without `AMPLIFICATION`, 3 of 43 such windows failed."""
    monkeypatch.setattr(gradients, "FLOAT32_PARAMETERS", 0)
    run = AuditedRun(tmp_path, make_config(TWO_LAYERS, WINDOW, 0.016), (BFLOAT16,), is_native=False)
    rounds = run.play(24 * WINDOW)[BFLOAT16]
    print(f"distance {max(r.distance or 0 for r in rounds):.1f}")  # noqa: T201
    assert [result.is_same for result in rounds] == [True] * 24 * WINDOW


def test_late_cheat_fails_in_bf16_at_a_low_learning_rate(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(gradients, "FLOAT32_PARAMETERS", 0)
    cheater = Participant(Precision.BFLOAT16, cheats_in=range(12, WINDOW), swapped=15)
    run = AuditedRun(tmp_path, make_config(TWO_LAYERS, WINDOW, 0.008), (cheater,), is_native=False)
    rounds = run.play(15)[cheater]
    print([(r.differing, r.distance, r.is_conclusive) for r in rounds])  # noqa: T201
    assert all(result.is_same for result in rounds[:12])
    assert not rounds[-1].is_same


def test_late_cheat_is_not_vouched_for_at_a_moderate_learning_rate(tmp_path: Path) -> None:
    """Here a cheater has had distances of 3 to 5, as honest trainers do: it need not fail."""
    cheater = Participant(Precision.BFLOAT16, cheats_in=range(12, WINDOW), swapped=15)
    config = make_config(SMALLEST_BF16, WINDOW, rate=0.004)
    rounds = AuditedRun(tmp_path, config, (cheater,), is_native=False).play(15)[cheater]
    print([(r.differing, r.distance, r.is_conclusive) for r in rounds])  # noqa: T201
    assert all(result.is_same for result in rounds[:12])
    assert not (rounds[-1].is_same and rounds[-1].is_conclusive)


def test_cheat_that_chaotic_rounding_hides_is_not_vouched_for(tmp_path: Path) -> None:
    cheater = Participant(Precision.BFLOAT16, cheats_in=(3,), swapped=15)
    run = AuditedRun(tmp_path, make_config(SMALLEST_BF16, WINDOW), (cheater,), is_native=False)
    rounds = run.play(4)[cheater]
    print([(r.differing, r.distance, r.is_conclusive) for r in rounds])  # noqa: T201
    assert rounds[0].is_conclusive
    assert not (rounds[-1].is_same and rounds[-1].is_conclusive)
