"""On-policy rollouts: their prompts, and their place in a sample."""

from __future__ import annotations

import pytest
import torch

from psyche_p2p.annotators.on_policy import (
    find_starts,
    join_rollouts,
    measure_rollouts,
    prepare_prompts,
)
from psyche_p2p.common.ids import BatchInterval, RoundIndex, RunId
from psyche_p2p.config.schema import OnPolicyConfig

RUN = RunId(bytes(32))
GIVEN, PADDING = ~7, ~0
DATA = torch.tensor([[GIVEN, GIVEN, 5, 6, 7], [3, 4, 5, 6, 7], [GIVEN, PADDING, PADDING, -1, -1]])
ROLLOUTS = torch.tensor([[0, 0, 8, 2, 9], [0, 1, 2, 3, 2], [0, 0, 0, 0, 0]])


def test_prompts_follow_the_phase_in_effort_and_repeats() -> None:
    low, medium, high = 11, 12, 13
    data = torch.tensor([[~1, ~medium, ~sample, ~low, high, 5] for sample in range(2000)])
    data[7, 1] = ~9
    data[7, 3] = ~9  # no effort token
    phases = [
        {"until_round": 10, "low": 0.7, "medium": 0.3},
        {"until_round": 20, "medium": 0.2, "high": 0.6, "rollouts_per_prompt": 2},
    ]
    config = OnPolicyConfig.model_validate(
        {"reasoning_effort": phases, "reasoning_effort_tokens": (low, medium, high)}
    )
    batch = BatchInterval(4, 2004)

    def prepare(index: int) -> torch.Tensor:
        return prepare_prompts(data, RUN, RoundIndex(index), batch, config)

    first, last = prepare(9), prepare(10)
    assert (first[7] == data[7]).all()
    efforts = torch.cat([~first[:7, 1], ~first[8:, 1]])
    assert torch.bincount(efforts)[low:].tolist() == pytest.approx([1400, 600], abs=80)
    assert (first[:, 2:] == data[:, 2:]).all()
    assert (last[::2] == last[1::2]).all()
    assert (last[::2, 2:] == data[::2, 2:]).all()
    assert torch.bincount(~last[:, 1])[medium:].tolist() == pytest.approx([500, 1500], abs=120)
    assert (prepare(10_000)[:, 2] == last[:, 2]).all(), "the last phase never ends"
    assert (prepare(11) != last).any()
    assert (prepare_prompts(data, RUN, RoundIndex(0), batch, OnPolicyConfig()) == data).all()


def test_rollout_starts_at_the_first_unmasked_token() -> None:
    assert find_starts(DATA, OnPolicyConfig()).tolist() == [2, 1, 5]
    assert find_starts(DATA, OnPolicyConfig(prompt_tokens=3)).tolist() == [3, 3, 3]


def test_prompts_are_kept_and_masked() -> None:
    assert join_rollouts(DATA, ROLLOUTS, OnPolicyConfig()).tolist() == [
        [GIVEN, GIVEN, 8, 2, 9],
        [~3, 1, 2, 3, 2],
        [GIVEN, PADDING, PADDING, -1, -1],
    ]


def test_tokens_after_the_stop_token_are_masked() -> None:
    assert join_rollouts(DATA, ROLLOUTS, OnPolicyConfig(stop_token=2)).tolist() == [
        [GIVEN, GIVEN, 8, 2, PADDING],
        [~3, 1, 2, PADDING, PADDING],
        [GIVEN, PADDING, PADDING, -1, -1],
    ]


def test_rollout_stats_are_grouped_by_reasoning_effort() -> None:
    low, medium, high, stop = 11, 12, 13, 2
    joined = torch.tensor(
        [
            [~high, GIVEN, 8, low, stop, PADDING],
            [~high, GIVEN, 8, 9, 8, 0],
            [GIVEN, ~low, ~medium, 8, stop, PADDING],
            [~low, GIVEN, GIVEN, PADDING, PADDING, PADDING],  # no rollout
        ]
    )
    curriculum = {
        "reasoning_effort": [{"until_round": 1, "low": 1.0}],
        "reasoning_effort_tokens": (low, medium, high),
    }
    config = OnPolicyConfig.model_validate({"stop_token": stop} | curriculum)
    assert measure_rollouts(joined, config) == {
        "rollouts_finished_ratio": 2 / 3,
        "rollouts/mode=low": 1,
        "rollouts/mode=high": 2,
        "rollout_tokens/mode=low": 2.0,
        "rollout_tokens/mode=high": 3.5,
    }
    assert measure_rollouts(joined, OnPolicyConfig()) == {
        "rollouts_finished_ratio": 0,
        "rollouts/mode=any": 3,
        "rollout_tokens/mode=any": 3.0,
    }


def test_finished_rollout_has_exactly_one_answer() -> None:
    answer, stop = 9, 2
    joined = torch.tensor([[GIVEN, *reply, stop] for reply in ([8, 9], [8, 8], [9, 9], [9, 8])])
    metrics = measure_rollouts(joined, OnPolicyConfig(stop_token=stop), answer)
    assert metrics["rollouts_finished_ratio"] == 0.5
