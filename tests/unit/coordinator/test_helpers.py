"""Helpers in the log: their slots, their points, and when their mode may change."""

from __future__ import annotations

from dataclasses import replace

import pytest

from psyche_p2p.common.errors import Rejected
from psyche_p2p.common.ids import Helper, Tier
from psyche_p2p.coordinator.epochs import ready_statement
from psyche_p2p.coordinator.membership import contribution_points
from psyche_p2p.wire.commands import Enter, PeerSignature
from psyche_p2p.wire.messages import Phase
from tests.support.coordinator.closing import points_of
from tests.support.coordinator.invited import withdraw
from tests.support.coordinator.world import (
    World,
    admit,
    identity,
    make_join,
    make_open_config,
)

HELPER = Helper(Tier(1), 50)


def start_with_helper() -> World:
    joins = {n: replace(make_join(), helper=HELPER if n == 1 else None) for n in range(1, 5)}
    world = World.start(make_open_config(run={"total_rounds": 100}), joins)
    world.run_until(Phase.TRAIN, rounds=1)
    return world


def test_helper_gets_a_slot_of_tier_0_and_the_points_of_its_prefix() -> None:
    world, peer = start_with_helper(), identity(1).peer_id
    (slot,) = (slot for slot in world.state.open_rounds[0].slots if slot.trainer == peer)
    assert (slot.tier, slot.helper) == (0, HELPER)
    full, own = (contribution_points(world.state.rules, 6, Tier(tier)) for tier in (0, 1))
    assert points_of(world, identity(2).peer_id) - points_of(world, peer) == full - own > 0


@pytest.mark.slow
@pytest.mark.parametrize("helper", [HELPER, None, Helper(Tier(1), 51)])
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


@pytest.mark.parametrize(("tier", "helper"), [(1, HELPER), (0, Helper(Tier(7), 50))])
def test_helper_must_hold_tier_0_and_train_a_tier_of_the_run(tier: int, helper: Helper) -> None:
    world = start_with_helper()
    join = replace(make_join(tier=tier, nonce=world.clock_ms), helper=helper)
    with pytest.raises(Rejected, match="a helper holds tier 0"):
        world.decide(admit(identity(9), join, world.run_id))
