"""The size that a witness asks for, given its own measurements of the exchange."""

from dataclasses import replace

import pytest

from psyche_p2p.coordinator import rules_of
from psyche_p2p.member.round_size import (
    Exchange,
    RoundSizer,
    choose_growth,
    measure_transfer_ms,
    predict_size,
)
from tests.support.coordinator.world import make_config
from tests.unit.coordinator.test_round_size import TRAIN_MS, start

RULES = rules_of(
    make_config(
        optimizer={"name": "muloco"},
        rounds={"max_batch_growth": 32, "max_round_train_s": 300.0},
        run={"total_rounds": 10_000},
        committee={"audit_fraction": 0.0},
    )
)
SECOND_MS = 1000
"""The training time of a round of the configured size, with `RULES`."""


@pytest.mark.parametrize(
    ("exchange", "growth", "early_steps"),
    [
        pytest.param(Exchange(110, 110), 1, 0, id="a fast link"),
        pytest.param(Exchange(500, 50), 3, 0, id="a slow host: six exchanges"),
        pytest.param(Exchange(500, 400), 3, 5, id="below the floor: six exchanges"),
        pytest.param(Exchange(2000, 1500), 8, 10, id="a quarter of the limit"),
        pytest.param(Exchange(10_000, 8000), 20, 20, id="two exchanges"),
        pytest.param(Exchange(40_000, 30_000), 32, 24, id="the limit"),
        pytest.param(Exchange(190_000, 150_000), 10, 24, id="the deadline"),
    ],
)
def test_size_at_which_a_run_settles(exchange: Exchange, growth: int, early_steps: int) -> None:
    assert predict_size(RULES, lambda each: each * SECOND_MS, exchange) == (growth, early_steps)


@pytest.mark.parametrize(
    ("exchange", "growth"),
    [
        pytest.param(Exchange(110, 110), 1, id="a fast link"),
        pytest.param(Exchange(2000, 1500), 12, id="six exchanges"),
        pytest.param(Exchange(10_000, 8000), 24, id="the target"),
        pytest.param(Exchange(14_000, 12_000), 28, id="two exchanges"),
    ],
)
def test_only_slow_connections_use_the_room_of_a_target(exchange: Exchange, growth: int) -> None:
    rules = replace(RULES, target_growth=24)
    assert predict_size(rules, lambda each: each * SECOND_MS, exchange)[0] == growth


def test_round_of_one_local_step_grows_to_take_an_early_one() -> None:
    rules = replace(RULES, local_steps=1, max_growth=4)
    assert predict_size(rules, lambda each: each * SECOND_MS, Exchange(400, 300)) == (2, 1)


@pytest.mark.parametrize(("permille", "early_ms"), [(0, 12_000), (200, 7000), (500, 0)])
def test_early_steps_cover_what_the_audit_turn_leaves(permille: int, early_ms: int) -> None:
    rules = replace(RULES, audit_permille=permille)
    assert choose_growth(rules, 20, 20 * SECOND_MS, Exchange(10_000, 8000)) == (20, early_ms)


def test_run_without_overlap_trains_for_six_exchanges() -> None:
    waiting = replace(RULES, may_overlap=False)
    assert choose_growth(waiting, 1, SECOND_MS, Exchange(2000, 1500)) == (12, 0)


@pytest.mark.parametrize(
    ("total_ms", "growth"), [(8000, 16), (9000, 20), (10_500, 20), (11_000, 22)]
)
def test_size_that_is_about_right_stays(total_ms: int, growth: int) -> None:
    assert choose_growth(RULES, 20, 20 * SECOND_MS, Exchange(total_ms, 5000))[0] == growth


@pytest.mark.parametrize(("last_ms", "counted_ms"), [(200, 200), (300, 300), (1900, 300)])
def test_f_slow_downloads_count_for_no_more_than_the_others(last_ms: int, counted_ms: int) -> None:
    """The last update arrives with the second, queues behind it, or is served slowly on purpose."""
    opened = start(peers=4).world.state.open_rounds[0]
    assert measure_transfer_ms(opened, [100, 200, last_ms]) == counted_ms


def list_exchanges_ms(transfers_ms: list[int], closing_ms: int = 0) -> list[int | None]:
    """Return the exchange that a witness states in each round."""
    state = start("muloco").world.state
    sizer = RoundSizer()
    wanted = []
    for transfer_ms in transfers_ms:
        size = sizer.choose(state, transfer_ms)
        wanted.append(None if size is None else size.exchange_ms)
        sizer.record(state.sizing.bits, transfer_ms, closing_ms)
    return wanted


def test_estimate_ignores_a_slow_start_rises_by_a_quarter_and_falls_halfway() -> None:
    assert list_exchanges_ms([9000, 1000, 50_000, 250]) == [None, 1000, 1250, 750]


def test_estimate_follows_a_lasting_jump_from_its_second_round() -> None:
    assert list_exchanges_ms([100, 100, 9000, 9000]) == [None, 100, 125, 4562]


def test_a_long_first_transfer_sizes_the_next_round() -> None:
    assert list_exchanges_ms([40_000]) == [40_000]


def test_reducers_that_delay_every_close_add_at_most_two_transfers_and_a_second() -> None:
    assert list_exchanges_ms([1000] * 8, closing_ms=10**6)[-1] == 4000


def test_rounds_grow_further_if_the_wait_would_cost_what_a_slow_machine_adds() -> None:
    growths = []
    for slow_speed in (1000, 100):
        run = start("muloco", fixed_ms=TRAIN_MS, rounds={"global_batch_size": 12})
        run.world.speeds = {run.world.state.members[0].peer: slow_speed}
        run.play(14)
        growths.append(round(run.world.state.planned_ms / TRAIN_MS))
    equal, unequal = growths
    assert equal == 6
    assert unequal >= 9
