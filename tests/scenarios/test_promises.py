"""The checks of the random homes fail if their promise is broken."""

from dataclasses import replace

import pytest
from lab.virtual.absences import add_machines, gather
from lab.virtual.promises import OwnerWatch, Promises, require_each_sample_once, require_final_model
from lab.virtual.scenes import lasting, start_run, tiny_run
from lab.virtual.world import World

from psyche_p2p.common.ids import Tier
from psyche_p2p.member.rounds import Rounds
from psyche_p2p.node.status import stalls
from psyche_p2p.node.status.waits import WaitWatch


@pytest.mark.quick
def test_silent_wait_is_found(world: World, monkeypatch: pytest.MonkeyPatch) -> None:
    """The peer is started with a watch that tells nobody."""
    watching = WaitWatch.watching
    monkeypatch.setattr(WaitWatch, "watching", lambda watch, _: watching(watch, lambda _: None))
    world.add().device.start_s = 100
    promises = Promises(world, world.start_run(tiny_run()), {})
    with pytest.raises(AssertionError, match="machine-0 has waited silently"):
        world.until(promises.check, 31)


def test_machine_that_is_left_out_is_found(world: World) -> None:
    world.add()
    config = world.start_run(tiny_run())
    world.until_round(0)
    world.join(world.add()).link.tamper = lambda *_: None
    with pytest.raises(AssertionError, match="machine-1 is left out"):
        world.until(Promises(world, config, {}).check, 40)


@pytest.mark.nightly
def test_owner_that_waits_for_a_sleeper_is_found(
    world: World, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(Rounds, "review", lambda _: None)
    monkeypatch.setattr(Rounds, "_attest_late", lambda *_: None)
    _, joiner = gather(world, add_machines(world, "owner decides", 30))
    joiner.close_lid()
    with pytest.raises(AssertionError, match="the owner could train"):
        world.until(OwnerWatch(world, {joiner: "sleep"}).check, 65)


@pytest.mark.nightly
def test_halt_without_a_remedy_is_found(world: World, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(stalls, "explain_stall", lambda *_, **__: stalls.MOVING)
    owner, *_ = start_run(world, (0, 0, 0))
    world.until_round(0)
    world.partition(owner)
    with pytest.raises(AssertionError, match="names no remedy"):
        world.until(OwnerWatch(world, {owner: "partition"}).check, 35)


def test_narrow_owner_may_wait_for_the_full_model(world: World) -> None:
    owner, full = start_run(world, (0, 0))
    world.until_round(1)
    owner.interrupt()
    world.until_exit(owner)
    owner.start(tier=Tier(1))
    world.until_training(owner)
    watch = OwnerWatch(world, {})
    full.interrupt()
    world.until_exit(full)

    def has_long_advised() -> bool:
        watch.check()
        return watch.has_long_advised

    world.until(has_long_advised)


def test_unfinished_model_and_untrained_samples_are_found(world: World) -> None:
    founder = world.add()
    world.start_run(tiny_run(lasting(6)))
    result = world.until_exit(founder)
    require_final_model(world, result)
    with pytest.raises(AssertionError, match="the model of round"):
        require_final_model(world, replace(result, is_finished=False))
    with pytest.raises(AssertionError, match="trained"):
        require_each_sample_once(world, tiny_run(lasting(7)))
