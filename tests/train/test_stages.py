"""Distillation on one machine: replies drawn rightly, and each stage teaches what it should."""

from __future__ import annotations

import math
from collections.abc import Sequence
from pathlib import Path
from threading import Semaphore
from typing import Any, Literal
from unittest.mock import Mock

import numpy as np
import pytest
import torch
from lab.distill_in_miniature import (
    SmallConversations,
    examine,
    make_rows,
    make_student,
    prepare_rows,
)

from psyche_p2p.data.prepare.encoders import Ids
from psyche_p2p.data.prepare.harmony import Mode
from psyche_p2p.distill.rollouts import draw_replies
from psyche_p2p.distill.teachers import ModelTeacher, Opinion, Reply
from psyche_p2p.errors import DataError
from psyche_p2p.events import DistillProgressed, Event
from psyche_p2p.offline_distill import stages
from psyche_p2p.offline_distill.batches import Lessons
from psyche_p2p.offline_distill.config import OnPolicy, Rescored, StagedPlan, WarmStart
from psyche_p2p.offline_distill.rescoring import Scoring, score_conversations
from psyche_p2p.offline_distill.router_balance import BusyExperts
from psyche_p2p.offline_distill.stages import StagedDistiller


@pytest.fixture(scope="module")
def data(tmp_path_factory: pytest.TempPathFactory) -> SmallConversations:
    rows = list(make_rows(400, wrong=0.0, seed=0))
    return prepare_rows(tmp_path_factory.mktemp("rows"), rows)[0]


def student_of(data: SmallConversations, seed: int, spread: float = 0.02) -> Any:
    torch.manual_seed(seed)
    student = make_student(len(data.used))
    for parameter in student.parameters():
        if parameter.ndim > 1:
            torch.nn.init.normal_(parameter, std=spread)
    return student.eval()


def plan_of(**stages: Any) -> StagedPlan:
    return StagedPlan(
        learning_rate=3e-3,
        warmup_steps=2,
        batch_conversations=16,
        conversations_at_once=16,
        heldout_conversations=200,
        **stages,
    )


def test_replies_are_the_likeliest_whatever_is_drawn_beside_them(data: SmallConversations) -> None:
    student, stop = student_of(data, seed=1, spread=0.2), data.dialect.stop
    prompts = [data.dialect.prompt_of(data[at], "low") for at in range(6)]
    assert len({len(prompt) for prompt in prompts}) > 1
    for prompt, drawn in zip(prompts, draw_replies(student, prompts, stop, 12), strict=True):
        tokens = prompt.tolist()
        logs: list[float] = []
        while len(logs) < 12 and (not logs or tokens[-1] != stop):
            with torch.no_grad():
                log_p = student(torch.tensor([tokens])).logits[0, -1].log_softmax(0)
            tokens.append(int(log_p.argmax()))
            logs.append(log_p.max().item())
        assert drawn.reply.tokens.tolist() == tokens
        np.testing.assert_allclose(drawn.logs_t, logs, rtol=1e-4)


def test_prompts_ask_to_think_for_so_long(data: SmallConversations) -> None:
    lessons = Lessons(plan_of(), data, None)
    modes: list[Mode] = ["low", "high", "medium", "high"]
    firsts = [prompt[0] for prompt in lessons.prompts(modes)]
    assert firsts == [data.dialect.modes[mode] for mode in modes]


def test_no_lesson_has_a_longer_conversation_than_the_plan_allows(data: SmallConversations) -> None:
    lengths = np.diff(data.starts)
    longest = int(np.median(lengths))
    assert longest < lengths.max()
    limits = {"longest_conversation": longest, "heldout_conversations": 20}
    plan = plan_of().model_copy(update=limits | {"batch_conversations": len(data)})
    lessons = Lessons(plan, data, None)
    assert lessons.plain().tokens_bt.shape[1] == lessons.heldout().tokens_bt.shape[1] == longest
    cramped = plan.model_copy(update={"longest_conversation": 2})
    with pytest.raises(DataError, match="0 conversations of at most 2 tokens are too few"):
        Lessons(cramped, data, None)


@pytest.mark.parametrize("objective", ["likeliest", "sampled"])
def test_a_student_comes_to_think_as_its_teacher(
    data: SmallConversations, objective: Literal["likeliest", "sampled"]
) -> None:
    teacher = student_of(data, seed=2, spread=0.15)
    policy = OnPolicy(
        tokens=8_000, objective=objective, longest_reply=24, may_shorten=False, anchor=0.0
    )
    plan, student = plan_of(on_policy=policy), student_of(data, seed=3, spread=0.15)
    before = examine(student, teacher, data)["divergence"]
    StagedDistiller(student, plan, Lessons(plan, data, None)).learn_from_answers(
        ModelTeacher(teacher)
    )
    assert examine(student.eval(), teacher, data)["divergence"] < 0.9 * before


def test_answers_written_beside_the_learning_are_always_the_same(data: SmallConversations) -> None:
    policy = OnPolicy(tokens=1_000, longest_reply=12, may_shorten=False, anchor=0.3)
    plan, found = plan_of(on_policy=policy), []
    for _ in range(2):
        student = student_of(data, seed=3)
        teacher = ModelTeacher(student_of(data, seed=2))
        StagedDistiller(student, plan, Lessons(plan, data, None)).learn_from_answers(teacher)
        found.append(torch.cat([one.detach().flatten() for one in student.parameters()]))
    assert torch.equal(*found)


def test_a_teacher_judges_while_the_next_answers_are_drawn(data: SmallConversations) -> None:
    begun = Semaphore(0)

    class Watched(Lessons):
        def prompts(self, modes: Sequence[Mode]) -> list[Ids]:
            begun.release()
            return super().prompts(modes)

    class Patient(ModelTeacher):
        def judge(self, replies: Sequence[Reply], top: int) -> list[Opinion]:
            begun.acquire()  # these answers
            assert begun.acquire(timeout=30), "no others are begun meanwhile"
            begun.release()
            return super().judge(replies, top)

    plan = plan_of(on_policy=OnPolicy(tokens=500, longest_reply=12, anchor=0.0))
    course = StagedDistiller(student_of(data, seed=3), plan, Watched(plan, data, None))
    course.learn_from_answers(Patient(student_of(data, seed=2)))


def test_rescored_rows_teach_what_the_teacher_trusts(
    data: SmallConversations, tmp_path: Path
) -> None:
    teacher = ModelTeacher(student_of(data, seed=4))
    scoring = Scoring("tiny", "medium", data.manifest.digest.hex(), 300, longest=100)
    scores = score_conversations(data, teacher, scoring, tmp_path / "scores")
    plan = plan_of(warm_start=WarmStart(tokens=1), rescored=Rescored(tokens=6_000))
    course = StagedDistiller(student_of(data, seed=5), plan, Lessons(plan, data, scores))
    course.warm_start()
    before = course.heldout_loss()
    course.learn_rescored()
    assert course.heldout_loss() < 0.7 * before


def test_every_measurement_is_an_event_and_lines_for_people_are_far_apart(
    data: SmallConversations, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(stages, "_BETWEEN_LINES_S", math.inf)
    told, lines = list[Event](), Mock()
    monkeypatch.setattr(stages, "_log", lines)
    plan = plan_of(warm_start=WarmStart(tokens=2_000), evaluate_every=1)
    StagedDistiller(
        student_of(data, seed=1), plan, Lessons(plan, data, None), emit=told.append
    ).warm_start()
    learned = [one for one in told if isinstance(one, DistillProgressed)]
    assert [one.step for one in learned] == [*range(1, len(learned) + 1)]
    assert len(learned) > 3
    said = [one.kwargs["tokens"] for one in lines.info.call_args_list]
    assert said == [learned[0].tokens, learned[-1].tokens]


def test_the_experts_of_a_student_are_kept_busy_alike(data: SmallConversations) -> None:
    from transformers import Glm4MoeConfig, Glm4MoeForCausalLM

    torch.manual_seed(0)
    config = Glm4MoeConfig(
        vocab_size=len(data.used),
        hidden_size=32,
        intermediate_size=32,
        moe_intermediate_size=16,
        num_hidden_layers=1,
        num_attention_heads=2,
        num_key_value_heads=2,
        n_routed_experts=8,
        num_experts_per_tok=2,
        first_k_dense_replace=0,
    )
    student: Any = Glm4MoeForCausalLM(config)
    plan = plan_of(warm_start=WarmStart(tokens=60_000))
    lessons, told = Lessons(plan, data, None), list[Any]()
    StagedDistiller(student, plan, lessons, emit=told.append).warm_start()
    assert len(told[-1].expert_loads) == 11
    with BusyExperts(student) as experts:
        student(input_ids=lessons.heldout().tokens_bt)
        experts.settle()
    assert 1 < experts.loads[-1] < 1.5, "2.2 if nothing balances them"
