"""Shares of a round: by speed, within the speed cap and the deadline."""

from dataclasses import replace
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from psyche_p2p.coordinator import rules_of
from psyche_p2p.coordinator.assignment import plan_round
from psyche_p2p.coordinator.shares import (
    Cost,
    compute_speed_cap,
    divide,
    estimate_alone_ms,
    list_sharing,
)
from psyche_p2p.crypto.identity import Identity
from psyche_p2p.wire import Phase
from psyche_p2p.wire.messages import RoundSize
from psyche_p2p.wire.records import Member, MemberStatus
from tests.support.coordinator.invited import (
    close_rounds,
    make_admit,
    withdraw,
)
from tests.support.coordinator.world import World, identity, make_config, make_join

FAST = 100_000
costs = st.builds(Cost, st.integers(1, 500), st.integers(0, 500), st.integers(1, 8))


def by_speed(samples: int, **more: Any) -> dict[str, Any]:
    sizes = {"global_batch_size": samples}
    return {"equal_batches": False, **sizes, **more}


def start(speeds: list[int], samples: int, optimizer: str = "adamw", **rounds: Any) -> World:
    """Begin a run whose founders have these speeds, in tokens per second."""
    config = make_config(
        run={"total_rounds": 200}, rounds=by_speed(samples, **rounds), optimizer={"name": optimizer}
    )
    joins = {index: make_join(tokens_per_s=speed) for index, speed in enumerate(speeds, 1)}
    world = World.start(config, joins)
    world.speeds = {identity(index).peer_id: speed for index, speed in enumerate(speeds, 1)}
    world.run_until(Phase.TRAIN)
    return world


def samples_of(world: World, key: Identity) -> int:
    slots = world.state.open_rounds[-1].slots
    return sum(slot.batch.size for slot in slots if slot.trainer == key.peer_id)


def shares(world: World) -> list[int]:
    return [samples_of(world, identity(index + 1)) for index in range(len(world.speeds))]


def member_of(world: World, key: Identity) -> Member:
    member = world.state.find_member(key.peer_id)
    assert member is not None
    return member


@given(st.integers(1, 60), st.lists(costs, min_size=1, max_size=6), st.integers(0, 20_000))
def test_division_equals_dealing_each_sample_to_the_first_to_finish(
    total: int, trainers: list[Cost], most_us: int
) -> None:
    dealt = [0] * len(trainers)
    for _ in range(total):
        time_us, first = min(
            (cost.compute_time_us(dealt[index] + 1), index) for index, cost in enumerate(trainers)
        )
        if time_us <= most_us:
            dealt[first] += 1
    assert divide(total, trainers, most_us) == dealt


@pytest.mark.slow
@pytest.mark.parametrize(
    ("speeds", "samples", "expected"),
    [
        ([3000, 3000, 100], 61, [30, 30, 1]),
        ([3000, 3000, 95], 60, [30, 30, 1]),  # 5% too slow is worth the wait
        ([3000, 3000, 100], 12, [6, 6, 0]),
        ([1600, 400, 100], 42, [32, 8, 2]),
        ([3000, 3000, 0], 12, [4, 4, 4]),
        ([0, 0, 0], 12, [4, 4, 4]),
        ([2**63 - 1, 1], 12, [12, 0]),
    ],
)
def test_shares_follow_speeds(speeds: list[int], samples: int, expected: list[int]) -> None:
    world = start(speeds, samples)
    assert shares(world) == expected
    close_rounds(world, 3)
    assert shares(world) == expected


@pytest.mark.slow
@pytest.mark.parametrize(
    ("speeds", "ratio", "expected"),
    [
        ([1, 1, 1, 1000], 5, [5, 5, 5, 25]),
        ([1, 1, 1, 1000], 1, [10, 10, 10, 10]),
        ([1, 1, 1, 37], 0, [1, 1, 1, 37]),
        ([1, 1, 19, 19], 5, [1, 1, 19, 19]),
        ([1, 1, 38], 5, [1, 1, 38]),
        ([1, 1, 1, 1, 1, 1000, 1000], 3, [4, 4, 4, 4, 4, 12, 12]),
    ],
    ids=["liar", "least ratio", "lifted", "two fast", "f is 0", "two liars"],
)
def test_speed_counts_up_to_a_multiple_of_an_honest_one(
    speeds: list[int], ratio: int, expected: list[int]
) -> None:
    world = start([1000 * speed for speed in speeds], sum(expected), max_speed_ratio=ratio)
    assert shares(world) == expected


@pytest.mark.parametrize(("honest", "liars"), [(3, 1), (3, 2), (4, 3)])
def test_minority_that_understates_its_speed_caps_nobody(honest: int, liars: int) -> None:
    world = start([100] * liars + [2000] * honest, liars + 20 * honest)
    assert shares(world) == [1] * liars + [20] * honest


@pytest.mark.parametrize(
    ("audit_permille", "owners_speed", "cap"), [(50, 1, 5), (50, 30, 30), (0, 1, None)]
)
def test_cap_spares_the_owners_speed_and_a_run_without_audits(
    audit_permille: int, owners_speed: int, cap: int | None
) -> None:
    rules = replace(rules_of(make_config()), audit_permille=audit_permille)
    assert compute_speed_cap(rules, [owners_speed, 1, 1, 1], 1, owners_speed) == cap


def test_false_speed_does_not_make_the_run_seem_slower_than_one_machine() -> None:
    def time_alone_ms(speed: int) -> int | None:
        state = start([1000, 1000, 1000, speed], 40).state
        return estimate_alone_ms(state, plan_round(state, list_sharing(state)))

    assert time_alone_ms(1_000_000) == time_alone_ms(5000) != time_alone_ms(4000)


def test_trainer_without_a_slot_witnesses_and_stays() -> None:
    world = start([3000, 3000, 100], 12)
    close_rounds(world, 20)
    assert member_of(world, identity(3)).status is MemberStatus.ACTIVE
    assert identity(3).peer_id in world.state.open_rounds[-1].committee


def test_slow_trainer_gets_a_sample_where_latency_hides_it() -> None:
    """Training is planned for 26 ms, a round takes a second, and the slow sample 427 ms."""
    world = start([30_000, 30_000, 300], 12)
    assert shares(world) == [6, 6, 0]
    world.wanted_sizes = dict.fromkeys(world.speeds, RoundSize(1, 4, exchange_ms=1000))
    close_rounds(world, 2)
    assert shares(world) == [6, 6, 1]


def test_optimizer_step_counts_against_a_share() -> None:
    config = make_config(rounds=by_speed(12))
    world = World.start(config, {1: make_join(), 2: make_join(step_ms=4 * 128)})
    world.run_until(Phase.TRAIN)
    assert [samples_of(world, identity(index)) for index in (1, 2)] == [8, 4]
    assert world.state.open_rounds[-1].planned_ms == 8 * 128


@pytest.mark.parametrize(
    ("samples", "growth", "expected"), [(16, 1, 16), (16, 2, 18), (17, 2, 17), (100, 2, 100)]
)
def test_batch_that_may_grow_is_rounded_up_if_trainers_would_idle(
    samples: int, growth: int, expected: int
) -> None:
    world = start([1010, 1000, 990], samples, max_batch_growth=growth)
    assert sum(shares(world)) == expected


@pytest.mark.parametrize(
    ("speeds", "expected"), [([32], [10]), ([32, 16, 1], [10, 5, 0]), ([2, 1], [1, 0])]
)
def test_round_shrinks_to_fit_its_deadline_but_keeps_a_sample(
    speeds: list[int], expected: list[int]
) -> None:
    """Two thirds of the deadline are 40 s, and a sample has 128 tokens."""
    assert shares(start(speeds, 24)) == expected


def test_local_steps_shrink_with_the_samples_when_only_a_laptop_is_left() -> None:
    world = start([30_000, 32], 40, optimizer="muloco")
    assert world.state.open_rounds[-1].local_steps == 8
    withdraw(world, identity(1))
    close_rounds(world, 2)
    assert shares(world) == [0, 10]
    assert world.state.open_rounds[-1].local_steps == 2


def test_idle_trainer_gets_work_by_restating_its_speed() -> None:
    world = start([1000, 1], 12)
    world.wait(1)
    idle = world.state.find_member(identity(2).peer_id)
    assert idle is not None
    world.decide(make_admit(world, identity(2), idle.join.ticket))
    close_rounds(world, 1)
    assert shares(world) == [6, 6]
    assert not world.state.applicants


def test_slow_trainer_has_time_when_the_fast_one_leaves() -> None:
    world = start([30_000, 1000], 62)
    close_rounds(world, 4)
    withdraw(world, identity(1))
    close_rounds(world, 4)  # the first two take over the missing batches
    assert shares(world) == [0, 62]
    assert world.state.planned_ms == 62 * 128


def test_share_follows_the_reported_speed() -> None:
    world = start([1000] * 4, 24)
    world.speeds[identity(1).peer_id] = FAST
    close_rounds(world, 3)
    assert samples_of(world, identity(1)) > 12
