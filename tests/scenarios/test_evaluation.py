"""Peers share the held-out loss, and stop a run whose loss diverges."""

from pathlib import Path

import pytest
from lab.virtual.machine import Machine
from lab.virtual.scenes import SHORT_EPOCHS, lasting, order, start_run, tiny_run
from lab.virtual.world import World

from psyche_p2p.common import events
from psyche_p2p.common.errors import LossDiverged
from psyche_p2p.node.run_directory import write_run_file
from psyche_p2p.observe.model_card import MODEL_CARD_FILE
from psyche_p2p.observe.run_history import CHARTS
from psyche_p2p.runs.infer import evaluate, load_checkpoint
from psyche_p2p.wire.messages import Amendment, OwnerAction

_ADAMW = ('optimizer.name="adamw"', "schedule.learning_rate=0.003")
_EVERY = "checkpoint.every_rounds=3"
_EVALUATING = "a second Ctrl-C skips this"


def curve(machine: Machine, tier: int = 0) -> dict[int, float]:
    points = machine.seen(events.Evaluated, tier=tier, is_extended=False)
    return {event.param_round: event.loss for event in points}


def test_every_peer_has_the_curve_and_each_sample_is_computed_once(world: World) -> None:
    *full, small = start_run(world, (0, 0, 1), lasting(9), _EVERY, "model.max_tier=2", *_ADAMW)
    results = [world.until_exit(machine) for machine in world.machines]
    assert list(curve(full[0])) == list(curve(small, 1)) == [0, 3, 6, 9]
    assert curve(full[0]) == curve(full[1]) == pytest.approx(curve(small))
    assert not any(curve(machine, 2) for machine in world.machines), "no slice trains it"
    own = results[-1].history.own_heldout
    assert {point.round: point.loss for point in own.measurements()} == curve(small, 1)
    assert curve(full[0], 1) == curve(small, 1)
    computed = [machine.device.evaluated_samples for machine in world.machines]
    assert sum(computed) == 2 * (4 * 4 + 2 * 64), "two tiers, with four points and two ends"
    assert not any(machine.seen(events.Sampled) for machine in world.machines)


def test_result_states_the_first_and_the_last_loss_on_64_samples(
    world: World, tmp_path: Path
) -> None:
    *trainers, witness = start_run(world, (0, 0, None), lasting(7), _EVERY, *_ADAMW)
    result, _, _ = (world.until_exit(machine) for machine in world.machines)
    (wanted,) = evaluate(load_checkpoint(result.newest), write_run_file(tmp_path, result.config))
    card = (result.newest / MODEL_CARD_FILE).read_text()
    assert f"| held-out loss | 0 | 7 | 64 | {wanted.loss:.4f} |" in card
    assert "| held-out loss | 0 | 0 | 64 |" in card
    assert curve(trainers[0])[7] != pytest.approx(wanted.loss, abs=1e-3), "four samples differ"
    for machine in (*trainers, witness):
        (last,) = machine.seen(events.Evaluated, param_round=7, samples=64)
        assert last.loss == pytest.approx(wanted.loss, abs=1e-4)


def test_student_plots_the_synergy_schedule(world: World) -> None:
    keys = ("enabled=true", "suffix_gate.enabled=true")
    schedule = ("synergy.phase_a_rounds=1", "synergy.ramp_rounds=2")
    changes = (f"distillation.{change}" for change in (*keys, *schedule))
    _, student = start_run(world, (0, 1), lasting(4), *changes, *_ADAMW)
    seen = world.until_exit(student).history
    values = {
        key: [p.loss for p in plot.measurements()] for key, plot in seen.metric_curves.items()
    }
    charted = {key for chart in CHARTS.values() for key in chart}
    of_tiers = {key for key in charted if key.startswith("distillation/")}
    assert values.keys() == {"suffix_gate_ratio", *of_tiers}
    assert values["suffix_gate_ratio"] == [0, 0, 0.5, 1]
    assert values["distillation/term=beta"] == [0.1, 0.2]
    assert student.seen(events.RunFound)[0].distillation.startswith("on from round 1:")


def test_witness_has_the_trainers_curves(world: World) -> None:
    founder, _, witness = start_run(world, (0, 1, None), lasting(9), _EVERY, *_ADAMW)
    for machine in world.machines:
        world.until_exit(machine)
    for tier in (0, 1):
        assert curve(witness, tier).keys() >= {3, 6, 9}
        assert curve(witness, tier).items() <= curve(founder, tier).items()


def test_last_loss_is_complete_when_a_trainer_dies_with_its_share(world: World) -> None:
    founder, other = start_run(world, (0, 0), lasting(4), _EVERY, *_ADAMW)
    world.until(lambda: founder.seen(events.PhaseEntered, phase="FINISHED"))
    other.kill()
    assert world.until_exit(founder).is_finished
    assert list(curve(founder)) == [0, 3, 4]


@pytest.mark.parametrize(("speed", "counts"), [(10, (4, 64)), (0.2, (4,))], ids=["fast", "slow"])
def test_early_ctrl_c_gives_the_loss_before_and_after(
    world: World, speed: float, counts: tuple[int, ...]
) -> None:
    changes = ("checkpoint.every_rounds=50", "checkpoint.eval_samples=4")
    _, friend = start_run(world, (0, 0), *changes, *_ADAMW)
    friend.device.tokens_per_s *= speed
    world.until_round(3)
    computed = friend.device.evaluated_samples
    friend.interrupt()
    result = world.until_exit(friend)
    assert friend.has_logged(_EVALUATING)
    losses = {point.round: point.loss for point in result.history.stated_heldout[0].measurements()}
    assert list(losses) == [0, result.rounds]
    assert losses[result.rounds] < losses[0]
    card = (result.newest / MODEL_CARD_FILE).read_text()
    assert f"| {counts[-1]} | {losses[result.rounds]:.4f} |" in card
    assert friend.device.evaluated_samples - computed == sum(counts)


@pytest.mark.quick
def test_ctrl_c_after_a_periodic_evaluation_needs_none(world: World) -> None:
    (machine,) = start_run(world, (0,), _EVERY, *_ADAMW)
    world.until(lambda: 3 in curve(machine))
    world.until_round(3)
    machine.interrupt()
    world.until_exit(machine)
    assert not machine.has_logged(_EVALUATING)


@pytest.mark.parametrize("obstacle", ["second Ctrl-C", "known to be slow", "slower than known"])
def test_evaluation_after_ctrl_c_holds_nobody_up(world: World, obstacle: str) -> None:
    (machine,) = start_run(world, (0,), "checkpoint.every_rounds=200", *_ADAMW)
    world.until_round(2)
    if obstacle == "known to be slow":
        machine.device.tokens_per_s /= 4
        world.until_round(7)
    machine.interrupt()
    stopped_s = world.now_s
    if obstacle == "slower than known":
        machine.device.tokens_per_s /= 1000
    elif obstacle == "second Ctrl-C":
        world.until(lambda: machine.has_logged(_EVALUATING))
        assert machine.process is not None
        machine.process.cancel()
    result = world.until_exit(machine)
    assert (result.newest / "model.safetensors").exists()
    assert list(curve(machine)) == [0]
    assert world.now_s - stopped_s < (30 if obstacle == "slower than known" else 10)


@pytest.mark.nightly
def test_end_of_an_epoch_costs_less_than_a_second_and_no_evaluation(world: World) -> None:
    waits = ("rounds.cooldown_s=0.1", "members.waiting_for_members_extra_s=0.1")
    founder, _ = start_run(world, (0, 0), *SHORT_EPOCHS, *waits, _EVERY, *_ADAMW)
    world.until(lambda: founder.seen(events.PhaseEntered, phase="COOLDOWN"))
    ended_s = world.now_s
    world.until(lambda: founder.seen(events.PhaseEntered, phase="TRAIN", epoch=1))
    assert world.now_s - ended_s < 1
    world.pass_rounds(2)
    assert all(applied % 3 == 0 for applied in curve(founder))


@pytest.mark.ci_cases("high")
@pytest.mark.parametrize(
    ("rate", "cause"),
    [(3.0, "held-out loss has risen"), (1e17, "is (nan|inf)")],
    ids=["high", "not finite"],
)
def test_diverging_run_stops_with_advice_and_its_best_checkpoint(
    world: World, rate: float, cause: str
) -> None:
    machines = [world.add(), world.add(saves_checkpoints=True)]
    world.start_run(tiny_run(_EVERY, 'schedule.kind="constant"', *_ADAMW))
    world.until_round(4)
    order(world, OwnerAction.AMEND, amendment=Amendment(learning_rate=rate))
    for machine in machines:
        result = world.until_exit(machine)
        with pytest.raises(LossDiverged, match=f"({cause}).*run create --learning-rate"):
            raise result.failure
        written = {event.param_round for event in machine.seen(events.CheckpointWritten)}
        losses = {rounds: loss for rounds, loss in curve(machine).items() if rounds in written}
        assert losses[result.rounds] == min(losses.values()) < curve(machine)[0]
        assert (result.newest / "model.safetensors").exists()
