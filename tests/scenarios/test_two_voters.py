"""Of two voters one decides, so a second machine never stops a run."""

from collections.abc import Callable

import pytest
from lab.virtual.machine import Machine
from lab.virtual.scenes import ADAMW, SHORT_EPOCHS, lasting, list_dropped, order, start_run
from lab.virtual.world import World

from psyche_p2p.common import events
from psyche_p2p.coordinator.state.intervals import LONGEST
from psyche_p2p.wire.messages import OwnerAction

Step = Callable[[Machine], None]


@pytest.mark.ci_cases("lid-muloco", "kill-adamw")
@pytest.mark.parametrize("optimizer", [(), ADAMW], ids=["muloco", "adamw"])
@pytest.mark.parametrize(
    ("vanish", "come_back"),
    [(Machine.close_lid, Machine.open_lid), (Machine.kill, Machine.start)],
    ids=["lid", "kill"],
)
def test_founder_goes_on_without_the_laptop_which_trains_again(
    world: World, vanish: Step, come_back: Step, optimizer: tuple[str, ...]
) -> None:
    founder, laptop = start_run(world, (0, 0), *optimizer)
    world.until_round(3)
    world.wait(world.rng.uniform(0, 2))
    vanish(laptop)
    for _ in range(4):
        since_s = world.now_s
        world.pass_rounds(1)
        assert world.now_s - since_s < 15
    assert list_dropped(world) == [laptop]
    come_back(laptop)
    back_s = world.now_s
    world.until_training(founder, laptop)
    assert world.now_s - back_s < 30
    world.expect_one_root()


@pytest.mark.ci_cases("adamw-0")
@pytest.mark.parametrize("lost", [0, 1])
def test_third_voter_returns_just_as_another_goes_offline(
    world: World, optimizer: tuple[str, ...], lost: int
) -> None:
    *pair, laptop = start_run(world, (0, 0, 0), "rounds.max_round_train_s=300", *optimizer)
    world.until_round(2)
    laptop.close_lid()
    world.pass_rounds(6)  # its vote expires
    laptop.open_lid()
    survivor = pair[1 - lost]
    admitted = len(survivor.seen(events.MemberChanged, what="admitted"))
    world.until(lambda: len(survivor.seen(events.MemberChanged, what="admitted")) > admitted)
    pair[lost].kill()
    last_round = world.last_round
    world.until(lambda: world.last_round >= last_round + 4, 60)
    world.expect_one_root()


def test_founder_ends_the_run_although_the_laptop_died_in_its_last_round(world: World) -> None:
    founder, laptop = start_run(world, (0, 0), lasting(4))
    world.until_round(3)
    laptop.kill()
    assert world.until_exit(founder).rounds == 4


def test_rewind_point_outlives_a_laptop_that_sleeps_through_it(world: World) -> None:
    founder, laptop = start_run(world, (0, 0), *ADAMW)
    world.until_round(LONGEST.point_rounds - 1)
    laptop.close_lid()
    world.pass_rounds(6)
    order(world, OwnerAction.REWIND, round=LONGEST.point_rounds + 1)
    (rewound,) = world.until(lambda: founder.seen(events.Rewound))
    assert rewound.to_round == LONGEST.point_rounds


@pytest.mark.ci_cases("2-True")
@pytest.mark.parametrize(("voters", "is_rewound"), [(2, False), (2, True), (3, False)])
def test_epochs_end_waits_only_once_for_a_sleeper(
    world: World, voters: int, is_rewound: bool
) -> None:
    short_epochs = ("rounds.epoch_s=20", "rounds.warmup_s=10", "rounds.max_round_train_s=15")
    changes = () if is_rewound else short_epochs
    founder, *_, laptop = start_run(world, [0] * voters, *ADAMW, *changes)
    world.until_round(8)  # the usual round no longer includes the first evaluation
    if is_rewound:
        order(world, OwnerAction.REWIND, round=1)
    world.until(lambda: founder.seen(events.PhaseEntered, phase="COOLDOWN"))
    laptop.close_lid()
    # nano rests for 4 s between epochs and 2 s before a rewind, and the sleeper gets 10 s
    world.until(lambda: founder.seen(events.PhaseEntered, phase="TRAIN", epoch=1), within_s=17)
    laptop.open_lid()
    world.until_training(founder, laptop)
    world.expect_one_root()


def test_owner_bans_a_machine_that_sleeps(world: World) -> None:
    founder, laptop = start_run(world, (0, 0))
    world.until_round(1)
    laptop.close_lid()
    laptop.is_honest = False
    state = order(world, OwnerAction.BAN, peer=laptop.id)
    assert [voter.peer for voter in state.voters] == [founder.id]


def test_laptop_takes_over_from_a_founder_that_leaves_and_hands_back(world: World) -> None:
    founder, laptop = start_run(world, (0, 0))
    world.until_round(1)
    founder.link.loss = 1.0  # the laptop has to fetch the block that makes it the decider
    founder.interrupt()
    world.until_exit(founder)
    world.until_training(laptop)
    founder.link.loss = 0.0
    founder.start()
    world.until_training(founder, laptop)
    laptop.kill()
    world.pass_rounds(3)


@pytest.mark.quick
def test_laptop_decides_nothing_alone_and_names_the_machine_it_waits_for(world: World) -> None:
    founder, laptop = start_run(world, (0, 0), *SHORT_EPOCHS)
    world.until_round(1)
    founder.close_lid()
    world.until(lambda: laptop.has_logged("no quorum"))
    assert world.last_round == 1
    founder.open_lid()
    world.until_training(founder, laptop)
    world.expect_one_root()


@pytest.mark.ci_cases("founder")
@pytest.mark.parametrize("first", [0, 1], ids=["founder", "friend"])
def test_three_voters_become_two_and_three_again(world: World, first: int) -> None:
    machines = start_run(world, (0, 0, 0), *SHORT_EPOCHS)
    world.until_round(1)
    gone, stayers = machines[first], machines[:first] + machines[first + 1 :]
    gone.kill()
    world.pass_rounds(12)
    other = max(stayers, key=lambda machine: (machine is not machines[0], machine.id))
    other.close_lid()
    world.pass_rounds(3)
    other.open_lid()
    gone.start()
    world.until_training(*machines)
    machines[0].kill()  # which only three voters survive
    world.pass_rounds(3)
    world.expect_one_root()
