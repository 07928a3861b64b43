"""Offline distillation: rollouts are generated correctly, and each stage lowers its loss."""

from __future__ import annotations

import math
from collections.abc import Iterator, Sequence
from contextlib import ExitStack
from pathlib import Path
from threading import Semaphore
from typing import Any
from unittest.mock import Mock

import numpy as np
import pytest
import torch
from lab.distill_in_miniature import (
    SmallConversations,
    load_student,
    make_rows,
    make_student,
    prepare_rows,
)

from psyche_p2p.annotators.rollouts import generate_rollouts
from psyche_p2p.annotators.teachers import Logprobs, ModelTeacher, Reply
from psyche_p2p.data.prepare.encoders import Ids
from psyche_p2p.data.prepare.harmony import Mode
from psyche_p2p.errors import DataError
from psyche_p2p.events import DistillProgressed, Event, Metrics
from psyche_p2p.model.checkpoint.reader import open_checkpoint
from psyche_p2p.model.checkpoint.writer import write_checkpoint
from psyche_p2p.model.nn.transformer import initial_state
from psyche_p2p.offline_distill import stages
from psyche_p2p.offline_distill.batches import BatchSource
from psyche_p2p.offline_distill.config import OnPolicy, Rescored, StagedPlan, WarmStart
from psyche_p2p.offline_distill.rescoring import Scoring, score_conversations
from psyche_p2p.offline_distill.stages import StagedDistiller
from tests.support.model.configs import tiny_config


@pytest.fixture(scope="module")
def data(tmp_path_factory: pytest.TempPathFactory) -> SmallConversations:
    rows = list(make_rows(400, wrong=0.0, seed=0))
    return prepare_rows(tmp_path_factory.mktemp("rows"), rows)[0]


@pytest.fixture
def stack() -> Iterator[ExitStack]:
    with ExitStack() as opened:
        yield opened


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
        micro_batch_size=16,
        heldout_conversations=200,
        **stages,
    )


def test_batched_greedy_rollouts_match_unbatched_decoding(data: SmallConversations) -> None:
    student, stop = student_of(data, seed=1, spread=0.2), data.dialect.stop
    prompts = [data.dialect.prompt_of(data[at], "low") for at in range(6)]
    assert len({len(prompt) for prompt in prompts}) > 1
    for prompt, rollout in zip(prompts, generate_rollouts(student, prompts, stop, 12), strict=True):
        tokens = prompt.tolist()
        logprobs: list[float] = []
        while len(logprobs) < 12 and (not logprobs or tokens[-1] != stop):
            with torch.no_grad():
                log_p = student(torch.tensor([tokens])).logits[0, -1].log_softmax(0)
            tokens.append(int(log_p.argmax()))
            logprobs.append(log_p.max().item())
        assert rollout.reply.tokens.tolist() == tokens
        np.testing.assert_allclose(rollout.logprobs_t, logprobs, rtol=1e-4)


def test_prompts_carry_the_requested_reasoning_effort(data: SmallConversations) -> None:
    source = BatchSource(plan_of(), data, None)
    modes: list[Mode] = ["low", "high", "medium", "high"]
    firsts = [prompt[0] for prompt in source.prompts(modes)]
    assert firsts == [data.dialect.modes[mode] for mode in modes]


def test_batches_respect_the_length_limit(data: SmallConversations) -> None:
    lengths = np.diff(data.starts)
    longest = int(np.median(lengths))
    assert longest < lengths.max()
    limits = {"longest_conversation": longest, "heldout_conversations": 20}
    plan = plan_of().model_copy(update=limits | {"batch_conversations": len(data)})
    source = BatchSource(plan, data, None)
    assert source.plain().tokens_bt.shape[1] == source.heldout().tokens_bt.shape[1] == longest
    cramped = plan.model_copy(update={"longest_conversation": 2})
    with pytest.raises(DataError, match="0 conversations of at most 2 tokens are too few"):
        BatchSource(cramped, data, None)


def test_on_policy_stage_is_deterministic(data: SmallConversations, stack: ExitStack) -> None:
    policy = OnPolicy(tokens=1_000, max_new_tokens=12, may_shorten=False, anchor=0.3)
    plan, weights = plan_of(on_policy=policy), []
    for _ in range(2):
        student = load_student(student_of(data, seed=3), plan, stack)
        teacher = ModelTeacher(student_of(data, seed=2))
        StagedDistiller(student, plan, BatchSource(plan, data, None)).train_on_policy(teacher)
        weights.append(torch.cat([weight.flatten() for weight in student.masters.values()]))
    assert torch.equal(*weights)


def test_scoring_overlaps_with_generation(data: SmallConversations, stack: ExitStack) -> None:
    begun = Semaphore(0)

    class Watched(BatchSource):
        def prompts(self, modes: Sequence[Mode]) -> list[Ids]:
            begun.release()
            return super().prompts(modes)

    class WaitingTeacher(ModelTeacher):
        def score(self, replies: Sequence[Reply], top: int) -> list[Logprobs]:
            begun.acquire()  # this batch
            assert begun.acquire(timeout=30), "the next batch was not started meanwhile"
            begun.release()
            return super().score(replies, top)

    plan = plan_of(on_policy=OnPolicy(tokens=500, max_new_tokens=12, anchor=0.0))
    distiller = StagedDistiller(
        load_student(student_of(data, seed=3), plan, stack), plan, Watched(plan, data, None)
    )
    distiller.train_on_policy(WaitingTeacher(student_of(data, seed=2)))


def test_rescored_stage_lowers_the_heldout_loss(
    data: SmallConversations, stack: ExitStack, tmp_path: Path
) -> None:
    teacher = ModelTeacher(student_of(data, seed=4))
    scoring = Scoring("tiny", "medium", data.manifest.digest.hex(), 300, longest=100)
    scores = score_conversations(data, teacher, scoring, tmp_path / "scores")
    plan = plan_of(warm_start=WarmStart(tokens=1), rescored=Rescored(tokens=6_000))
    distiller = StagedDistiller(
        load_student(student_of(data, seed=5), plan, stack), plan, BatchSource(plan, data, scores)
    )
    distiller.warm_start()
    before = distiller.heldout_loss()
    distiller.train_rescored()
    assert distiller.heldout_loss() < 0.7 * before


def test_every_evaluation_is_an_event_and_logs_are_rate_limited(
    data: SmallConversations, stack: ExitStack, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(stages, "_LOG_INTERVAL_S", math.inf)
    events, lines = list[Event](), Mock()
    monkeypatch.setattr(stages, "_log", lines)
    plan = plan_of(warm_start=WarmStart(tokens=2_000), evaluate_every=1)
    StagedDistiller(
        load_student(student_of(data, seed=1), plan, stack),
        plan,
        BatchSource(plan, data, None),
        emit=events.append,
    ).warm_start()
    progress = [event for event in events if isinstance(event, DistillProgressed)]
    assert [event.step for event in progress] == [*range(1, len(progress) + 1)]
    assert len(progress) > 3
    logged = [call.kwargs["tokens"] for call in lines.info.call_args_list]
    assert logged == [progress[0].tokens, progress[-1].tokens]


def test_moe_student_gets_balanced_expert_loads(
    data: SmallConversations, stack: ExitStack, tmp_path: Path
) -> None:
    config = tiny_config(vocab_size=len(data.used), num_experts=8, num_layers=1, max_seq_len=64)
    write_checkpoint(tmp_path / "moe", config, initial_state(config, 0))
    plan, events = plan_of(warm_start=WarmStart(tokens=60_000)), list[Any]()
    student = stages.open_student(open_checkpoint(tmp_path / "moe"), plan, "cpu", stack)
    StagedDistiller(student, plan, BatchSource(plan, data, None), emit=events.append).warm_start()
    *_, last = (event.values for event in events if isinstance(event, Metrics))
    assert sum(key.startswith("expert_load/") for key in last) == 11
    assert 1 < last["expert_load/quantile=1.0"] < 1.5
