"""A volunteer saves only the model with which it stops, and never holds two."""

from pathlib import Path

import pytest
from lab.virtual.machine import Machine
from lab.virtual.scenes import SHORT_EPOCHS, lasting, order, read_saved_root, start_run
from lab.virtual.world import World

from psyche_p2p.common import events
from psyche_p2p.common.errors import LossDiverged
from psyche_p2p.node.jobs.checkpoints import TrainedModel
from psyche_p2p.node.jobs.work import Results
from psyche_p2p.runs.result import export_result, find_stamp
from psyche_p2p.training.ipc.messages import Saved
from psyche_p2p.wire.messages import Amendment, OwnerAction

_EVERY = "checkpoint.every_rounds=2"


def count_models(machine: Machine) -> int:
    """Count the copies of the weights in a state directory. Hard links are one copy."""
    return len({path.stat().st_ino for path in machine.options.home.rglob("*.safetensors")})


def export(world: World, machine: Machine) -> TrainedModel:
    """Wait for a peer's end, and write its result as the commands do."""
    result: TrainedModel = world.until_exit(machine)
    list(export_result(result, result.home))
    return result


def test_volunteer_evaluates_like_the_founder_but_saves_only_the_final_model(world: World) -> None:
    founder, volunteer = start_run(world, (0, 0), _EVERY, *SHORT_EPOCHS, lasting(12))
    world.until_round(10)
    assert count_models(founder) > 1
    assert count_models(volunteer) == 0
    ours = export(world, volunteer)
    theirs = export(world, founder)
    assert read_saved_root(ours.home / "model") == read_saved_root(theirs.home / "model")
    assert [event.param_round for event in volunteer.seen(events.CheckpointWritten)] == [12]
    assert count_models(volunteer) == 1
    curve = [point.loss for point in ours.history.own_heldout.measurements()]
    assert curve == [point.loss for point in theirs.history.own_heldout.measurements()]
    assert len(curve) > 4


def test_each_stop_replaces_the_model_of_the_last(
    world: World, monkeypatch: pytest.MonkeyPatch
) -> None:
    _, volunteer = start_run(world, (0, 0), lasting(24))
    save = Results._save
    counts = []

    async def save_and_count(results: Results, place: Path) -> Saved:
        saved = await save(results, place)
        if place.is_relative_to(volunteer.options.home):
            counts.append(count_models(volunteer))
        return saved

    monkeypatch.setattr(Results, "_save", save_and_count)
    for _ in range(2):
        world.until_training(volunteer)
        world.pass_rounds(1)
        volunteer.interrupt()
        assert not export(world, volunteer).is_finished
        volunteer.start()
    assert export(world, volunteer).is_finished
    assert counts == [1, 1, 1]


def test_volunteer_that_stops_while_it_catches_up_keeps_its_result(world: World) -> None:
    _, volunteer = start_run(world, (0, 0))
    world.until_round(7)
    volunteer.interrupt()
    first = export(world, volunteer)
    world.pass_rounds(8)
    applied = len(volunteer.seen(events.Applied))
    volunteer.device.step_s = 1.0
    volunteer.start()
    world.until(lambda: len(volunteer.seen(events.Applied)) > applied)
    volunteer.interrupt()
    assert world.until_exit(volunteer) is None
    stamp = find_stamp(first.home / "model")
    assert stamp is not None
    assert stamp.rounds == first.rounds


def test_volunteer_of_a_diverging_run_gets_the_advice_and_no_model(world: World) -> None:
    _, volunteer = start_run(world, (0, 0), _EVERY, 'schedule.kind="constant"')
    world.until_round(4)
    order(world, OwnerAction.AMEND, amendment=Amendment(learning_rate=3.0))
    with pytest.raises(LossDiverged, match="run create --learning-rate"):
        world.until_exit(volunteer)
    assert count_models(volunteer) == 0
