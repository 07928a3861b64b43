"""Two of eight collude against an owner that decides, mostly while the honest peers are away."""

import pytest
from lab.attacks.catalogue import Attack
from lab.virtual.collusions import forge_weights
from lab.virtual.machine import Machine
from lab.virtual.scenes import lasting, read_commands
from lab.virtual.world import World

from psyche_p2p.common import events
from psyche_p2p.wire.commands import RecordVerdict
from tests.scenarios.test_departures import require_confirmed, start_with_colluders, withdraw

pytestmark = pytest.mark.nightly


def start(world: World, *changes: str) -> list[Machine]:
    machines = start_with_colluders(world, (0,) * 8, "committee.owner_decides=true", *changes)
    assert world.rounds[0].shards == 2
    return machines


def test_colluders_close_no_round_while_the_owner_is_cut_off(world: World) -> None:
    owner, first, _, *others = start(world)
    withdraw(world, *others)
    world.partition(owner)
    world.wait(1)
    known = len(first.seen(events.RoundClosed))
    world.until_training(owner)
    world.pass_rounds(4)
    assert len(first.seen(events.RoundClosed)) == known


def test_two_forgers_of_three_log_no_false_root(world: World) -> None:
    owner, first, second, *others = start(world, lasting(7))
    withdraw(world, *others)
    world.until(forge_weights(world, first, second))
    require_confirmed(world, owner)
    assert not owner.seen(events.Resynced)


def test_two_false_accusers_of_four_eject_nobody(world: World) -> None:
    owner, first, second, _, *others = start(world, "committee.audit_fraction=0.5", lasting(7))
    withdraw(world, *others)
    for accuser in (first, second):
        accuser.attack(Attack.FALSE_ACCUSER)
    require_confirmed(world, owner)
    logged = (each for each in read_commands(owner) if isinstance(each, RecordVerdict))
    assert {each.auditor for each in logged if each.verdict.is_failed} == {first.id, second.id}
    assert not owner.seen(events.MemberChanged, what="ejected")


def test_false_sums_are_refuted(world: World) -> None:
    owner, first, second, *others = start(world)
    for reducer in (first, second):
        reducer.attack(Attack.FALSE_SUM)
    world.pass_rounds(3)
    world.expect_one_root()
    faults = (fault for honest in (owner, *others) for fault in honest.seen(events.PeerFaulted))
    assert {fault.peer for fault in faults} == {first.id, second.id}
    assert not any(closed.void_shards for closed in world.rounds.values())


def test_owner_that_is_cut_off_from_all_trains_alone_until_they_rejoin(world: World) -> None:
    owner, *others = start(world)
    world.partition(owner)
    world.until(lambda: len(owner.seen(events.MemberChanged, what="dropped")) == len(others))
    world.partition()
    world.until_training(owner, *others)
    world.expect_one_root()
