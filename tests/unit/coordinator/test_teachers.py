"""Teachers in the log: a student is never blamed for its teacher, and never trains without one."""

import pytest

from psyche_p2p.wire import Phase
from tests.support.coordinator.audits import account_of
from tests.support.coordinator.invited import close_rounds
from tests.support.coordinator.world import World, identity, make_config, make_join

TEACHER = identity(1)
OWN_MODEL = {"enabled": True}


@pytest.mark.slow
def test_students_of_a_bad_teacher_miss_no_round_and_the_run_goes_on() -> None:
    joins = {number: make_join(tier=int(number > 1)) for number in range(1, 5)}
    world = World.start(make_config(distillation=OWN_MODEL), joins)
    world.bad_teachers = {TEACHER.peer_id}
    close_rounds(world, 8)
    assert [member.missed_rounds for member in world.state.active_members] == [0] * 4
    assert [blob.trainer for blob in world.state.closed_rounds[-1].accepted] == [TEACHER.peer_id]


def test_targets_are_work_in_the_weights_even_without_an_update() -> None:
    joins = {number: make_join(tier=int(number > 3)) for number in range(1, 8)}
    world = World.start(make_config(distillation=OWN_MODEL), joins)
    world.run_until(Phase.TRAIN)
    teacher = next(slot.teacher for slot in world.state.open_rounds[0].slots if slot.teacher)
    world.busy = {teacher}
    close_rounds(world, 1)
    assert (account_of(world, teacher).first_round, account_of(world, teacher).lowest_tier) == (
        0,
        0,
    )
