"""Anchors, repeated prompts and the reasoning effort follow from a sample's place in the data."""

from collections import Counter
from typing import Any

import numpy as np
import pytest

from psyche_p2p.annotators.curriculum import apply_curriculum, measure_format
from psyche_p2p.annotators.teachers import Reply
from psyche_p2p.config import DataConfig, RunConfig
from psyche_p2p.config.schema import ObjectiveConfig
from psyche_p2p.data.prepare.prompts import PromptRow, decode_conversation

LOW, MEDIUM, HIGH = 1, 2, 3
STOP, ANSWER = 8, 9
LENGTH = 10
PHASES = [
    {"until_tokens": 1000 * LENGTH, "low": 0.7, "medium": 0.3},
    {"until_tokens": 2000 * LENGTH, "high": 1.0, "rollouts_per_prompt": 2},
]


def make_config(**keys: Any) -> RunConfig:
    objective = ObjectiveConfig(
        reasoning_effort_tokens=(LOW, MEDIUM, HIGH), stop_tokens=(STOP,), **keys
    )
    data = DataConfig(sequence_length=LENGTH, answer_token_id=ANSWER)
    return RunConfig.model_construct(objective=objective, data=data)  # type: ignore[call-arg]


def plan(config: RunConfig, first: int, count: int) -> list[PromptRow]:
    """Each prompt has an effort, its sample's number from 100 on, and an effort's word again."""
    rows = [
        PromptRow(np.array([MEDIUM, 100 + at, MEDIUM]), {}, np.array([7]))
        for at in range(first, first + count)
    ]
    return [row for row in apply_curriculum(config, rows, first) if row is not None]


def test_efforts_follow_the_phase_of_the_position_in_tokens_whatever_the_batch() -> None:
    config = make_config(reasoning_effort=PHASES)
    rows = plan(config, 0, 3000)
    efforts = [int(row.tokens[0]) for row in rows]
    early = Counter(efforts[:1000])
    assert early[LOW] == pytest.approx(700, abs=50)
    assert early[HIGH] == 0
    assert set(efforts[1000:]) == {HIGH}, "the last phase never ends"
    assert [int(row.tokens[0]) for row in plan(config, 990, 20)] == efforts[990:1010]
    assert {int(row.tokens[2]) for row in rows} == {MEDIUM}, "the user's words stay"


def test_late_prompts_get_two_rollouts_and_every_seventh_sample_keeps_its_reply() -> None:
    rows = plan(make_config(reasoning_effort=PHASES, anchor_every=7), 1001, 8)
    assert [int(row.tokens[1]) - 1100 for row in rows] == [1, 2, 2, 4, 4, 6, 7, 8]
    assert [at for at, row in enumerate(rows, 1001) if row.reply is not None] == [1007]
    assert rows[6].tokens[0] == MEDIUM, "an anchor's reply was written for its own effort"


def test_valid_rollouts_have_one_answer_and_end_their_turn() -> None:
    rows = [[LOW, 5, ANSWER, STOP], [LOW, STOP], [HIGH, ANSWER, ANSWER, STOP], [HIGH, ANSWER, 5]]
    replies = [Reply(np.array(row), 1) for row in rows]
    assert measure_format(make_config(reasoning_effort=PHASES), replies) == {
        "rollouts_valid_ratio": 0.25,
        "rollouts/mode=low": 2,
        "rollout_tokens/mode=low": 2,
        "rollouts/mode=high": 2,
        "rollout_tokens/mode=high": 2.5,
    }
    assert list(measure_format(make_config(), replies)) == ["rollouts_valid_ratio"]


@pytest.mark.parametrize("sample", [[5, 6, 7], [~5, ~6], [~5, 6, ~7, 8]])
def test_only_a_single_conversation_is_a_prompt(sample: list[int]) -> None:
    assert decode_conversation(np.array(sample)) is None
    row = decode_conversation(np.array([~5, ~6, 7, 0, ~0]))
    assert row is not None
    assert row.reply is not None
    assert (row.tokens.tolist(), row.reply.tolist()) == ([5, 6], [7, 0])
