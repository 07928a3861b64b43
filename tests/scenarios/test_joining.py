"""Machines join a run that has begun: late, or after its log was pruned."""

import pytest
from lab.virtual.machine import Machine
from lab.virtual.scenes import (
    ADAMW,
    SHORT_EPOCHS,
    find_log,
    start_run,
    tiny_run,
)
from lab.virtual.world import World

from psyche_p2p.common import events
from psyche_p2p.common.errors import (
    ExitCode,
)
from psyche_p2p.common.ids import Height
from psyche_p2p.coordinator.state.intervals import LONGEST
from psyche_p2p.node.blocks.light_client import require_begun
from psyche_p2p.node.storage.block_log import copied_log
from tests.support.cli.shell import run

_PRUNING = (*SHORT_EPOCHS, "committee.audit_fraction=0")
"""With audits, a peer keeps the blocks of more than a hundred rounds."""


def test_late_joiner_downloads_the_weights_and_trains(world: World) -> None:
    (founder,) = start_run(world, [0], "optimizer.local_steps=2")
    world.until_round(LONGEST.point_rounds + 1)
    joiner = world.join(world.add(tier=1))
    world.until_training(founder, joiner)
    world.expect_one_root()
    (resynced,) = joiner.seen(events.Resynced)
    assert resynced.sources == (founder.id,)
    assert joiner.seen(events.Applied)[0].param_round == resynced.param_round + 1


@pytest.mark.ci_cases("0-2-muloco", "1-33-adamw")
@pytest.mark.parametrize("optimizer", ["adamw", "muloco"])
@pytest.mark.parametrize(("tier", "age"), [(0, 2), (1, LONGEST.point_rounds + 1)])
def test_joiner_trains_its_full_share_within_two_rounds_of_being_ready(
    world: World, optimizer: str, tier: int, age: int
) -> None:
    """It is ready once it has the weights: it replays a young run, and else gets a snapshot."""
    (founder,) = start_run(world, [0], f'optimizer.name="{optimizer}"', "optimizer.local_steps=2")
    world.until_round(age)
    joiner = world.join(world.add(tier))
    world.until(lambda: joiner.seen(events.PhaseEntered))
    loaded_round = world.last_round
    world.until(lambda: [*joiner.seen(events.Applied), *joiner.seen(events.Resynced)])
    ready_round = world.last_round
    (first,) = world.until(lambda: joiner.seen(events.Trained))
    assert ready_round - loaded_round <= (3 if tier else 0), "a snapshot is taken, and agreed on"
    assert world.last_round - ready_round <= 2
    assert first.samples >= 5
    world.until_round(first.round)
    assert set(world.rounds[first.round].trainers) == {founder.id, joiner.id}


@pytest.mark.ci_cases("trainer")
@pytest.mark.parametrize("tier", [0, None], ids=["trainer", "witness"])
def test_two_late_joiners_outlive_their_founder(world: World, tier: int | None) -> None:
    (founder,) = start_run(world, [0], *ADAMW)
    world.until_round(1)
    friend = world.join(world.add())
    world.until_training(friend)
    other = world.join(world.add(tier))
    world.until(lambda: founder.seen(events.MemberChanged, peer=other.id, what="admitted"))
    world.pass_rounds(5)
    founder.kill()
    first_without = world.last_round + 3  # the founder may have a part in the two open rounds
    world.until(lambda: first_without in world.rounds, within_s=15)
    assert friend.id in world.rounds[first_without].trainers
    world.expect_one_root()


def test_late_joiner_goes_on_after_the_founders_ctrl_c(world: World) -> None:
    (founder,) = start_run(world, [0])
    world.until_round(1)
    friend = world.join(world.add())
    world.until_training(friend)
    world.pass_rounds(2)
    founder.interrupt()
    world.until_exit(founder)
    world.until_training(friend)


def test_peers_restart_and_join_from_a_pruned_log(world: World) -> None:
    founder = world.add(kept_blocks=1)
    world.start_run(tiny_run(*_PRUNING))
    world.until_round(0)
    _until_pruned(world, founder, 1)
    founder.kill()
    founder.start()
    joiner = world.join(world.add())
    world.until_training(founder, joiner)
    world.expect_one_root()
    assert joiner.seen(events.Resynced)
    for machine in (founder, joiner):
        assert _is_pruned(machine, 1)
        assert run("inspect", "log", "--verify", find_log(machine)) == ExitCode.OK


def test_joiner_that_vanishes_as_it_enters_does_not_halt_a_run_of_three(world: World) -> None:
    founder, *others = start_run(world, (0, 0, 0))
    world.until_round(1)
    joiner = world.join(world.add())
    world.until(lambda: founder.seen(events.MemberChanged, peer=joiner.id, what="admitted"))
    joiner.kill()
    state = world.visit(require_begun)
    assert (len(state.voters), state.epoch) == (4, 0)
    assert not any(joiner.id in closed.trainers for closed in world.rounds.values())
    world.pass_rounds(6)
    world.until_training(founder, *others)
    assert not world.visit(require_begun).is_voter(joiner.id)
    world.expect_one_root()


def test_joiners_that_crash_as_they_load_the_weights_never_vote(world: World) -> None:
    members = start_run(world, (0, 0, 0))
    world.until_round(1)
    joiners = [world.join(world.add()) for _ in range(3)]
    for joiner in joiners:
        joiner.link.mbit = 0.05  # so that its join is logged long before it has the weights
    world.until(lambda: len(world.visit(require_begun).applicants) == 3)
    for joiner in joiners:
        joiner.kill()
    world.pass_rounds(6)
    assert len(world.visit(require_begun).voters) == 3
    world.until_training(*members)


def test_joiners_enter_together_and_end_no_epoch(world: World) -> None:
    """One block admits only one of them, but they need not wait for a round each."""
    founder, *joiners = (world.add() for _ in range(5))
    config = world.create_run(tiny_run(), founder)
    for machine in world.machines:
        machine.device.tokens_per_s = config.round_tokens / 20
    founder.start()
    world.until_round(0)
    for joiner in joiners:
        world.join(joiner)
    world.until_training(founder, *joiners)
    assert {len(closed.trainers) for closed in world.rounds.values()} == {1, 5}
    state = world.visit(require_begun)
    assert (len(state.voters), state.epoch) == (5, 0)
    world.expect_one_root()


def test_sleeper_skips_ahead_when_its_next_block_was_pruned(world: World) -> None:
    founder = world.add(kept_blocks=1)
    world.start_run(tiny_run(*_PRUNING))
    sleeper = world.join(world.add())  # of two voters, the founder decides alone
    world.until(lambda: sleeper.seen(events.Applied))
    sleeper.close_lid()
    world.partition(sleeper)
    _until_pruned(world, founder, world.rounds[world.last_round].height + 2)
    world.partition()
    sleeper.open_lid()
    world.expect_one_root()
    assert sleeper.has_logged("starting again from a later anchor")


def _is_pruned(machine: Machine, height: int) -> bool:
    with copied_log(find_log(machine)) as log:
        return log.height > height and not log.blocks(Height(height), 1)


def _until_pruned(world: World, machine: Machine, height: int) -> None:
    while not _is_pruned(machine, height):  # too costly to ask after every event
        assert world.last_round < 100, "nothing is pruned"
        world.pass_rounds(1)
