"""Who holds the full model, and who can begin or end the run's wait for it."""

from dataclasses import replace

import pytest

from psyche_p2p.common.errors import Rejected
from psyche_p2p.common.ids import Helper
from psyche_p2p.coordinator import UNHELD, ready_statement
from psyche_p2p.coordinator.final_roots import make_close_epoch
from psyche_p2p.crypto.identity import Identity
from psyche_p2p.wire import Phase, Withdraw
from psyche_p2p.wire.commands import Enter, OwnerCommand, PeerSignature, Release
from psyche_p2p.wire.messages import OwnerAction, OwnerOrder, Role
from tests.support.coordinator.invited import (
    OWNER,
    begin_next_epoch,
    close_rounds,
    join_with,
    make_admit,
    make_code,
)
from tests.support.coordinator.world import World, identity, make_config, make_join, param_roots

FOUNDER = identity(1)
NEWCOMER = identity(9)


def start(*tiers: int, helper: Helper | None = None) -> World:
    """Train two rounds of a run whose first members have these tiers."""
    joins = {index: make_join(tier=tier) for index, tier in enumerate(tiers, start=1)}
    joins[1] = replace(joins[1], helper=helper)
    config = make_config(
        run={"owner": OWNER.peer_id, "total_rounds": 4000},
        members={"allowlist": [identity(index).peer_id for index in joins]},
    )
    world = World.start(config, joins)
    world.run_until(Phase.TRAIN, rounds=2)
    return world


def leave(world: World, key: Identity) -> None:
    world.wait(1)
    signed = world.sign(key.peer_id, Withdraw(world.state.epoch, "", world.clock_ms))
    world.decide(Release(key.peer_id, signed.message, signed.signature))


def drop_full_model(world: World, key: Identity = OWNER) -> None:
    signed = world.sign(key.peer_id, OwnerOrder(OwnerAction.DROP_FULL_MODEL, world.clock_ms))
    world.decide(OwnerCommand(signed.message, signed.signature))


def expect_pause(world: World) -> None:
    world.run_until(Phase.COOLDOWN)
    world.wait(1000)
    while world.step():
        assert world.state.phase is Phase.COOLDOWN
    assert world.state.param_root != UNHELD


@pytest.mark.parametrize("helper", [None, Helper(50)], ids=["tier 0", "helper mode"])
def test_no_block_can_close_the_epoch_until_the_holder_returns(helper: Helper | None) -> None:
    world = start(0, 1, 1, helper=helper)
    leave(world, FOUNDER)
    expect_pause(world)
    closing = make_close_epoch(world.state, world.statements().attestations, ())
    assert closing is not None
    with pytest.raises(Rejected, match="waits for a holder of the full model"):
        world.decide(closing)
    world.decide(make_admit(world, FOUNDER, None))
    world.run_until(Phase.TRAIN)
    assert world.state.param_roots == param_roots(world.state.closed_count)


def test_claim_of_tier_0_does_not_end_the_wait() -> None:
    world = start(0, 1, 1)
    leave(world, FOUNDER)
    expect_pause(world)
    ticket = make_code(world.run_id).ticket(NEWCOMER)
    admit = make_admit(world, NEWCOMER, ticket)
    world.decide(admit)
    ready = world.sign(admit.peer, ready_statement(world.state, admit.join))
    with pytest.raises(Rejected, match="not a waiting trainer"):
        world.decide(Enter(world.state.epoch, (PeerSignature(admit.peer, ready.signature),)))


def test_joiner_is_a_holder_within_its_first_epoch() -> None:
    world = start(0, 1, 1)
    join_with(world, NEWCOMER, make_code(world.run_id))
    close_rounds(world, 4)
    leave(world, FOUNDER)
    world.is_recounting = True
    begin_next_epoch(world)
    assert world.state.param_root != UNHELD
    leave(world, NEWCOMER)
    expect_pause(world)


def test_patience_with_members_does_not_delay_the_pause() -> None:
    joins = {1: make_join(), 2: make_join(tier=1), 3: make_join(tier=1)}
    world = World.start(make_config(members={"max_missed_rounds": 10}), joins)
    world.run_until(Phase.TRAIN, rounds=2)
    world.dead.add(FOUNDER.peer_id)
    expect_pause(world)
    assert world.state.closed_count <= 2 + 3


def test_any_earlier_holder_ends_the_wait() -> None:
    world = start(0, 0, 1)
    leave(world, FOUNDER)
    leave(world, identity(2))
    expect_pause(world)
    world.decide(make_admit(world, FOUNDER, None))
    world.run_until(Phase.TRAIN)
    assert world.state.full_holders == (FOUNDER.peer_id,)


@pytest.mark.parametrize(("tiers", "is_waiting"), [((0, 0), False), ((0, 0, 1), True)])
def test_invitee_without_work_takes_over_only_among_full_peers(
    tiers: tuple[int, ...], is_waiting: bool
) -> None:
    joins = {index: make_join(tier=tier) for index, tier in enumerate(tiers, start=1)}
    world = World.start(make_config(), joins)
    world.busy.add(identity(2).peer_id)
    world.run_until(Phase.TRAIN, rounds=1)
    leave(world, FOUNDER)
    assert world.state.awaits_full_model == is_waiting


def test_invitee_that_takes_over_keeps_the_roots() -> None:
    config = make_config(run={"owner": OWNER.peer_id, "total_rounds": 4000})
    world = World.start(config, {1: make_join(), 2: make_join([Role.WITNESS])})
    world.run_until(Phase.TRAIN, rounds=2)
    leave(world, FOUNDER)
    expect_pause(world)
    world.decide(make_admit(world, NEWCOMER, make_code(world.run_id).ticket(NEWCOMER)))
    world.is_recounting = True
    world.run_until(Phase.TRAIN)
    assert world.state.param_roots == param_roots(world.state.closed_count)


def test_full_model_cannot_be_dropped_while_it_trains() -> None:
    with pytest.raises(Rejected, match="not waiting"):
        drop_full_model(start(0, 1, 1))


@pytest.mark.parametrize("phase", [Phase.TRAIN, Phase.WAITING_FOR_MEMBERS])
def test_next_tier_gets_the_same_pause_and_the_same_order(phase: Phase) -> None:
    world = start(0, 1, 2, 2)
    leave(world, FOUNDER)
    drop_full_model(world)
    assert (world.state.full_tier, world.state.full_holders) == (1, (identity(2).peer_id,))
    world.wait(10_000)
    world.run_until(phase)
    leave(world, identity(2))
    assert world.state.awaits_full_model
    drop_full_model(world)
    assert (world.state.full_tier, world.state.full_holders) == (2, ())
    world.run_until(Phase.TRAIN, rounds=world.state.closed_count + 3)
