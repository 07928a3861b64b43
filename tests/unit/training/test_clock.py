"""The clock ends a trainer's steps, and the prefix that it states repeats them."""

from collections.abc import Callable
from dataclasses import dataclass, field

import pytest
from hypothesis import given
from hypothesis import strategies as st

from psyche_p2p.optim.optimizer import split_samples
from psyche_p2p.optim.pacer import Pacer
from psyche_p2p.training.clock import TrainerClock
from psyche_p2p.wire.messages import Prefix

ROUND = 7
RISING = [1.25, 1.5, 1.75, 2.0]
type Steps = list[tuple[slice, float]]


@dataclass
class Device:
    """A trainer whose steps take the stated times."""

    step_s: Callable[[int], float] = lambda _: 1.0
    stops_s: dict[int, float] = field(default_factory=dict)
    """The time that the node says is left, by the number of steps after which it says so."""
    weights_s: float | None = None
    """The time at which the true weights arrive; None if the round begins with them."""
    now_s: float = 0.0

    def train(self, samples: int = 48, steps: int = 48) -> tuple[Prefix, Steps]:
        clock = TrainerClock(lambda: self.now_s)
        pacer = clock.open_pacer(ROUND, lambda: self.now_s >= (self.weights_s or 0))
        parts = split_samples(samples, steps)
        taken: Steps = []

        def hear() -> None:
            if len(taken) in self.stops_s:
                clock.stop_in(ROUND, self.stops_s[len(taken)])

        def take(step: tuple[slice, float]) -> None:
            self.now_s += self.step_s(len(taken))
            taken.append(step)
            hear()

        hear()
        if self.weights_s is not None:
            for step in pacer.list_early_steps(parts):
                take(step)
            self.now_s = max(self.now_s, self.weights_s)
        for step in pacer.list_steps(parts):
            take(step)
        return pacer.prefix, taken


def list_gains(steps: Steps) -> list[float]:
    return [gain for _, gain in steps]


def test_whole_offer_is_trained_without_a_stop() -> None:
    prefix, steps = Device().train(samples=96)
    assert prefix == Prefix(96, 48)
    assert list_gains(steps) == [1.0] * 44 + RISING


def test_stop_of_another_round_is_ignored() -> None:
    clock = TrainerClock()
    clock.stop_in(ROUND - 1, 0.0)
    pacer = clock.open_pacer(ROUND, lambda: True)
    assert len(list(pacer.list_steps(split_samples(8, 8)))) == 8


@pytest.mark.parametrize("step_s", [1.0, 3.0])
def test_steps_end_in_time_and_with_rising_gains(step_s: float) -> None:
    device = Device(lambda _: step_s, stops_s={0: 30.5})
    prefix, steps = device.train()
    count = int(30 / step_s)
    assert prefix == Prefix(count, count)
    assert list_gains(steps) == [1.0] * (count - 4) + RISING


@pytest.mark.parametrize("first_slow", range(30))
def test_device_that_slows_down_is_late_by_less_than_two_steps(first_slow: int) -> None:
    device = Device(lambda step: 3.0 if step >= first_slow else 1.0, stops_s={0: 30.5})
    device.train()
    assert 30.5 - 3 <= device.now_s < 30.5 + 3


def test_one_hiccup_does_not_end_a_round_early() -> None:
    device = Device(lambda step: 8.0 if step == 5 else 1.0, stops_s={0: 30.5})
    device.train()
    assert device.now_s == 30


def test_sudden_stop_ends_the_round_after_the_current_step() -> None:
    prefix, steps = Device(stops_s={0: 100.0, 10: 0.0}).train()
    assert prefix == Prefix(samples=10, steps=14)
    assert list_gains(steps) == [1.0] * 10


def test_later_stop_adds_steps_only_until_the_gains_rise() -> None:
    assert Device(stops_s={0: 10.5, 3: 20.5}).train()[0] == Prefix(23, 23)
    assert Device(stops_s={0: 10.5, 8: 20.5}).train()[0] == Prefix(10, 10)


def test_trainer_without_any_time_takes_one_step() -> None:
    assert Device(stops_s={0: -5.0}).train()[0].samples == 1


@pytest.mark.parametrize(("weights_s", "early_steps"), [(0.0, 0), (12.5, 13), (1000.0, 40)])
def test_early_steps_last_until_the_true_weights_but_leave_a_sixth(
    weights_s: float, early_steps: int
) -> None:
    assert Device(weights_s=weights_s).train()[0] == Prefix(48, 48, early_steps)


def test_early_steps_leave_time_for_steps_on_the_true_weights() -> None:
    assert Device(weights_s=21.5, stops_s={0: 30.5}).train()[0] == Prefix(30, 30, 22)
    assert Device(weights_s=1000.0, stops_s={0: 30.5}).train()[0].early_steps == 22


def test_wait_for_the_true_weights_is_not_taken_for_a_slow_step() -> None:
    device = Device(weights_s=1000.0, stops_s={40: 960 + 6.5})
    assert device.train()[0] == Prefix(46, 46, 40)


@given(
    samples=st.integers(1, 40),
    offered_steps=st.integers(1, 16),
    steps_s=st.lists(st.floats(0, 5), min_size=16, max_size=16),
    stops_s=st.dictionaries(st.integers(0, 16), st.floats(-1, 40), max_size=4),
    weights_s=st.none() | st.floats(0, 40),
)
def test_stated_prefix_repeats_whatever_the_clock_chose(
    samples: int,
    offered_steps: int,
    steps_s: list[float],
    stops_s: dict[int, float],
    weights_s: float | None,
) -> None:
    prefix, taken = Device(steps_s.__getitem__, stops_s, weights_s).train(samples, offered_steps)
    assert 1 <= prefix.samples <= samples
    assert prefix.early_steps < len(taken) <= prefix.steps <= offered_steps

    auditor = Pacer(prefix)
    parts = split_samples(samples, offered_steps)
    early = [] if weights_s is None else list(auditor.list_early_steps(parts))
    assert [*early, *auditor.list_steps(parts)] == taken
    assert auditor.prefix == prefix
