"""A student without valid targets waits and is not blamed, and never trains on the data alone."""

from __future__ import annotations

import shutil

import pytest
from lab.attacks.catalogue import Attack
from lab.virtual.scenes import ADAMW, lasting, list_dropped, start_run, tiny_run
from lab.virtual.world import World, open_world

from psyche_p2p.common import events
from psyche_p2p.common.errors import Unavailable
from psyche_p2p.member.distillation import MAX_UNTAUGHT_ROUNDS

_TAUGHT = ("distillation.enabled=true", "distillation.start_round=0", "rounds.max_round_train_s=20")
_SERVER_WAIT = "distillation.targets_wait_s=10"


def test_student_skips_the_rounds_of_a_bad_teacher_and_learns_from_the_other(world: World) -> None:
    _, student, teacher = world.add(), world.add(1), world.add()
    teacher.turn_byzantine()
    world.start_run(tiny_run(*_TAUGHT, _SERVER_WAIT))
    world.until_training(student)
    teacher.attack(Attack.BAD_TEACHER)
    world.until(lambda: len(student.seen(events.PeerFaulted, peer=teacher.id)) >= 4, 600)
    world.until_training(student)
    skipped = {idle.round for idle in student.seen(events.Idle, reason="no targets")}
    assert skipped
    assert skipped.isdisjoint(trained.round for trained in student.seen(events.Trained))
    assert student not in list_dropped(world)


def test_student_stops_loudly_if_its_only_teacher_keeps_sending_invalid_targets(
    world: World,
) -> None:
    teacher, student = world.add(), world.add(1)
    teacher.turn_byzantine()
    world.start_run(tiny_run(*_TAUGHT, _SERVER_WAIT))
    world.until_training(student)
    teacher.attack(Attack.BAD_TEACHER)
    with pytest.raises(Unavailable, match=f"no valid targets .* {MAX_UNTAUGHT_ROUNDS} rounds"):
        world.until_exit(student)
    (idle,) = student.seen(events.Idle, reason="no targets")
    assert student.seen(events.Trained)[-1].round < idle.round
    assert student.seen(events.PeerFaulted, peer=teacher.id)
    assert not list_dropped(world)


def test_run_waits_while_its_named_teacher_is_away(world: World) -> None:
    with open_world(world.seed) as earlier:
        trained = earlier.until_exit(*start_run(earlier, [0], lasting(5)))
        shutil.copytree(trained.newest, world.folder / "teacher")
    student, teacher = world.add(), world.add(teacher=str(world.folder / "teacher"))
    named = f'distillation.teachers=["{teacher.id}"]', "distillation.top_k=8"
    world.create_run(tiny_run(*ADAMW, *_TAUGHT, _SERVER_WAIT, *named), student)
    student.start()
    world.until(lambda: student.has_logged("none of the run's teachers is online"))
    assert not world.rounds
    world.join(teacher)
    world.until_training(student)
    teacher.interrupt()
    world.until_exit(teacher)
    world.wait(60)
    before = len(student.seen(events.Trained)), world.last_round
    world.wait(200)
    assert (len(student.seen(events.Trained)), world.last_round) == before
    teacher.start()
    world.until_training(student)
    assert not list_dropped(world)
