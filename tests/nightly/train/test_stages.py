"""The on-policy stage of offline distillation converges."""

from __future__ import annotations

from contextlib import ExitStack
from typing import Literal

import pytest
from lab.distill_in_miniature import (
    SmallConversations,
    examine,
    export_student,
    load_student,
)

from psyche_p2p.distill.teachers import ModelTeacher
from psyche_p2p.offline_distill.batches import BatchSource
from psyche_p2p.offline_distill.config import OnPolicy
from psyche_p2p.offline_distill.stages import StagedDistiller
from tests.unit.train.test_stages import data, plan_of, student_of

__all__ = ["data"]  # fixtures


@pytest.mark.parametrize(
    ("objective", "device"), [("topk_reverse_kl", "cpu,cpu"), ("sampled", "cpu")]
)
def test_on_policy_stage_lowers_the_kl_to_the_teacher(
    data: SmallConversations, objective: Literal["topk_reverse_kl", "sampled"], device: str
) -> None:
    teacher = student_of(data, seed=2, spread=0.15)
    policy = OnPolicy(
        tokens=8_000, objective=objective, max_new_tokens=24, may_shorten=False, anchor=0.0
    )
    plan, student = plan_of(on_policy=policy), student_of(data, seed=3, spread=0.15)
    before = examine(student, teacher, data)["divergence"]
    with ExitStack() as stack:
        state = load_student(student, plan, stack, device)
        distiller = StagedDistiller(state, plan, BatchSource(plan, data, None))
        distiller.train_on_policy(ModelTeacher(teacher))
    assert examine(export_student(state), teacher, data)["divergence"] < 0.9 * before
