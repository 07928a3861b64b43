"""A round does not wait for machines that are gone, with the deadlines that users' runs have."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from unittest.mock import patch

import pytest
from lab.virtual.homes import plan_home_run
from lab.virtual.machine import Machine
from lab.virtual.scenes import list_dropped, script_run
from lab.virtual.world import World

from psyche_p2p.common import events
from psyche_p2p.config import RunConfig
from psyche_p2p.member.inputs import BlobHeld
from psyche_p2p.member.rounds import Rounds

ROUND_S = 8.0
"""The time of a round on the owner's machine alone."""
MOST_LOST_S = 60
KINDS = ("built-in", "script")


def add_machines(
    world: World, kind: str, *speeds: float, parts: int = 8, width: int = 160
) -> RunConfig:
    """Add an owner, and friends that are so many times as fast. Return their run's template."""
    owner = world.add()
    run = (
        script_run(world, owner, 2000, parts, width)
        if kind == "script"
        else plan_home_run(2000, ROUND_S)
    )
    owner.device.tokens_per_s = run.round_tokens / ROUND_S
    for speed in speeds:
        world.add().device.tokens_per_s = speed * owner.device.tokens_per_s
    return run


def gather(world: World, run: RunConfig) -> list[Machine]:
    """Start the owner alone, and let the friends join, train and get their votes."""
    owner, *friends = world.machines
    world.create_run(run, owner)
    owner.start()
    world.until_round(0)
    for friend in friends:
        world.join(friend)
    world.pass_rounds(12)
    world.wait(world.rng.uniform(0, ROUND_S))
    return world.machines


def measure_lost_s(world: World, run: RunConfig) -> float:
    """Return how much longer the next eight rounds' samples take than on the owner's machine."""

    def count_tokens() -> int:
        return world.machines[0].seen(events.RoundClosed)[-1].tokens

    began_s = world.now_s
    goal = count_tokens() + 8 * run.round_tokens
    world.until(lambda: count_tokens() >= goal, within_s=300)
    return world.now_s - began_s - 8 * ROUND_S


@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize("speeds", [(30,), (20, 1), (30, 1, 1)], ids=["two", "three", "four"])
@pytest.mark.parametrize("vanish", [Machine.close_lid, Machine.kill], ids=["lid", "kill"])
def test_owner_goes_on_without_a_friend_that_had_all_samples(
    world: World, kind: str, speeds: tuple[float, ...], vanish: Callable[[Machine], None]
) -> None:
    run = add_machines(world, kind, *speeds)
    _, fast, *_ = gather(world, run)
    world.until(lambda: world.rounds[world.last_round].trainers == (fast.id,))
    vanish(fast)
    assert measure_lost_s(world, run) <= MOST_LOST_S
    assert list_dropped(world) == [fast]


@pytest.mark.quick
def test_host_takes_over_an_indivisible_step_until_its_guest_wakes(world: World) -> None:
    run = add_machines(world, "script", 1.5, parts=1)
    _, guest = gather(world, run)
    guest.close_lid()
    assert measure_lost_s(world, run) <= MOST_LOST_S
    guest.open_lid()
    world.until_training(guest)
    world.expect_one_root()


def test_first_round_needs_no_measured_pace(world: World) -> None:
    world.start_run(add_machines(world, "script", 1.5, parts=1))
    host, guest = world.machines
    world.until(lambda: host.seen(events.PhaseEntered, phase="TRAIN"))
    guest.close_lid()
    world.until(lambda: host.seen(events.Trained), within_s=MOST_LOST_S)


@pytest.mark.parametrize("kind", KINDS)
def test_both_sleep_and_the_owner_wakes_first(world: World, kind: str) -> None:
    run = add_machines(world, kind, 1)
    owner, friend = gather(world, run)
    owner.close_lid()
    world.wait(75)
    friend.close_lid()
    world.wait(600)
    owner.open_lid()
    assert measure_lost_s(world, run) <= MOST_LOST_S
    assert list_dropped(world) == [friend]


@contextmanager
def withholding(trainer: Machine) -> Iterator[None]:
    """Keep a trainer's updates from reaching the others, while all else gets through."""
    on_held = Rounds.on_held

    def filter_held(rounds: Rounds, held: BlobHeld) -> None:
        if held.signed.sender != trainer.id:
            on_held(rounds, held)

    with patch.object(Rounds, "on_held", filter_held):
        yield


def test_partner_that_is_awake_holds_a_round_up_for_seconds_only(world: World) -> None:
    run = add_machines(world, "built-in", 1)
    for machine in world.machines:
        machine.device.tokens_per_s = run.round_tokens
    owner, _ = gather(world, run)
    with withholding(owner):
        world.until(lambda: world.rounds[world.last_round].missed, within_s=15)


@pytest.mark.parametrize("round_s", [1.0, ROUND_S])
def test_sleepers_attestation_of_its_own_update_vetoes_nothing(
    world: World, round_s: float
) -> None:
    run = add_machines(world, "built-in", 1)
    for machine in world.machines:
        machine.device.tokens_per_s = run.round_tokens / round_s
    owner, friend = gather(world, run)
    first = world.last_round
    # The owner's updates are made, but have not reached its friend when that falls asleep.
    with withholding(owner):
        world.until(lambda: friend.seen(events.Attested)[-1].held == 1)
        world.wait(0.1)
    friend.close_lid()
    assert measure_lost_s(world, run) <= MOST_LOST_S
    assert not any(owner.id in closed.missed for i, closed in world.rounds.items() if i > first)


@pytest.mark.parametrize("trouble", ["busy", "congested", "busy after a sleep"])
def test_guest_that_is_only_slow_is_awaited(world: World, trouble: str) -> None:
    _, guest = gather(world, add_machines(world, "script", 4, parts=1, width=768))
    if trouble == "busy after a sleep":
        guest.close_lid()
        world.wait(120)
        guest.open_lid()
        world.until_training(guest)
        world.pass_rounds(4)
    first = world.last_round
    if trouble == "congested":
        guest.link.mbit = 0.5  # two open rounds' updates take 10 s, and a step 2 s
    else:
        guest.device.tokens_per_s /= 20
    world.pass_rounds(3)
    assert not any(closed.missed for index, closed in world.rounds.items() if index > first)
