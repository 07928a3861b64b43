"""Anti-entropy delivers what gossip loses to all peers within a deadline, in virtual time."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from random import Random

import pytest

from psyche_p2p.common.errors import WireError
from psyche_p2p.common.ids import (
    BatchInterval,
    BlobHash,
    BlockHash,
    EpochIndex,
    Height,
    PeerId,
    RoundIndex,
)
from psyche_p2p.net.gossip.anti_entropy import MAX_BLOCKS_AT_ONCE, AntiEntropy
from psyche_p2p.net.gossip.statement_pool import Frontier, StatementPool
from psyche_p2p.wire import Attestation, AttestedBlob, Envelope, open_envelope, seal
from psyche_p2p.wire.requests import PullRequest, StatementSet, Topic
from tests.support.net.builders import RUN, make_person
from tests.support.net.gossip_world import FRONTIER, GossipWorld, count_held, make_statement

ALICE, BOB, EVE = (make_person(name).identity for name in ("alice", "bob", "eve"))


def make_pool(
    frontier: Frontier = FRONTIER, on_new: Callable[[Envelope], None] = lambda _: None
) -> StatementPool:
    return StatementPool(RUN, {ALICE.peer_id, BOB.peer_id}.__contains__, frontier, on_new)


def slowest_s(number: int, seed: int, drop: float, statements: int) -> float:
    """Return the worst propagation time of statements published over two seconds."""
    world = GossipWorld(number, seed, drop)
    for index in range(statements):
        author = world.random.choice(world.peers)
        world.publish(author, index, at=world.random.random() * 2)
    world.run(30.0)
    assert not world.unfinished, f"seed {seed}: {world.unfinished} statements are not everywhere"
    return max(world.complete_after.values())


@pytest.mark.ci_cases("0", "1")
@pytest.mark.parametrize("seed", range(10))
def test_converges_within_three_seconds_at_20_percent_loss(seed: int) -> None:
    assert slowest_s(16, seed, drop=0.2, statements=60) < 3.0


@pytest.mark.parametrize("number", [4, 64])
def test_converges_within_three_seconds_for_few_and_many_peers(number: int) -> None:
    assert slowest_s(number, seed=number, drop=0.2, statements=60) < 3.0


def test_converges_without_any_gossip() -> None:
    assert slowest_s(16, seed=1, drop=1.0, statements=30) < 8.0


def test_peers_in_sync_pull_nothing() -> None:
    world = GossipWorld(8, seed=2, drop=0.0)
    for index in range(10):
        world.publish(world.peers[0], index, at=0.1)
    world.run(2.0)
    before = world.exchanges
    world.run(20.0)
    assert world.exchanges == before


def test_exchange_leaves_both_with_the_union() -> None:
    ours, theirs = make_pool(), make_pool()
    for index in range(9):
        (ours if index % 2 else theirs).accept(make_statement(ALICE, index))
    request = ours.differing(theirs.digest())
    wanted, given = theirs.wanted(request), theirs.lacking(request)
    for raw in given:
        ours.accept(raw)
    for raw in ours.named(wanted):
        theirs.accept(raw)
    assert count_held(ours) == count_held(theirs) == 9
    assert ours.digest() == theirs.digest()
    assert ours.differing(theirs.digest()).sets == ()


def test_duplicate_statement_is_held_and_reported_once() -> None:
    new: list[Envelope] = []
    pool, raw = make_pool(on_new=new.append), make_statement(ALICE, 0)
    assert pool.accept(raw)
    assert not pool.accept(raw)
    assert not pool.add(open_envelope(raw, RUN))
    assert [envelope.raw for envelope in new] == [raw]


def test_non_member_and_closed_round_statements_are_dropped() -> None:
    pool = make_pool()
    assert not pool.accept(make_statement(EVE, 0))
    pool.move_to(replace(FRONTIER, rounds=((EpochIndex(1), RoundIndex(8)),)))
    assert not pool.accept(make_statement(ALICE, 0))
    assert count_held(pool) == 0


def test_advancing_frontier_drops_only_closed_sets() -> None:
    pool = make_pool()
    for index in range(6):
        pool.accept(make_statement(ALICE, index))
    pool.move_to(replace(FRONTIER, height=Height(10), block_hash=BlockHash(b"c" * 32)))
    assert count_held(pool) == 4  # the votes for the old height are gone


def test_statement_count_is_limited_per_sender() -> None:
    pool = make_pool()
    held = sum(pool.accept(make_statement(ALICE, 3 * index)) for index in range(100))
    assert held == 16
    assert pool.accept(make_statement(BOB, 0))


def test_statement_bytes_are_limited_per_sender() -> None:
    """Thousands of maximum-size statements would otherwise take half a gigabyte."""
    pool, mark = make_pool(), BlobHash(b"m" * 32)
    blobs = (AttestedBlob(BatchInterval(0, 8), ALICE.peer_id, mark, mark),) * 500
    large = [
        Attestation(EpochIndex(1), RoundIndex(7), blobs, RoundIndex(7), (), pace, 1)
        for pace in range(1, 9)
    ]
    held = [
        raw for raw in (seal(attestation, RUN, ALICE) for attestation in large) if pool.accept(raw)
    ]
    assert 200_000 < sum(map(len, held)) <= 1 << 18
    assert pool.accept(seal(large[0], RUN, BOB))


def test_malformed_statement_raises() -> None:
    good = make_statement(ALICE, 0)
    for raw in (b"", b"junk", good[:-1], bytes([good[0]]) + good[2:], good + b"\0"):
        with pytest.raises(WireError):
            make_pool().accept(raw)


def test_set_named_twice_is_answered_once() -> None:
    pool = make_pool()
    pool.accept(make_statement(ALICE, 0))
    empty = StatementSet(Topic.COMMITMENTS, EpochIndex(1), 7, ())
    assert len(pool.lacking(PullRequest((empty,) * 50))) == 1
    unknown = StatementSet(Topic.COMMITMENTS, EpochIndex(1), 8, ())
    assert pool.lacking(PullRequest((unknown,))) == []
    assert pool.named(PullRequest((unknown,))) == []


def test_blocks_are_requested_from_member_with_longer_log() -> None:
    core = AntiEntropy(make_pool(), 1.0, Random(0).choice)
    ahead = make_pool(replace(FRONTIER, height=Height(500))).digest()
    exchange = core.on_digest(ahead)
    assert exchange.first_block == FRONTIER.height + 1
    assert exchange.block_count == MAX_BLOCKS_AT_ONCE
    assert core.on_digest(make_pool().digest()).first_block is None


def test_three_failures_put_member_in_backoff() -> None:
    core = AntiEntropy(make_pool(), 1.0, Random(0).choice)
    for second in range(3):
        assert core.on_due([BOB.peer_id], second) == BOB.peer_id
        core.on_failure(BOB.peer_id, second)
    assert core.on_due([BOB.peer_id], 3.0) is None
    assert core.on_due([BOB.peer_id, ALICE.peer_id], 4.0) == ALICE.peer_id
    assert core.on_due([BOB.peer_id], 70.0) == BOB.peer_id


def test_offline_members_do_not_starve_online_ones() -> None:
    """Each costs a full client timeout, and a dropped peer stays a member for long."""
    online, offline = (
        [make_person(f"{kind} {n}").peer for n in range(6)] for kind in ("here", "gone")
    )
    core, now, compared = AntiEntropy(make_pool(), 1.0, Random(0).choice), 0.0, 0
    while now < 3600.0:
        peer = core.on_due([*online, *offline], now)
        if peer in online:
            core.on_success(peer)
            compared += 1
        elif peer in offline:
            now += 10.0
            core.on_failure(peer, now)
        now += 1.0
    assert compared > 2500


def test_forgive_clears_backoff() -> None:
    core = AntiEntropy(make_pool(), 1.0, Random(0).choice)
    for second in range(3):
        core.on_failure(BOB.peer_id, second)
    assert core.on_due([BOB.peer_id], 3.0) is None
    core.forgive(BOB.peer_id)
    assert core.on_due([BOB.peer_id], 4.0) == BOB.peer_id
    core.on_failure(BOB.peer_id, 5.0)
    assert core.on_due([BOB.peer_id], 6.0) == BOB.peer_id


def test_no_partner_is_chosen_without_members() -> None:
    no_members: list[PeerId] = []
    core = AntiEntropy(make_pool(), 1.0, Random(0).choice)
    assert core.next_deadline() is None
    assert core.on_due(no_members, 5.0) is None
    assert core.next_deadline() == 6.0


def test_every_member_is_called_once_a_turn() -> None:
    members = [PeerId(name) for name in "abcdef"]
    core = AntiEntropy(make_pool(), 1.0, Random(0).choice)
    called = [core.on_due(members, now) for now in range(30)]
    assert all(set(called[first : first + 6]) == set(members) for first in range(25))
