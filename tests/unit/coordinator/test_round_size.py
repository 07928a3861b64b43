"""Adaptive local steps: round size follows transfer time, and f members cannot bias it."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import pytest

from psyche_p2p.coordinator.state.rules import MAX_TRANSFER_PERCENT
from psyche_p2p.errors import Rejected
from psyche_p2p.wire import Phase
from psyche_p2p.wire.records import OpenRound
from tests.support.coordinator.closing import close
from tests.support.coordinator.world import World, make_config

WINDOW = 4


def playing(
    percent: int, peers: int = 4, reset_interval_rounds: int = WINDOW, **sections: Any
) -> World:
    """Start a run in which all witnesses report this `transfer_percent`."""
    optimizer = {"reset_interval_rounds": reset_interval_rounds}
    config = make_config(run={"total_rounds": 1000}, optimizer=optimizer, **sections)
    world = World.start(config, peers)
    world.run_until(Phase.TRAIN)
    report_transfer(world, percent)
    return world


def report_transfer(world: World, percent: int, count: int | None = None) -> None:
    """Make the first `count` members (default: all) report this `transfer_percent` from now on."""
    members = [member.peer for member in world.state.members]
    world.transfer_percents |= dict.fromkeys(members[:count], percent)


def play(world: World, rounds: int) -> list[int]:
    """Close `rounds` rounds, and return the stretch of each round that opens."""
    sizes = []
    for _ in range(rounds):
        world.run_until(Phase.TRAIN, rounds=world.state.closed_count + 1)
        sizes.append(newest(world).stretch)
    return sizes


def newest(world: World) -> OpenRound:
    return world.state.open_rounds[-1]


def count_samples(opened: OpenRound) -> int:
    return sum(slot.batch.size for slot in opened.slots)


def test_rounds_grow_on_slow_links_and_shrink_on_fast_ones() -> None:
    """The size grows at once and halves once per window; closing round r opens round r + 2."""
    world = playing(percent=320)
    assert play(world, 12) == [1, 1, 4, 4, 4, 4, 4, 4, 4, 4, 4, 4]
    assert count_samples(newest(world)) == 4 * 24
    assert world.state.closed_rounds[-1].stretch == 4
    report_transfer(world, 200)
    assert play(world, 4) == [4, 4, 4, 4]
    report_transfer(world, 199)
    assert play(world, 4) == [4, 4, 2, 2]
    report_transfer(world, 1)
    assert play(world, 6) == [2, 2, 1, 1, 1, 1]
    assert count_samples(newest(world)) == 24


@pytest.mark.slow
@pytest.mark.parametrize("percent", [1, 150])
def test_rounds_stay_as_they_are_where_updates_come_in_time(percent: int) -> None:
    world = playing(percent)
    assert set(play(world, 12)) == {1}
    assert count_samples(newest(world)) == 24


def test_rounds_grow_without_waiting_for_the_first_window_to_end() -> None:
    assert play(playing(900, reset_interval_rounds=16), 4) == [1, 1, 8, 8]


def test_no_round_has_more_than_sixteen_times_the_usual_samples() -> None:
    world = playing(MAX_TRANSFER_PERCENT, reset_interval_rounds=1)
    assert play(world, 3) == [16, 16, 16]


@pytest.mark.parametrize(("limit", "expected"), [(1, 1), (3, 2), (4, 4)])
def test_max_stretch_limits_the_round_size(limit: int, expected: int) -> None:
    world = playing(MAX_TRANSFER_PERCENT, reset_interval_rounds=1, rounds={"max_stretch": limit})
    assert play(world, 3) == [expected] * 3


@pytest.mark.slow
@pytest.mark.parametrize(("peers", "faulty"), [(4, 1), (7, 2)])
@pytest.mark.parametrize(("honest", "expected"), [(1, 1), (120, 1), (280, 2)])
@pytest.mark.parametrize("false_percent", [0, 1, MAX_TRANSFER_PERCENT])
def test_f_byzantine_witnesses_cannot_change_the_round_size(
    peers: int, faulty: int, honest: int, expected: int, false_percent: int
) -> None:
    world = playing(honest, peers)
    report_transfer(world, false_percent, faulty)
    assert play(world, 12)[-1] == expected


def test_transfer_percent_is_covered_by_the_witness_signature() -> None:
    world = playing(percent=1)
    command = close(world)
    first, *others = command.witnessings
    false = replace(command, witnessings=(replace(first, transfer_percent=900), *others))
    with pytest.raises(Rejected, match="did not sign this Attestation"):
        world.decide(false)


def test_excessive_transfer_percent_is_rejected_and_never_proposed() -> None:
    world = playing(percent=1)
    witness = world.state.members[0].peer
    world.transfer_percents[witness] = MAX_TRANSFER_PERCENT + 1
    command = close(world)
    assert len(command.witnessings) == 3
    first, *others = command.witnessings
    false = replace(first, transfer_percent=MAX_TRANSFER_PERCENT + 1)
    with pytest.raises(Rejected, match=r"reports 16384% transfer time, at most 16383% are allowed"):
        world.decide(replace(command, witnessings=(false, *others)))


@pytest.mark.parametrize(("longest_s", "expected"), [(29.0, 1), (31.0, 2)])
def test_round_does_not_grow_if_stragglers_would_miss_the_deadline(
    longest_s: float, expected: int
) -> None:
    """Rounds take 10 s: larger ones would take 15, and stragglers have twice as long."""
    world = playing(280, rounds={"max_round_train_s": longest_s})
    for _ in range(6):
        world.wait(10)
        assert world.step()
    assert newest(world).stretch == expected


def test_rounds_shrink_at_once_after_a_deadline() -> None:
    """Otherwise trainers slower than those for which rounds grew would never finish one."""
    world = playing(320)
    assert play(world, 7)[-1] == 4
    world.wait(60)
    assert play(world, 2) == [2, 2]


def test_rounds_do_not_grow_with_distillation() -> None:
    world = playing(320, distillation={"enabled": True, "targets_wait_s": 10.0})
    assert set(play(world, 8)) == {1}


def test_new_epoch_keeps_the_round_size() -> None:
    world = playing(280, rounds={"epoch_s": 100.0})
    assert play(world, 6)[-1] == 2
    for _ in range(2):
        world.wait(50)
        assert world.step()
    world.run_until(Phase.COOLDOWN)
    world.run_until(Phase.TRAIN)
    assert {opened.stretch for opened in world.state.open_rounds} == {2}
