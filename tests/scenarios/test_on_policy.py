"""On-policy distillation among peers. The world fails if an honest machine is accused."""

import math
from pathlib import Path
from typing import Any

import pytest
from lab.virtual.promises import verify_result
from lab.virtual.scenes import list_dropped
from lab.virtual.world import World

from psyche_p2p.common import events
from psyche_p2p.config.load import with_changes
from psyche_p2p.observe.unchecked import describe_unchecked
from psyche_p2p.training import batches, state
from psyche_p2p.training.rollouts import ask_teacher
from psyche_p2p.training.teacher import open_run_teacher
from tests.support.training.opd import LIES, Tampered, create_opd_run

_SETTINGS = {"committee.audit_fraction": 0.25, "schedule.kind": "constant"}


@pytest.fixture
def teachers(monkeypatch: pytest.MonkeyPatch) -> dict[str, Tampered]:
    """Each trainer's teacher by its peer, once it is open."""
    opened: dict[str, Tampered] = {}

    def open_teacher(config: Any, setup: Any, device: Any) -> Any:
        if (teacher := open_run_teacher(config, setup, device)) is None:
            return None
        return opened.setdefault(setup.peer, Tampered(teacher))

    monkeypatch.setattr(state, "open_run_teacher", open_teacher)
    return opened


def start(world: World, folder: Path, trainers: int, rounds: int) -> dict[str, Any]:
    config, places = create_opd_run(folder, batch_size=6, learning_rate=1e-2, settings=_SETTINGS)
    world.archive = world.folder / "archive"
    for _ in range(trainers):
        world.add(**places)
    changes = {"run.total_tokens": rounds * config.round_tokens, "rounds.max_batch_growth": 1}
    world.start_run(with_changes(config, changes))
    return places


def test_student_nears_its_teacher_and_only_a_verifier_with_it_is_satisfied(
    world: World, tmp_path: Path
) -> None:
    places = start(world, tmp_path, trainers=2, rounds=12)
    result, _ = (world.until_exit(machine) for machine in world.machines)
    first, *_, last = world.machines[0].seen(events.Evaluated)
    assert last.loss < 0.9 * first.loss
    assert result.history.units.measure == "divergence"
    assert not list(describe_unchecked(result.history))

    found = verify_result(world, result.newest, replay=2, teacher=places["teacher"])
    assert (found.verdict, found.gaps) == ("spot-checked", [])
    found = verify_result(world, result.newest, replay=1, teacher="")
    assert (found.verdict, found.faults) == ("incomplete", [])
    assert found.gaps == ["the teacher's scores in the updates are unchecked; give --teacher"]


def test_false_scores_convict_nobody_but_every_result_and_verify_name_the_trainer(
    world: World, tmp_path: Path, teachers: dict[str, Tampered]
) -> None:
    places = start(world, tmp_path, trainers=2, rounds=12)
    founder, liar = world.machines
    witness = world.join(world.add(None))
    world.until_training(liar)
    # It lies only while it trains, and so disputes nobody's scores in return.
    with pytest.MonkeyPatch.context() as patches:

        def ask_falsely(own: Any, groups: Any) -> Any:
            teachers[own.peer].lie = LIES["planted"] if own.peer == liar.id else None
            scores = ask_teacher(own, groups)
            teachers[own.peer].lie = None
            return scores

        patches.setattr(batches, "ask_teacher", ask_falsely)
        results = [world.until_exit(machine) for machine in (founder, witness, liar)]
    assert not founder.seen(events.Rewound)
    assert not founder.seen(events.Accused)
    for machine in (founder, witness):
        (dispute,) = machine.seen(events.DifferenceReported, kind="scores")
        assert (dispute.peer, dispute.auditor) == (liar.id, founder.id)
        assert machine.has_logged(f"psyche-peer run ban {liar.id} --failed-round {dispute.round}")
    (caveat,) = describe_unchecked(results[0].history)
    assert caveat.is_failure
    assert "published scores that differ" in caveat.text
    assert f"psyche-peer run ban {liar.id}" in caveat.remedy

    found = verify_result(world, results[0].newest, replay="all", teacher=places["teacher"])
    assert (found.verdict, found.faults) == ("incomplete", [])
    assert any(f"psyche-peer run ban {liar.id}" in gap for gap in found.gaps)
    assert not any(founder.id in gap for gap in found.gaps)


def test_nobody_trains_or_is_accused_while_the_teacher_is_down(
    world: World, tmp_path: Path, teachers: dict[str, Tampered]
) -> None:
    start(world, tmp_path, trainers=2, rounds=1000)
    world.until_round(3)
    for teacher in teachers.values():
        teacher.outages = math.inf
    world.wait(30)
    before = [len(machine.seen(events.Trained)) for machine in world.machines]
    world.wait(600)
    assert [len(machine.seen(events.Trained)) for machine in world.machines] == before
    assert all(machine.has_logged("the teacher is down") for machine in world.machines)
    for teacher in teachers.values():
        teacher.outages = 0
    # A virtual trainer has no thread to wait on, so it has given up both open rounds.
    stuck = world.last_round
    world.until(lambda: world.last_round >= stuck + 2, 700)
    for machine in world.machines:
        world.until_training(machine)
    world.expect_one_root()
    assert not list_dropped(world)
