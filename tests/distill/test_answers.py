"""What a run's model says: where it stands in a sample, and by which numbers it was drawn."""

from __future__ import annotations

import numpy as np
import pytest
import torch

from psyche_p2p.config.schema import AnswersConfig
from psyche_p2p.distill.on_policy import (
    Doubt,
    choose_tokens,
    draw_numbers,
    find_starts,
    join_answers,
    measure_answers,
    pose_questions,
)
from psyche_p2p.distill.stats import AnswerStats
from psyche_p2p.ids import BatchInterval, RoundIndex, RunId

RUN = RunId(bytes(32))
GIVEN, PADDING = ~7, ~0
DATA = torch.tensor([[GIVEN, GIVEN, 5, 6, 7], [3, 4, 5, 6, 7], [GIVEN, PADDING, PADDING, -1, -1]])
SAID = torch.tensor([[0, 0, 8, 2, 9], [0, 1, 2, 3, 2], [0, 0, 0, 0, 0]])


def test_questions_say_for_how_long_to_think_and_are_asked_again() -> None:
    low, medium, high = 11, 12, 13
    data = torch.tensor([[~1, ~medium, ~sample, ~low, high, 5] for sample in range(2000)])
    data[7, 1] = ~9
    data[7, 3] = ~9  # says nothing of it
    phases = [
        {"until_round": 10, "low": 0.7, "medium": 0.3},
        {"until_round": 20, "medium": 0.2, "high": 0.6, "replies": 2},
    ]
    config = AnswersConfig.model_validate(
        {"thinking": phases, "thinking_tokens": (low, medium, high)}
    )
    batch = BatchInterval(4, 2004)

    def pose(index: int) -> torch.Tensor:
        return pose_questions(data, RUN, RoundIndex(index), batch, config)

    first, last = pose(9), pose(10)
    assert (first[7] == data[7]).all()
    asked = torch.cat([~first[:7, 1], ~first[8:, 1]])
    assert torch.bincount(asked)[low:].tolist() == pytest.approx([1400, 600], abs=80)
    assert (first[:, 2:] == data[:, 2:]).all()
    assert (last[::2] == last[1::2]).all()
    assert (last[::2, 2:] == data[::2, 2:]).all()
    assert torch.bincount(~last[:, 1])[medium:].tolist() == pytest.approx([500, 1500], abs=120)
    assert (pose(10_000)[:, 2] == last[:, 2]).all(), "the last phase never ends"
    assert (pose(11) != last).any()
    assert (pose_questions(data, RUN, RoundIndex(0), batch, AnswersConfig()) == data).all()


def test_an_answer_begins_where_the_data_begins_to_count() -> None:
    assert find_starts(DATA, AnswersConfig()).tolist() == [2, 1, 5]
    assert find_starts(DATA, AnswersConfig(prompt_tokens=3)).tolist() == [3, 3, 3]


def test_prompts_are_the_datas_and_only_answers_count() -> None:
    assert join_answers(DATA, SAID, AnswersConfig()).tolist() == [
        [GIVEN, GIVEN, 8, 2, 9],
        [~3, 1, 2, 3, 2],
        [GIVEN, PADDING, PADDING, -1, -1],
    ]


def test_nothing_counts_after_the_token_that_ends_an_answer() -> None:
    assert join_answers(DATA, SAID, AnswersConfig(stop_token=2)).tolist() == [
        [GIVEN, GIVEN, 8, 2, PADDING],
        [~3, 1, 2, PADDING, PADDING],
        [GIVEN, PADDING, PADDING, -1, -1],
    ]


def test_answers_are_counted_by_how_long_the_model_was_to_think() -> None:
    low, medium, high, stop = 11, 12, 13, 2
    joined = torch.tensor(
        [
            [~high, GIVEN, 8, low, stop, PADDING],
            [~high, GIVEN, 8, 9, 8, 0],
            [GIVEN, ~low, ~medium, 8, stop, PADDING],
            [~low, GIVEN, GIVEN, PADDING, PADDING, PADDING],  # nothing was asked
        ]
    )
    asks = {"thinking": [{"until_round": 1, "low": 1.0}], "thinking_tokens": (low, medium, high)}
    config = AnswersConfig.model_validate({"stop_token": stop} | asks)
    assert measure_answers(joined, config) == AnswerStats(
        ("low", "high"), (1, 2), (2.0, 3.5), 2 / 3
    )
    assert measure_answers(joined, AnswersConfig()) == AnswerStats(("any",), (3,), (3.0,), 0)


def test_numbers_are_the_samples_own_and_spread_evenly() -> None:
    numbers = draw_numbers(RUN, RoundIndex(3), BatchInterval(4, 8), 5000)
    assert numbers.shape == (4, 5000)
    assert 0 <= numbers.min() < numbers.max() < 1
    np.testing.assert_allclose(numbers.mean(axis=1), 0.5, atol=0.02)
    one = draw_numbers(RUN, RoundIndex(3), BatchInterval(6, 7), 10)
    assert (numbers[2:3, :10] == one).all()
    assert (numbers[:, 0] != draw_numbers(RUN, RoundIndex(4), BatchInterval(4, 8), 1)[:, 0]).all()


def test_tokens_come_as_often_as_they_are_likely() -> None:
    probabilities = torch.tensor([0.5, 0.2, 0.0, 0.3])
    numbers = torch.from_numpy(draw_numbers(RUN, RoundIndex(0), BatchInterval(0, 1), 20_000)[0])
    drawn = choose_tokens(probabilities.log().expand(len(numbers), -1), numbers)[:, 0]
    shares = torch.bincount(drawn, minlength=4) / len(drawn)
    torch.testing.assert_close(shares, probabilities, atol=0.015, rtol=0)
    assert shares[2] == 0


@pytest.mark.parametrize("noise", [0.0, 0.01])
@pytest.mark.parametrize("sureness", [1, 3, 10])
def test_whoever_draws_again_is_told_from_rounding(noise: float, sureness: float) -> None:
    generator = torch.Generator().manual_seed(0)
    logs = (sureness * torch.randn(4000, 50, generator=generator)).log_softmax(dim=1)
    others = (logs + noise * torch.randn(logs.shape, generator=generator)).log_softmax(dim=1)
    mine, again = (
        torch.from_numpy(draw_numbers(RUN, RoundIndex(one), BatchInterval(0, 1), len(logs))[0])
        for one in (0, 1)
    )
    honest, lying = Doubt(), Doubt()
    honest.look(others, choose_tokens(logs, mine)[:, 0], mine)
    lying.look(others, choose_tokens(logs, again)[:, 0], mine)
    assert honest.share == 0
    assert lying.share == pytest.approx(1, abs=0.1)
