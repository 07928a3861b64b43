"""What may be changed about the plan for GPT-OSS-120B's student, and what has to stay so."""

from __future__ import annotations

from itertools import pairwise

import pytest

from psyche_p2p.offline_distill.config import StagedPlan


def test_most_is_learned_from_answers_and_never_without_plain_data() -> None:
    plan = StagedPlan()
    first, second, third = (
        stage.tokens / 1e9 for stage in (plan.warm_start, plan.rescored, plan.on_policy)
    )
    assert 0.5 <= first <= 2
    assert 4 <= third <= 12
    assert third > first + second
    assert 0.5 <= plan.rescored.share <= 0.8
    assert 0.1 <= plan.on_policy.anchor <= 0.2


def test_a_student_is_asked_to_think_for_longer_and_longer() -> None:
    phases = StagedPlan().on_policy.phases
    assert [phase.low + phase.medium + phase.high for phase in phases] == pytest.approx([1] * 4)
    assert phases[-1].until == 1
    for before, after in pairwise(phases):
        assert before.until < after.until
        assert before.replies <= after.replies
        assert before.low >= after.low
        assert before.high <= after.high
    assert phases[0].high == 0, "which costs the most, and is wasted on a beginner"
    assert phases[-1].high > 0.5
