"""A round does not wait for machines that are gone, with the deadlines that users' runs have."""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import replace
from unittest.mock import patch

import pytest
from lab.virtual.absences import (
    MOST_LOST_S,
    ROUND_S,
    add_machines,
    gather,
    measure_lost_s,
    play_absence,
)
from lab.virtual.machine import Machine
from lab.virtual.scenes import list_dropped
from lab.virtual.world import World

from psyche_p2p.common import events
from psyche_p2p.config import RunConfig
from psyche_p2p.config.load import with_changes
from psyche_p2p.member.inputs import BlobHeld
from psyche_p2p.member.rounds import Rounds
from psyche_p2p.model.spec.schema import count_parameters


def add_pair_with_one_sample(world: World, speed: float) -> RunConfig:
    """Add a deciding owner and a faster friend, and return a run whose rounds cannot be divided."""
    planned = add_machines(world, "owner decides", speed)
    for machine in world.machines:
        machine.device.tokens_per_s /= planned.rounds.global_batch_size
    return with_changes(planned, {"rounds.global_batch_size": 1, "rounds.max_batch_growth": 1})


@pytest.mark.ci_cases("built-in-two", "owner decides-two")
@pytest.mark.parametrize(
    ("speeds", "vanish"),
    [((30,), Machine.kill), ((20, 1), Machine.close_lid), ((30, 1, 1), Machine.kill)],
    ids=["two", "three", "four"],
)
def test_owner_goes_on_without_a_friend_that_had_all_samples(
    world: World, kind: str, speeds: tuple[float, ...], vanish: Callable[[Machine], None]
) -> None:
    run = add_machines(world, kind, *speeds)
    if len(world.machines) >= 4:  # the speed cap would keep the friend from getting all samples
        run = with_changes(run, {"rounds.max_speed_ratio": 0})
    _, fast, *_ = gather(world, run)
    world.until(lambda: world.rounds[world.last_round].trainers == (fast.id,))
    vanish(fast)
    assert measure_lost_s(world, run) <= MOST_LOST_S
    assert list_dropped(world) == [fast]


def test_host_takes_over_an_indivisible_step_until_the_joiner_wakes(world: World) -> None:
    run = add_pair_with_one_sample(world, 1.5)
    _, joiner = gather(world, run)
    joiner.close_lid()
    assert measure_lost_s(world, run) <= MOST_LOST_S
    joiner.open_lid()
    world.until_training(joiner)
    world.expect_one_root()


@pytest.mark.quick
def test_joiner_that_dies_as_it_enters_is_soon_dropped(world: World) -> None:
    run = add_machines(world, "owner decides", 30)
    host, joiner = world.machines
    host.device.tokens_per_s /= 4
    world.create_run(run, host)
    host.start()
    world.until_round(0)
    began_s = world.now_s
    world.until_round(1)
    alone_s = world.now_s - began_s
    world.join(joiner)
    world.until(lambda: host.seen(events.MemberChanged, peer=joiner.id, what="admitted"))
    joiner.kill()
    world.until(lambda: list_dropped(world), within_s=2.5 * alone_s)  # two rounds are open


def test_first_round_needs_no_measured_pace(world: World) -> None:
    world.start_run(add_pair_with_one_sample(world, 1.5))
    host, joiner = world.machines
    world.until(lambda: host.seen(events.PhaseEntered, phase="TRAIN"))
    joiner.close_lid()
    world.until(lambda: host.seen(events.Trained), within_s=MOST_LOST_S)


@pytest.mark.ci_cases("owner decides-night", "built-in-nap")
@pytest.mark.parametrize("scene", ["nap", "night"])
def test_both_sleep_and_the_owner_wakes_first(world: World, kind: str, scene: str) -> None:
    assert play_absence(world, kind, scene, [1]) <= MOST_LOST_S
    assert list_dropped(world) == world.machines[1:]


@pytest.mark.ci_cases("True")
@pytest.mark.parametrize("pauses_uptime", [False, True])
def test_nap_of_a_quorum_is_no_slow_round(world: World, pauses_uptime: bool) -> None:
    run = add_machines(world, "built-in", 1, 1)
    _, returning, gone = gather(world, run)
    returning.close_lid(pauses_uptime=pauses_uptime)
    gone.close_lid()
    world.wait(200)
    returning.open_lid()
    world.until(lambda: list_dropped(world), within_s=30)
    assert list_dropped(world) == [gone]


@pytest.mark.ci_cases("offline-2")
@pytest.mark.parametrize(("scene", "friends"), [("two off", 3), ("offline", 2), ("ctrl-c", 2)])
def test_deciding_owner_needs_no_quorum(world: World, scene: str, friends: int) -> None:
    assert play_absence(world, "owner decides", scene, [1] * friends) <= MOST_LOST_S


@pytest.mark.ci_cases("built-in-ctrl-c", "owner decides-lid")
@pytest.mark.parametrize("stop", [Machine.interrupt, Machine.close_lid], ids=["ctrl-c", "lid"])
def test_friends_go_on_without_the_owner_unless_it_decides(
    world: World, kind: str, stop: Callable[[Machine], None]
) -> None:
    owner, *friends = gather(world, add_machines(world, kind, 1, 1))
    stop(owner)
    world.wait(2)
    last = world.last_round
    world.wait(28)
    assert (world.last_round > last) == (kind == "built-in")
    if kind != "built-in":
        assert all(str(owner) in friend.seen(events.Stalled)[-1].cause for friend in friends)
    if owner.is_interrupted:
        world.until_exit(owner)
        owner.start()
    else:
        owner.open_lid()
    world.until_training(owner, *friends)
    world.expect_one_root()


def test_pause_beyond_the_deadline_costs_no_round(world: World) -> None:
    world.start_run(add_machines(world, "owner decides"))
    (host,) = world.machines
    world.until_round(2)
    host.interrupt()
    world.until_exit(host)
    world.wait(4000)
    host.start()
    world.pass_rounds(3)
    assert all(closed.trainers for closed in world.rounds.values())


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
        last_round = world.last_round
        world.until(lambda: world.last_round >= last_round + 2, within_s=2 * 15)


@pytest.mark.ci_cases("1.0")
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


@pytest.mark.ci_cases("busy")
@pytest.mark.parametrize("trouble", ["busy", "congested", "busy after a sleep"])
def test_joiner_that_is_only_slow_is_awaited(world: World, trouble: str) -> None:
    run = add_pair_with_one_sample(world, 4)
    _, joiner = gather(world, run)
    if trouble == "busy after a sleep":
        joiner.close_lid()
        world.wait(120)
        joiner.open_lid()
        world.until_training(joiner)
        world.pass_rounds(4)
    first = world.last_round
    if trouble == "congested":
        update_mbit = 4e-6 * count_parameters(run.model)
        joiner.link.mbit = update_mbit / 5  # two open rounds' updates take 10 s, and a step 2 s
    else:
        joiner.device.tokens_per_s /= 20
    world.pass_rounds(3)
    assert not any(closed.missed for index, closed in world.rounds.items() if index > first)


@pytest.mark.parametrize("is_owner", [True, False])
def test_fast_returner_waits_for_no_slow_machine(world: World, is_owner: bool) -> None:
    run = add_machines(world, "built-in", 1, 1)
    owner, _, friend = world.machines
    fast = owner if is_owner else friend
    for machine in {*world.machines} - {fast}:
        machine.device.tokens_per_s /= 40
        machine.options = replace(machine.options, micro_batch=1)  # as a CPU chooses it
    world.start_run(run)
    world.until(lambda: world.last_round >= 3, 2000)
    fast.interrupt()
    world.until_exit(fast)
    world.wait(MOST_LOST_S)  # by now the slow machines train a round of minutes
    left_in = world.last_round
    fast.start()
    world.wait(MOST_LOST_S)
    later = [closed for index, closed in world.rounds.items() if index > left_in]
    assert sum(fast.id in closed.trainers for closed in later) >= 2, "a sample is all they finish"


def test_slow_machine_keeps_its_small_share_of_the_owners_long_rounds(world: World) -> None:
    run = add_machines(world, "built-in", 1 / 7)
    for machine in world.machines:
        machine.device.tokens_per_s /= 8
    world.start_run(run)
    world.until(lambda: world.last_round >= 3, 2000)
    assert {len(closed.trainers) for closed in world.rounds.values()} == {2}


def test_no_machine_misses_the_short_last_round_of_a_run(world: World) -> None:
    run = add_machines(world, "built-in", 1, 1)
    for machine in world.machines:
        machine.device.tokens_per_s /= 4
    sizes = {
        "rounds.global_batch_size": 96,
        "run.total_tokens": (2 * 96 + 3) * run.data.sequence_length,
    }
    world.start_run(with_changes(run, sizes))
    world.until(lambda: world.last_round >= 2, 2000)
    assert not any(closed.missed for closed in world.rounds.values())
