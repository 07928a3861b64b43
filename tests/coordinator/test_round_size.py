"""How large rounds are: as members' lines need it, whatever a few of them say."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import pytest

from psyche_p2p.coordinator.assignment import MAX_STRETCH
from psyche_p2p.coordinator.state.rules import MAX_TRANSFER_PERCENT
from psyche_p2p.errors import Rejected
from psyche_p2p.wire import Phase
from psyche_p2p.wire.records import OpenRound
from tests.coordinator.closing import close
from tests.coordinator.world import World, make_config

WINDOW = 4


def playing(
    percent: int, peers: int = 4, reset_interval_rounds: int = WINDOW, **sections: Any
) -> World:
    """A run in its first round, in which updates take so long to come to everybody."""
    optimizer = {"reset_interval_rounds": reset_interval_rounds}
    config = make_config(run={"total_rounds": 60}, optimizer=optimizer, **sections)
    world = World.start(config, peers)
    world.run_until(Phase.TRAIN)
    say(world, percent)
    return world


def say(world: World, percent: int, count: int | None = None) -> None:
    """So many members say this of their lines from now on; all by default."""
    members = [one.peer for one in world.state.members]
    world.transfer_percents |= dict.fromkeys(members[:count], percent)


def play(world: World, rounds: int) -> list[int]:
    """How large each of the next rounds to open is."""
    sizes = []
    for _ in range(rounds):
        world.run_until(Phase.TRAIN, rounds=world.state.closed_count + 1)
        sizes.append(newest(world).stretch)
    return sizes


def newest(world: World) -> OpenRound:
    return world.state.open_rounds[-1]


def count_samples(opened: OpenRound) -> int:
    return sum(slot.batch.size for slot in opened.slots)


def test_slow_lines_have_larger_rounds_and_fast_ones_the_usual_again() -> None:
    """Twice or half the size once a window; when a round is closed, the next but one opens."""
    world = playing(percent=320)
    assert play(world, 12) == [1, 1, 2, 2, 2, 2, 4, 4, 4, 4, 4, 4]
    assert count_samples(newest(world)) == 4 * 24
    assert world.state.closed_rounds[-1].stretch == 4
    say(world, 200)
    assert play(world, 4) == [4, 4, 4, 4]
    say(world, 199)
    assert play(world, 4) == [4, 4, 2, 2]
    say(world, 1)
    assert play(world, 6) == [2, 2, 1, 1, 1, 1]
    assert count_samples(newest(world)) == 24


@pytest.mark.parametrize("percent", [1, 150])
def test_rounds_stay_as_they_are_where_updates_come_in_time(percent: int) -> None:
    world = playing(percent)
    assert set(play(world, 12)) == {1}
    assert count_samples(newest(world)) == 24


def test_no_round_has_more_than_sixteen_times_the_usual_samples() -> None:
    world = playing(MAX_TRANSFER_PERCENT, reset_interval_rounds=1)
    assert play(world, 7) == [2, 4, 8, 16, 16, 16, 16]
    assert newest(world).stretch == MAX_STRETCH


@pytest.mark.parametrize(("peers", "liars"), [(4, 1), (7, 2)])
@pytest.mark.parametrize(("honest", "expected"), [(1, 1), (120, 1), (280, 2)])
@pytest.mark.parametrize("lie", [0, 1, MAX_TRANSFER_PERCENT])
def test_as_many_as_may_lie_move_nothing(
    peers: int, liars: int, honest: int, expected: int, lie: int
) -> None:
    world = playing(honest, peers)
    say(world, lie, liars)
    assert play(world, 12)[-1] == expected


def test_nobody_can_change_what_a_witness_said_of_its_line() -> None:
    world = playing(percent=1)
    command = close(world)
    first, *others = command.witnessings
    false = replace(command, witnessings=(replace(first, transfer_percent=900), *others))
    with pytest.raises(Rejected, match="did not sign this Attestation"):
        world.decide(false)


def test_what_no_line_can_be_like_is_refused_in_a_block_and_left_out_of_one() -> None:
    world = playing(percent=1)
    witness = world.state.members[0].peer
    world.transfer_percents[witness] = MAX_TRANSFER_PERCENT + 1
    command = close(world)
    assert len(command.witnessings) == 3
    first, *others = command.witnessings
    false = replace(first, transfer_percent=MAX_TRANSFER_PERCENT + 1)
    with pytest.raises(Rejected, match=r"says 16384% of its line, at most 16383% are allowed"):
        world.decide(replace(command, witnessings=(false, *others)))


@pytest.mark.parametrize(("longest_s", "expected"), [(29.0, 1), (31.0, 2)])
def test_no_round_grows_for_whose_stragglers_its_deadline_has_no_room(
    longest_s: float, expected: int
) -> None:
    """Rounds take 10 s: larger ones would take 15, and stragglers have twice as long."""
    world = playing(280, rounds={"max_round_train_s": longest_s})
    for _ in range(6):
        world.wait(10)
        assert world.step()
    assert newest(world).stretch == expected


def test_a_round_that_came_to_its_deadline_is_followed_by_smaller_ones_at_once() -> None:
    """Or slower trainers than those for whom rounds grew would never end one."""
    world = playing(320)
    assert play(world, 7)[-1] == 4
    world.wait(60)
    assert play(world, 2) == [2, 2]


def test_where_teachers_send_more_for_more_samples_rounds_do_not_grow() -> None:
    world = playing(320, distillation={"enabled": True, "targets_wait_s": 10.0})
    assert set(play(world, 8)) == {1}


def test_a_new_epoch_goes_on_with_the_rounds_of_the_last() -> None:
    world = playing(280, rounds={"epoch_s": 100.0})
    assert play(world, 6)[-1] == 2
    for _ in range(2):
        world.wait(50)
        assert world.step()
    world.run_until(Phase.COOLDOWN)
    world.run_until(Phase.TRAIN)
    assert {one.stretch for one in world.state.open_rounds} == {2}
