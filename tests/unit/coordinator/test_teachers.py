"""Teachers in the log: a student is never blamed for its teacher, and never trains without one."""

from __future__ import annotations

from dataclasses import replace

import pytest

from psyche_p2p.wire import Join, Phase, Role
from psyche_p2p.wire.records import MemberStatus
from tests.support.coordinator.audits import account_of
from tests.support.coordinator.invited import close_rounds, withdraw
from tests.support.coordinator.world import World, admit, identity, make_config, make_join

TEACHER = identity(1)
OWN_MODEL = {"enabled": True}
NAMED = make_config(distillation=OWN_MODEL | {"teachers": (TEACHER.peer_id,)})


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


@pytest.mark.slow
def test_a_named_teacher_is_dropped_if_none_of_its_students_delivers() -> None:
    world = World.start(NAMED, 4)
    world.busy = {identity(2).peer_id, identity(3).peer_id}
    close_rounds(world, 3)
    assert [member.missed_rounds for member in world.state.active_members] == [0] * 4
    world.bad_teachers = {TEACHER.peer_id}
    world.run_until(Phase.WAITING_FOR_MEMBERS, limit=1000)
    gone = [member.peer for member in world.state.members if member.status is MemberStatus.DROPPED]
    assert gone == [TEACHER.peer_id]


@pytest.mark.slow
@pytest.mark.parametrize("unable", [make_join(tier=1), make_join([Role.WITNESS])])
def test_a_run_waits_for_a_named_teacher_that_can_teach(unable: Join) -> None:
    world = World.start(NAMED, 4)
    close_rounds(world, 1)
    withdraw(world, TEACHER)
    world.run_until(Phase.WAITING_FOR_MEMBERS)
    world.dead.clear()
    world.decide(admit(TEACHER, replace(unable, nonce=world.clock_ms), world.run_id))
    world.wait(100)
    assert not world.step()
    world.decide(admit(TEACHER, make_join(nonce=world.clock_ms), world.run_id))
    world.run_until(Phase.TRAIN)
    assert {slot.teacher for slot in world.state.open_rounds[0].slots} == {TEACHER.peer_id}
