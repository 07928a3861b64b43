"""An owner who was away at the end of a run gets its final model from a machine that was not."""

import pytest
from lab.virtual.machine import Machine
from lab.virtual.promises import require_final_model
from lab.virtual.scenes import SHORT_EPOCHS, lasting, order, read_saved_root, start_run
from lab.virtual.world import World

from psyche_p2p.common import events
from psyche_p2p.node.jobs.checkpoints import TrainedModel
from psyche_p2p.node.jobs.work import Results
from psyche_p2p.wire.messages import OwnerAction

_HOLDS = "this machine holds the result"
_SERVING = "serving the result"


def leave_early(world: World, owner: Machine) -> None:
    world.until_round(2)
    owner.interrupt()
    assert not world.until_exit(owner).is_finished


def expect_same_model(result: TrainedModel, final: TrainedModel) -> None:
    assert result.is_finished
    assert read_saved_root(result.newest) == read_saved_root(final.newest)


def test_friend_that_is_started_again_serves_the_owner_until_ctrl_c(world: World) -> None:
    owner, friend = start_run(world, (0, 0), lasting(8))
    leave_early(world, owner)
    final = world.until_exit(friend)
    assert friend.has_logged(_HOLDS)
    friend.start()
    assert world.until_exit(friend).is_finished, "without a terminal it returns"

    friend.operator = owner.operator = lambda _: None
    friend.start()
    world.wait(100)
    assert friend.has_logged(_SERVING)
    owner.start()
    expect_same_model(world.until_exit(owner), final)
    friend.interrupt()
    expect_same_model(world.until_exit(friend), final)


def test_owner_rebuilds_the_whole_model_from_the_updates_of_a_smaller_tier(world: World) -> None:
    owner, friend = start_run(world, (0, 1), lasting(6))
    leave_early(world, owner)
    order(world, OwnerAction.DROP_FULL_MODEL)
    world.until_exit(friend)
    friend.start(serves_result=True)
    world.until(lambda: friend.has_logged(_SERVING))
    owner.start()
    require_final_model(world, world.until_exit(owner))
    assert owner.has_logged("no member held this tier")


@pytest.mark.ci_cases("muloco-from a snapshot")
@pytest.mark.parametrize("rounds", [12, 50], ids=["from updates", "from a snapshot"])
def test_owner_that_missed_epochs_is_told_who_has_the_result_and_gets_it(
    world: World, optimizer: tuple[str, ...], rounds: int
) -> None:
    owner, friend = start_run(world, (0, 0), *optimizer, *SHORT_EPOCHS, lasting(rounds))
    leave_early(world, owner)
    world.until(lambda: friend.seen(events.Finished), 300)
    final = world.until_exit(friend)
    owner.operator = lambda _: None
    owner.start()
    world.until(lambda: owner.has_logged("Continue without them"), 30)
    assert (
        f"start {friend} again, which may have trained further or hold the result" in owner.log[-2]
    )
    friend.start(serves_result=True)
    world.until(lambda: owner.seen(events.Finished), 60)
    expect_same_model(world.until_exit(owner), final)


@pytest.mark.nightly
def test_owner_that_has_only_the_log_names_the_holder(world: World) -> None:
    owner, friend = start_run(world, (0, 0), lasting(8))
    leave_early(world, owner)
    final = world.until_exit(friend)
    friend.start(serves_result=True)
    world.until(lambda: friend.has_logged(_SERVING))
    owner.start()
    world.until(lambda: owner.seen(events.PhaseEntered, phase="FINISHED"))
    friend.kill()
    world.until(lambda: owner.has_logged(f"waiting for the final weights from {friend}"), 30)
    owner.interrupt()
    world.until_exit(owner)
    assert not owner.seen(events.Finished)
    owner.start()
    friend.start()
    expect_same_model(world.until_exit(owner), final)


def test_machine_that_never_took_part_gets_no_result_and_does_not_wait(world: World) -> None:
    owner, friend = start_run(world, (0, 0), lasting(4))
    world.until_exit(friend)
    assert not friend.has_logged(_HOLDS)
    world.until_exit(owner)
    owner.start(serves_result=True)
    world.until(lambda: owner.has_logged(_SERVING))
    latecomer = world.join(world.add())
    assert world.until_exit(latecomer) is None
    assert latecomer.has_logged("the run has finished without this machine")


def test_disk_that_fills_at_the_very_end_does_not_cost_the_final_model(world: World) -> None:
    (owner,) = start_run(world, (0,), lasting(5))
    world.until(lambda: owner.seen(events.PhaseEntered, phase="FINISHED"))
    owner.fill_disk()
    world.until(lambda: owner.has_logged("until there is enough free disk space"), within_s=30)
    owner.free_disk()
    require_final_model(world, world.until_exit(owner))


def test_final_checkpoint_that_could_not_be_written_is_made_up_for_at_the_exit(
    world: World, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A disk that is full at the end of the last epoch may have room again moments later."""
    (owner,) = start_run(world, (0,), lasting(5))
    save = Results.save_checkpoint

    async def fail_once(_results: Results) -> None:
        monkeypatch.setattr(Results, "save_checkpoint", save)

    monkeypatch.setattr(Results, "save_checkpoint", fail_once)
    require_final_model(world, world.until_exit(owner))
