"""The account ledger: which peers have an account, and its cost per block."""

import time
from dataclasses import replace

import pytest

from psyche_p2p.common.errors import Rejected
from psyche_p2p.common.ids import PeerId, PublicKey, Signature, peer_id_from_public_key
from psyche_p2p.coordinator import State, apply, due_commands, membership
from psyche_p2p.coordinator.state.signed import trust
from psyche_p2p.coordinator.transition import apply_command
from psyche_p2p.crypto.hashing import hash_bytes
from psyche_p2p.crypto.identity import is_acceptable_key
from psyche_p2p.wire import Phase, Withdraw
from psyche_p2p.wire.commands import Admit, Release
from psyche_p2p.wire.records import Account
from tests.support.coordinator.world import (
    START_MS,
    World,
    admit,
    identity,
    make_join,
    make_listed_config,
)

UNSIGNED = Signature(bytes(64))
EPOCH_S = 1000


def make_peers(count: int) -> list[PeerId]:
    keys = (hash_bytes(b"%d" % number) for number in range(2 * count))
    peers = [peer_id_from_public_key(PublicKey(key)) for key in keys if is_acceptable_key(key)]
    return peers[:count]


def in_training() -> World:
    world = World.start(make_listed_config(rounds={"epoch_s": EPOCH_S}))
    world.run_until(Phase.TRAIN, rounds=2)
    return world


def come_and_go(state: State, peer: PeerId) -> State:
    at = state.time_ms
    joined = apply_command(state, Admit(peer, make_join(nonce=at), UNSIGNED), trust)
    return apply_command(joined, Release(peer, Withdraw(state.epoch, "", at + 1), UNSIGNED), trust)


def end_epoch(world: World) -> None:
    world.wait(EPOCH_S)
    world.run_until(Phase.WAITING_FOR_MEMBERS)


def peers_with_accounts(state: State) -> set[PeerId]:
    return {account.peer for account in state.accounts}


# Retention


def test_join_of_a_peer_that_has_left_cannot_be_replayed() -> None:
    world, newcomer = in_training(), identity(30)
    join = admit(newcomer, make_join(nonce=world.state.time_ms), world.run_id)
    world.state = come_and_go(world.state, newcomer.peer_id)
    with pytest.raises(Rejected, match="not newer than its last"):
        world.decide(join)
    end_epoch(world)
    with pytest.raises(Rejected, match="this join was made"):
        world.decide(join)
    world.decide(admit(newcomer, make_join(nonce=world.clock_ms), world.run_id))


def test_unused_old_join_cannot_revive_a_dead_member() -> None:
    """It sent two joins at first, and any peer may have kept the second."""
    world, member = in_training(), identity(1)
    kept = admit(member, make_join(nonce=START_MS + 1), world.run_id)
    world.dead.add(member.peer_id)
    end_epoch(world)
    with pytest.raises(Rejected, match="this join was made"):
        world.decide(kept)


def test_a_full_ledger_admits_only_peers_that_it_knows(monkeypatch: pytest.MonkeyPatch) -> None:
    world = in_training()
    monkeypatch.setattr(membership, "MAX_ACCOUNTS", len(world.state.accounts) + 1)
    first, second = identity(10).peer_id, identity(11).peer_id
    state = come_and_go(world.state, first)
    with pytest.raises(Rejected, match="ledger is full"):
        come_and_go(state, second)
    later = replace(state, time_ms=state.time_ms + 2)
    assert peers_with_accounts(come_and_go(later, first)) == peers_with_accounts(state)


def test_points_that_overflow_an_account_are_rejected() -> None:
    state = in_training().state
    with pytest.raises(Rejected, match="a number overflows an account's field"):
        membership.credit(state, {state.members[0].peer: 1 << 63})


# Cost


def with_workers(world: World, count: int) -> State:
    """Return the state with `count` more accounts of former members."""
    workers = {peer: Account(peer, START_MS, 1, 0, False) for peer in make_peers(count)}
    accounts, points = world.state.accounts.updated(workers), world.state.points_issued + count
    return replace(world.state, accounts=accounts, points_issued=points)


def time_a_block(world: World) -> float:
    """Return the best of several CPU times of building and applying a round's last block."""
    statements, times = world.statements(), []
    for _ in range(7):
        began = time.thread_time()
        block = world.propose(due_commands(world.state, statements, world.clock_ms))
        apply(world.state, block)
        times.append(time.thread_time() - began)
    return min(times)


@pytest.mark.slow
def test_block_cost_is_nearly_independent_of_ledger_size() -> None:
    """Rehashing the whole ledger in every block takes a hundred times as long."""
    world, times = in_training(), []
    fresh = world.state
    for count in (100, 20_000):
        world.state = fresh
        world.state = with_workers(world, count)
        times.append(time_a_block(world))
    few, many = times
    assert many < 20 * few
