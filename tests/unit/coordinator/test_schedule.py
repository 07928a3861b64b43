"""Learning rate schedules as float32 bits."""

import math
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from psyche_p2p.common.errors import ConfigError
from psyche_p2p.coordinator.state.rules import Rules, rules_of
from psyche_p2p.coordinator.state.schedule import (
    compute_learning_rate_bits,
    learning_rate_from_bits,
    learning_rate_to_bits,
)
from tests.support.coordinator.world import make_config


def rules(total: int = 100, **schedule: Any) -> Rules:
    run = {"total_rounds": total}
    return rules_of(make_config(run=run, schedule={"learning_rate": 2e-3} | schedule))


def rate(of: Rules, round_index: int) -> float:
    samples = range(24 * round_index, 24 * (round_index + 1))
    return learning_rate_from_bits(compute_learning_rate_bits(of, samples))


def test_warm_up_is_linear_and_reaches_the_peak() -> None:
    of = rules(kind="constant", warmup_rounds=4)
    expected = [0.25, 0.5, 0.75, 1.0, 1.0]
    assert [rate(of, index) for index in range(5)] == [
        pytest.approx(2e-3 * share, rel=1e-7) for share in expected
    ]


@given(st.integers(2, 5000), st.data())
def test_the_cosine_agrees_with_the_math_library(total: int, data: st.DataObject) -> None:
    round_index = data.draw(st.integers(0, total - 1))
    of = rules(total, kind="cosine", final_ratio=0.1)
    share = 0.1 + 0.9 * (1 + math.cos(math.pi * round_index / total)) / 2
    assert rate(of, round_index) == pytest.approx(2e-3 * share, rel=2**-23)


@pytest.mark.parametrize("kind", ["linear", "cosine", "warmup_stable_decay"])
def test_decay_never_rises_again(kind: str) -> None:
    decay = {"decay_rounds": 30} if kind == "warmup_stable_decay" else {}
    of = rules(kind=kind, warmup_rounds=10, final_ratio=0.1, **decay)
    rates = [rate(of, index) for index in range(10, 400)]
    assert rates == sorted(rates, reverse=True)
    assert rates[-1] == pytest.approx(2e-4, rel=1e-7)
    assert rates[90] == rates[-1]


@given(st.integers(1, 50), st.data())
def test_every_schedule_has_a_rate_for_every_round(total: int, data: st.DataObject) -> None:
    """Includes schedules without decay rounds, and those that consist only of warmup."""
    kind = data.draw(st.sampled_from(["constant", "linear", "cosine", "warmup_stable_decay"]))
    warmup = data.draw(st.integers(0, total))
    is_decaying = kind == "warmup_stable_decay"
    decay = data.draw(st.integers(0, total - warmup)) if is_decaying else 0
    of = rules(total, kind=kind, warmup_rounds=warmup, decay_rounds=decay)
    rates = [rate(of, index) for index in range(total + 3)]
    assert all(0 < value <= 2.01e-3 for value in rates)
    if warmup:
        assert rates[:warmup] == sorted(rates[:warmup])


def test_rate_follows_the_tokens_and_not_the_round() -> None:
    of = rules(kind="linear", warmup_rounds=4, final_ratio=0.0)
    parts = (range(48), range(48, 1248), range(1248, 1249))
    rates = [learning_rate_from_bits(compute_learning_rate_bits(of, part)) for part in parts]
    assert rates == pytest.approx([1e-3, 2e-3, 1e-3], rel=1e-7)


@given(st.floats(min_value=2.0**-140, max_value=2.0**60, width=32))
def test_learning_rate_bits_round_trip(number: float) -> None:
    assert learning_rate_from_bits(learning_rate_to_bits(number)) == number


@pytest.mark.parametrize("number", [-1.0, -0.0, math.inf, -math.inf, math.nan])
def test_bits_of_no_learning_rate_are_refused(number: float) -> None:
    with pytest.raises(ConfigError, match="bit pattern"):
        learning_rate_from_bits(learning_rate_to_bits(number))


@pytest.mark.parametrize("bits", [-1, 1 << 32, 1 << 70])
def test_bits_out_of_range_are_refused(bits: int) -> None:
    with pytest.raises(ConfigError):
        learning_rate_from_bits(bits)
