"""Helpers in the log: their slots, their points, and when their mode may change."""

from dataclasses import replace

import pytest

from psyche_p2p.common.errors import Rejected
from psyche_p2p.common.ids import Helper, Tier
from psyche_p2p.coordinator.audits import list_judges
from psyche_p2p.coordinator.epochs import ready_statement
from psyche_p2p.coordinator.membership import contribution_points
from psyche_p2p.wire.commands import Enter, PeerSignature
from psyche_p2p.wire.messages import Phase
from tests.support.coordinator.audits import make_verdict, record
from tests.support.coordinator.closing import points_of
from tests.support.coordinator.invited import withdraw
from tests.support.coordinator.world import (
    World,
    admit,
    identity,
    make_join,
    make_listed_config,
)

HELPER = Helper(50)


def start_with_helper() -> World:
    joins = {n: replace(make_join(), helper=HELPER if n == 1 else None) for n in range(1, 5)}
    world = World.start(make_listed_config(run={"total_rounds": 100}), joins)
    world.run_until(Phase.TRAIN, rounds=1)
    return world


def test_helper_gets_a_slot_of_tier_0_and_the_points_of_its_flops() -> None:
    world, peer = start_with_helper(), identity(1).peer_id
    (slot,) = (slot for slot in world.state.open_rounds[0].slots if slot.trainer == peer)
    assert (slot.tier, slot.helper) == (0, HELPER)
    rules = world.state.rules
    # Against a half-width slice, it has two of the three matmuls of each further neuron.
    full_flops, slice_flops = rules.count_flops(Tier(0)), rules.count_flops(Tier(1))
    assert 3 * (rules.count_flops(Tier(0), HELPER) - slice_flops) == 2 * (full_flops - slice_flops)
    full, own = (contribution_points(rules, 6, work) for work in (make_join(), slot))
    assert points_of(world, identity(2).peer_id) - points_of(world, peer) == full - own > 0


@pytest.mark.slow
@pytest.mark.parametrize("helper", [HELPER, None, Helper(51)])
def test_helper_returns_to_an_open_slot_only_in_the_same_mode(helper: Helper | None) -> None:
    world, peer = start_with_helper(), identity(1)
    withdraw(world, peer)
    world.wait(1)
    join = replace(make_join(nonce=world.clock_ms), helper=helper)
    world.decide(admit(peer, join, world.run_id))
    ready = world.sign(peer.peer_id, ready_statement(world.state, join))
    enter = Enter(world.state.epoch, (PeerSignature(ready.sender, ready.signature),))
    if helper == HELPER:
        world.decide(enter)
        return
    with pytest.raises(Rejected, match="not a waiting trainer"):
        world.decide(enter)


@pytest.mark.parametrize(("tier", "has_gate"), [(1, False), (0, True)])
def test_helper_whose_work_no_peer_could_replay_is_refused(tier: int, has_gate: bool) -> None:
    config = make_listed_config(distillation={"suffix_gate": {"enabled": has_gate}})
    world = World.start(config, {number: make_join() for number in range(1, 5)})
    join = replace(make_join(tier=tier, nonce=world.clock_ms), helper=HELPER)
    with pytest.raises(Rejected, match="a helper holds tier 0"):
        world.decide(admit(identity(9), join, world.run_id))


def test_judges_are_the_voters_that_can_replay_the_work() -> None:
    full, half, quarter, tier_1, tier_2 = range(1, 6)
    joins = {
        full: make_join(),
        half: replace(make_join(), helper=HELPER),
        quarter: replace(make_join(), helper=Helper(25)),
        tier_1: make_join(tier=1),
        tier_2: make_join(tier=2),
    }
    world = World.start(make_listed_config(), joins)
    world.run_until(Phase.TRAIN)
    expected = {
        full: (),
        half: (full,),
        quarter: (full, half),
        tier_1: (full, half),
        tier_2: (full, half, quarter, tier_1),
    }
    for number, judges in expected.items():
        found = list_judges(world.state, identity(number).peer_id, joins[number])
        assert found == {identity(judge).peer_id for judge in judges}


@pytest.mark.parametrize("named", [None, Helper(51)])
def test_a_colluder_cannot_become_the_only_judge_by_naming_wider_work(named: Helper | None) -> None:
    joins = {n: replace(make_join(), helper=None if n == 1 else HELPER) for n in range(1, 5)}
    world = World.start(make_listed_config(committee={"audit_fraction": 0.05}), joins)
    world.run_until(Phase.TRAIN, rounds=1)
    colluder, cheater = identity(1).peer_id, identity(2).peer_id
    with pytest.raises(Rejected, match="never trained that much"):
        record(world, [colluder], replace(make_verdict(cheater, 0), helper=named))
    trained = replace(make_verdict(cheater, 0), helper=HELPER)
    assert list_judges(world.state, cheater, trained) > {colluder}


def test_member_that_could_withdraw_cannot_end_the_epoch_by_asking_for_other_work() -> None:
    world = start_with_helper()
    world.wait(1)
    world.decide(admit(identity(1), make_join(nonce=world.clock_ms), world.run_id))
    world.run_until(Phase.TRAIN, rounds=5)
    assert world.state.applicants
    assert world.state.epoch == 0
