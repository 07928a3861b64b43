"""A student without valid targets waits and is not blamed, and never trains on the data alone."""

import pytest
from lab.attacks.catalogue import Attack
from lab.virtual.scenes import list_dropped, tiny_run
from lab.virtual.world import World

from psyche_p2p.common import events
from psyche_p2p.common.errors import Unavailable
from psyche_p2p.member.distillation import MAX_UNTAUGHT_ROUNDS

_TAUGHT = ("distillation.enabled=true", "distillation.start_round=0", "rounds.max_round_train_s=20")


def test_student_skips_the_rounds_of_a_bad_teacher_and_learns_from_the_other(world: World) -> None:
    _, student, teacher = world.add(), world.add(1), world.add()
    teacher.turn_byzantine()
    world.start_run(tiny_run(*_TAUGHT))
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
    world.start_run(tiny_run(*_TAUGHT))
    world.until_training(student)
    teacher.attack(Attack.BAD_TEACHER)
    with pytest.raises(Unavailable, match=f"no valid targets .* {MAX_UNTAUGHT_ROUNDS} rounds"):
        world.until_exit(student)
    (idle,) = student.seen(events.Idle, reason="no targets")
    assert student.seen(events.Trained)[-1].round < idle.round
    assert student.seen(events.PeerFaulted, peer=teacher.id)
    assert not list_dropped(world)
