"""Anti-entropy delivers what gossip loses to all peers within a deadline, in virtual time."""

from collections.abc import Callable, Container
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
    View,
)
from psyche_p2p.coordinator.state.rules import MAX_CONTRIBUTIONS
from psyche_p2p.crypto.hashing import hash_bytes
from psyche_p2p.net.gossip.anti_entropy import MAX_BLOCKS_AT_ONCE, AntiEntropy
from psyche_p2p.net.gossip.statement_pool import (
    MAX_BYTES_PER_SENDER,
    MAX_REPLACEMENTS,
    Frontier,
    StatementPool,
)
from psyche_p2p.wire import (
    Attestation,
    AttestedBlob,
    Commitment,
    Envelope,
    Vote,
    VoteStep,
    encode,
    open_envelope,
    seal,
)
from psyche_p2p.wire.messages import Receipt
from psyche_p2p.wire.requests import PullRequest, StatementSet, Topic
from tests.support.net.builders import RUN, make_person
from tests.support.net.gossip_world import (
    FRONTIER,
    GossipWorld,
    count_held,
    list_held,
    make_statement,
)

ALICE, BOB, EVE = (make_person(name).identity for name in ("alice", "bob", "eve"))
TEMPLATE = open_envelope(make_statement(ALICE, 0), RUN)


def make_pool(
    frontier: Frontier = FRONTIER, on_new: Callable[[Envelope], None] = lambda _: None
) -> StatementPool:
    return StatementPool(RUN, {ALICE.peer_id, BOB.peer_id}.__contains__, frontier, on_new)


def make_core(awaited: Container[PeerId] = ()) -> AntiEntropy:
    return AntiEntropy(make_pool(), 1.0, Random(0).choice, awaited.__contains__)


def make_vote(view: int) -> Envelope:
    vote = Vote(Height(FRONTIER.height + 1), View(view), VoteStep.PREVOTE, None)
    return open_envelope(seal(vote, RUN, ALICE), RUN)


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


def test_pools_keep_the_same_newest_statements_of_a_sender() -> None:
    """No peer sends a vote twice, so a height of many views must not fill a voter's quota."""
    votes = [make_vote(view) for view in range(100)]
    for arriving in (votes, votes[::-1]):
        pool = make_pool()
        for vote in arriving:
            pool.add(vote)
        assert set(list_held(pool)) == {vote.raw for vote in votes[-64:]}
        assert pool.accept(make_statement(BOB, 2))


def test_ever_newer_statements_pass_no_faster_than_by_gossip() -> None:
    new: list[Envelope] = []
    pool = make_pool(on_new=new.append)
    core = AntiEntropy(pool, 1.0, Random(0).choice, lambda _: True)
    flood = [make_vote(view).raw for view in range(200)]
    core.on_pulled(PullRequest(()), flood)
    assert len(new) == 64 + MAX_REPLACEMENTS
    core.on_due([], 1.0)
    core.on_pulled(PullRequest(()), flood)  # the replays of replaced ones use up nothing
    assert len(new) == 64 + 2 * MAX_REPLACEMENTS
    assert count_held(pool) == 64
    assert pool.accept(make_statement(BOB, 2))


def test_statement_bytes_are_limited_per_sender_and_spare_its_other_kinds() -> None:
    """Thousands of maximum-size statements would otherwise take half a gigabyte."""
    pool, mark = make_pool(), BlobHash(b"m" * 32)
    receipt = seal(Receipt(EpochIndex(1), RoundIndex(7), b"\1", mark, 1), RUN, ALICE)
    pool.accept(receipt)
    blob = AttestedBlob(BatchInterval(0, 8), ALICE.peer_id, mark, mark)
    large = [
        Attestation(EpochIndex(1), RoundIndex(7), (blob,) * count, RoundIndex(7), ())
        for count in range(493, 501)
    ]
    for attestation in large:
        assert pool.accept(seal(attestation, RUN, ALICE))
    assert 200_000 < sum(map(len, list_held(pool))) <= MAX_BYTES_PER_SENDER
    assert receipt in list_held(pool)
    assert pool.accept(seal(large[0], RUN, BOB))


def make_commitment(sender: PeerId, index: int) -> Envelope:
    """Return a commitment to batch `index` that counts as verified, since signing takes long."""
    mark = BlobHash(bytes(32))
    message = Commitment(
        EpochIndex(1), RoundIndex(7), BatchInterval(index, index + 1), mark, 1, mark, 1
    )
    raw = f"{sender} {index}".encode()
    return replace(TEMPLATE, id=hash_bytes(raw), sender=sender, message=message, raw=raw)


def test_trainer_cannot_displace_its_own_commitment() -> None:
    """Some witnesses may have attested it, and a proposer needs it to use their attestations."""
    flood = [make_commitment(ALICE.peer_id, index) for index in range(400)]
    real = min(flood, key=lambda envelope: envelope.id)
    assigned = frozenset({(RoundIndex(7), real.message.batch, ALICE.peer_id)})
    pool = make_pool(replace(FRONTIER, assigned=assigned))
    for envelope in flood:
        pool.add(envelope)
    assert count_held(pool) == MAX_CONTRIBUTIONS
    assert real.raw in list_held(pool)


@pytest.mark.slow
def test_flooders_that_fill_a_set_shut_out_no_sender_and_no_other_set() -> None:
    pool = StatementPool(RUN, lambda _: True, FRONTIER, lambda _: None)
    for flooder in range(28):
        for index in range(MAX_CONTRIBUTIONS):
            pool.add(make_commitment(PeerId(f"flooder {flooder}"), index))
    assert count_held(pool) == 7000
    assert pool.add(make_commitment(ALICE.peer_id, 0))
    assert pool.accept(make_statement(ALICE, 1))
    requested = set()
    for _ in range(2):
        pool.begin_period()
        request = pool.differing(make_pool().digest())
        encode(request)
        requested |= {named.topic for named in request.sets}
    assert requested == {Topic.COMMITMENTS, Topic.ATTESTATIONS}


def test_attestation_is_reported_again_after_a_block() -> None:
    """That block may seat its sender, whose attestation the member has refused until then."""
    new: list[Envelope] = []
    pool = make_pool(on_new=new.append)
    for index in range(3):
        pool.accept(make_statement(ALICE, index))
    new.clear()
    pool.move_to(replace(FRONTIER, height=Height(10)))
    assert [envelope.raw for envelope in new] == [make_statement(ALICE, 1)]


def test_commitment_is_reported_again_once_its_late_slot_is_known() -> None:
    new: list[Envelope] = []
    pool = make_pool(on_new=new.append)
    pool.add(TEMPLATE)
    new.clear()
    late = frozenset({(TEMPLATE.message.round, TEMPLATE.message.batch, ALICE.peer_id)})
    for height in (10, 11):
        pool.move_to(replace(FRONTIER, height=Height(height), assigned=late))
    assert new == [TEMPLATE]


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
    core = make_core()
    ahead = make_pool(replace(FRONTIER, height=Height(500))).digest()
    exchange = core.on_digest(ahead)
    assert exchange.first_block == FRONTIER.height + 1
    assert exchange.block_count == MAX_BLOCKS_AT_ONCE
    assert core.on_digest(make_pool().digest()).first_block is None


def test_three_failures_put_member_in_backoff() -> None:
    core = make_core()
    for second in range(3):
        assert core.on_due([BOB.peer_id], second) == BOB.peer_id
        core.on_failure(BOB.peer_id, second)
    assert core.on_due([BOB.peer_id], 3.0) is None
    assert core.on_due([BOB.peer_id, ALICE.peer_id], 4.0) == ALICE.peer_id
    assert core.on_due([BOB.peer_id], 70.0) == BOB.peer_id


def test_failed_calls_never_put_an_awaited_member_in_backoff() -> None:
    core = make_core(awaited={BOB.peer_id})
    for second in range(20):
        assert core.on_due([BOB.peer_id], second) == BOB.peer_id
        core.on_failure(BOB.peer_id, second)


def test_backoff_ends_as_soon_as_the_run_awaits_the_member() -> None:
    """An attacker has made the calls to it fail while it had no part in the run."""
    awaited: set[PeerId] = set()
    core = make_core(awaited)
    for second in range(20):
        core.on_failure(BOB.peer_id, second)
    assert core.on_due([BOB.peer_id], 1000.0) is None
    awaited.add(BOB.peer_id)
    assert core.on_due([BOB.peer_id], 1001.0) == BOB.peer_id


def test_member_whose_exchange_hangs_is_not_called_meanwhile() -> None:
    core = make_core()
    assert core.on_due([EVE.peer_id], 0.0) == EVE.peer_id
    for second in range(1, 10):
        assert core.on_due([BOB.peer_id, EVE.peer_id], second) == BOB.peer_id
        core.on_success(BOB.peer_id)


def test_offline_members_do_not_starve_online_ones() -> None:
    """Each costs a full client timeout, and a dropped peer stays a member for long."""
    online, offline = (
        [make_person(f"{kind} {n}").peer for n in range(6)] for kind in ("here", "gone")
    )
    core, now, compared = make_core(), 0.0, 0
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
    core = make_core()
    for second in range(3):
        core.on_failure(BOB.peer_id, second)
    assert core.on_due([BOB.peer_id], 3.0) is None
    core.forgive(BOB.peer_id)
    assert core.on_due([BOB.peer_id], 4.0) == BOB.peer_id
    core.on_failure(BOB.peer_id, 5.0)
    assert core.on_due([BOB.peer_id], 6.0) == BOB.peer_id


def test_no_partner_is_chosen_without_members() -> None:
    no_members: list[PeerId] = []
    core = make_core()
    assert core.next_deadline() is None
    assert core.on_due(no_members, 5.0) is None
    assert core.next_deadline() == 6.0


def test_every_member_is_called_once_a_turn() -> None:
    members = [PeerId(name) for name in "abcdef"]
    core = make_core()
    called = []
    for now in range(30):
        peer = core.on_due(members, now)
        assert peer is not None
        called.append(peer)
        core.on_success(peer)
    assert all(set(called[first : first + 6]) == set(members) for first in range(25))
