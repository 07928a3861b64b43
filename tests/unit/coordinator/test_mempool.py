"""The mempool: bounded per sender, and pruned of statements that no block can use."""

import tracemalloc
from collections.abc import Iterator
from dataclasses import replace
from itertools import permutations, product
from typing import Any

import pytest

from psyche_p2p.common.ids import (
    BatchInterval,
    BlobHash,
    EpochIndex,
    PeerId,
    RoundIndex,
    SchemaHash,
)
from psyche_p2p.coordinator import (
    Statements,
    due_commands,
    mempool,
    ready_statement,
    warm_statement,
)
from psyche_p2p.coordinator.blocks import encode_command
from psyche_p2p.coordinator.membership import with_members
from psyche_p2p.coordinator.mempool import Mempool
from psyche_p2p.coordinator.proposal import make_close_round
from psyche_p2p.coordinator.state.ledger import Ledger
from psyche_p2p.coordinator.state.rules import JOIN_LIFE_MS, MAX_CONTRIBUTIONS
from psyche_p2p.coordinator.state.signed import as_signed
from psyche_p2p.crypto.identity import Identity
from psyche_p2p.wire import (
    Attestation,
    AttestedBlob,
    Envelope,
    Join,
    Phase,
    Withdraw,
    open_envelope,
    seal,
)
from psyche_p2p.wire.commands import Admit
from psyche_p2p.wire.messages import OwnerAction, OwnerOrder
from psyche_p2p.wire.records import MemberStatus
from tests.support.coordinator.closing import commitments_of, head, holding, in_training
from tests.support.coordinator.invited import OWNER, make_code
from tests.support.coordinator.world import (
    LISTED,
    START_MS,
    World,
    admit,
    identity,
    make_commitment,
    make_join,
    param_roots,
)


def envelope(world: World, sender: PeerId, message: Any) -> Envelope:
    return world.envelope(sender, message)


def test_far_rounds_are_not_kept_and_closed_ones_are_forgotten() -> None:
    world = in_training()
    pool = Mempool(world.state)
    witness = head(world).committee[1]
    pool.forget_before(world.state)
    now = holding(world, witness, commitments_of(world)).message
    assert not pool.take(envelope(world, witness, replace(now, round=world.state.next_round + 4)))
    for index in range(2):
        assert pool.take(envelope(world, witness, replace(now, round=index)))
    pool.forget_before(replace(world.state, open_rounds=world.state.open_rounds[1:]))
    assert [signed.message.round for signed in pool.statements().attestations] == [1]


def test_withdrawal_is_pruned_once_the_log_has_a_newer_nonce() -> None:
    world = in_training()
    pool = Mempool(world.state)
    leaver = world.state.members[0].peer
    joined = world.state.find_account(leaver)
    assert joined is not None
    for nonce, is_kept in ((joined.nonce, False), (joined.nonce + 1, True)):
        assert pool.take(envelope(world, leaver, Withdraw(world.state.epoch, "", nonce)))
        pool.forget_before(world.state)
        assert bool(pool.statements().withdrawals) == is_kept


def test_applicants_withdrawal_makes_no_block_due() -> None:
    """It could leave and rejoin forever, adding a block to every disk each time."""
    world, stranger = in_training(members=LISTED), identity(30)
    world.decide(admit(stranger, make_join(nonce=world.clock_ms), world.run_id))
    pool = Mempool(world.state)
    gone = Withdraw(world.state.epoch, "", world.clock_ms + 1)
    assert not pool.take(envelope(world, stranger.peer_id, gone))
    assert not pool.has_urgent
    assert pool.take(envelope(world, world.state.members[0].peer, gone))
    assert pool.has_urgent


# Attestations


def test_open_round_accepts_attestations_only_from_its_committee() -> None:
    members = {"min_members": 4, "init_min_members": 4}
    world = in_training(6, members=members, committee={"witness_nodes": 4})
    pool, opened = Mempool(world.state), head(world)
    (other, *_) = {member.peer for member in world.state.members}.difference(opened.committee)
    held = commitments_of(world)
    assert not pool.take(envelope(world, other, holding(world, other, held).message))
    witness = opened.committee[0]
    assert pool.take(envelope(world, witness, holding(world, witness, held).message))
    assert pool.count_witnesses(opened.round) == 1
    soon = replace(holding(world, other, held).message, round=world.state.next_round)
    assert pool.take(envelope(world, other, soon)), "it may be one of that round"
    later = replace(opened, round=world.state.next_round)
    pool.forget_before(replace(world.state, open_rounds=(*world.state.open_rounds, later)))
    assert [signed.sender for signed in pool.statements().attestations] == [witness]
    assert pool.count_witnesses(later.round) == 0


def test_an_attestation_of_more_than_a_block_carries_is_not_kept() -> None:
    world = in_training()
    pool, witness = Mempool(world.state), head(world).committee[0]
    attestation = holding(world, witness, commitments_of(world)).message
    blobs = attestation.blobs * MAX_CONTRIBUTIONS
    assert not pool.take(envelope(world, witness, replace(attestation, blobs=blobs[:265])))
    assert pool.take(
        envelope(world, witness, replace(attestation, blobs=blobs[:MAX_CONTRIBUTIONS]))
    )


def test_statements_about_closed_rounds_are_dropped() -> None:
    """One witness could otherwise keep attesting every round since genesis."""
    world = in_training(rounds=2)
    pool, witness = Mempool(world.state), head(world).committee[0]
    now = holding(world, witness, commitments_of(world)).message
    for index in range(2):
        assert not pool.take(envelope(world, witness, replace(now, round=RoundIndex(index))))
    assert pool.take(envelope(world, witness, now))


# Joins


def list_joiners(pool: Mempool) -> list[PeerId]:
    return [signed.sender for signed in pool.statements().joins]


def test_joins_that_no_block_could_admit_take_no_room() -> None:
    """Otherwise 512 of them would block all further joins."""
    invited = [identity(number).peer_id for number in range(1, 8)]
    world = in_training(members={"allowlist": invited})
    pool = Mempool(world.state)
    newcomer, join = invited[6], make_join(nonce=world.clock_ms)
    for number in range(8, 40):
        assert not pool.take(envelope(world, identity(number).peer_id, join))
    other_model = replace(join, schema_hash=SchemaHash(bytes(32)))
    assert not pool.take(envelope(world, newcomer, other_model))
    assert not pool.take(envelope(world, invited[0], make_join())), "no newer than its last"
    for nonce in (1 << 60, world.clock_ms - JOIN_LIFE_MS - 1):
        assert not pool.take(envelope(world, newcomer, make_join(nonce=nonce))), "of another time"
    assert not pool.count(Join)
    assert pool.take(envelope(world, newcomer, join))
    assert list_joiners(pool) == [newcomer]


def test_date_of_a_clock_that_was_ahead_does_not_block_later_statements() -> None:
    world = in_training(members=LISTED)
    pool = Mempool(world.state)
    member = world.state.members[0].peer
    tomorrow_ms = world.clock_ms + 86_400_000
    for time_ms in (tomorrow_ms, world.clock_ms):
        pool.time_ms = time_ms
        assert pool.take(envelope(world, member, make_join(nonce=time_ms)))
    assert [signed.message.nonce for signed in pool.statements().joins] == [world.clock_ms]
    assert not pool.take(envelope(world, member, Withdraw(world.state.epoch, "", tomorrow_ms)))


def test_the_newest_join_displaces_the_oldest(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(mempool, "_MAX_SENDERS", 3)
    world = in_training(members=LISTED)
    pool = Mempool(world.state)
    first, *others = (identity(number).peer_id for number in range(10, 14))
    for number, peer in enumerate((first, *others[:2], first, others[2])):
        assert pool.take(envelope(world, peer, make_join(nonce=START_MS + number)))
    assert list_joiners(pool) == [others[1], first, others[2]]


def test_unknown_keys_do_not_evict_a_returning_member(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(mempool, "_MAX_SENDERS", 3)
    world = in_training(members=LISTED)
    pool, member = Mempool(world.state), world.state.members[0].peer
    strangers = [identity(number).peer_id for number in range(10, 15)]
    for peer in (member, *strangers):
        assert pool.take(envelope(world, peer, make_join(nonce=world.clock_ms)))
    assert list_joiners(pool) == [member, *strangers[-2:]]
    world.decide(*due_commands(world.state, with_joins(world, pool), world.clock_ms))
    assert member in {applicant.peer for applicant in world.state.applicants}


def test_a_block_takes_only_the_joins_that_fit() -> None:
    world = in_training(members=LISTED)
    pool, member = Mempool(world.state), world.state.members[0].peer
    for number in range(10, 60):
        join_request = make_join(nonce=world.clock_ms - number)
        assert pool.take(envelope(world, identity(number).peer_id, join_request))
    assert pool.take(envelope(world, member, make_join(nonce=world.clock_ms)))
    commands = due_commands(world.state, with_joins(world, pool), world.clock_ms)
    joining = [command for command in commands if isinstance(command, Admit)]
    assert 0 < len(joining) < 50
    assert sum(len(encode_command(command)) for command in joining) <= 2 * 4096


def with_joins(world: World, pool: Mempool) -> Statements:
    return replace(world.statements(), joins=pool.statements().joins)


def test_a_join_is_forgotten_once_it_is_too_old_for_any_block() -> None:
    world = in_training(members=LISTED)
    pool = Mempool(world.state)
    assert pool.take(envelope(world, identity(30).peer_id, make_join(nonce=world.clock_ms)))
    pool.time_ms = world.clock_ms + JOIN_LIFE_MS
    pool.forget_before(world.state)
    assert pool.count(Join)
    pool.time_ms += 1
    pool.forget_before(world.state)
    assert not pool.count(Join)


def test_warmup_statement_is_kept_only_from_possible_entrants() -> None:
    world = in_training()
    pool = Mempool(world.state)
    member, stranger = world.state.members[0].peer, identity(30).peer_id
    soon = replace(warm_statement(world.state), epoch=EpochIndex(world.state.epoch + 1))
    far = replace(soon, epoch=EpochIndex(world.state.epoch + 2))
    assert not pool.take(envelope(world, stranger, soon))
    assert not pool.take(envelope(world, member, far))
    assert pool.take(envelope(world, member, soon))
    dropped = replace(world.state.members[1], status=MemberStatus.DROPPED)
    pool.forget_before(with_members(world.state, {dropped.peer: dropped}))
    assert pool.take(envelope(world, dropped.peer, soon)), "it may have been let in again"


def test_replayed_statement_does_not_replace_a_newer_one() -> None:
    """Replays could otherwise keep a paused run from resuming, or a joiner from entering."""
    owner, latecomer = identity(40).peer_id, identity(30).peer_id
    world = in_training(run={"owner": owner}, members=LISTED)
    join = make_join(nonce=world.clock_ms)
    world.decide(admit(identity(30), join, world.run_id))
    ready = ready_statement(world.state, join)
    by_sender: dict[PeerId, tuple[Any, Any]] = {
        latecomer: (replace(ready, param_root=param_roots(0)[0], join_nonce=0), ready),
        identity(31).peer_id: (join, replace(join, nonce=join.nonce + 1)),
        owner: (OwnerOrder(OwnerAction.PAUSE, 1), OwnerOrder(OwnerAction.RESUME, 2)),
        world.state.members[0].peer: tuple(
            Withdraw(world.state.epoch, "", join.nonce + later) for later in (0, 1)
        ),
    }
    pool = Mempool(world.state)
    for sender, (old, new) in by_sender.items():
        assert [pool.take(envelope(world, sender, message)) for message in (old, new, old)] == [
            True,
            True,
            False,
        ]
    kept = pool.statements()
    latest = (*kept.warm, *kept.joins, *kept.orders, *kept.withdrawals)
    assert [signed.message for signed in latest] == [new for _, new in by_sender.values()]


def test_order_already_in_the_log_is_dropped() -> None:
    owner = identity(40).peer_id
    world = in_training(run={"owner": owner})
    sent = envelope(world, owner, OwnerOrder(OwnerAction.PAUSE, 1))
    pool = Mempool(world.state)
    assert pool.take(sent)
    pool.forget_before(replace(world.state, owner_nonce=1))
    assert not pool.take(sent)
    assert not pool.has_urgent


@pytest.mark.slow
def test_final_attestation_does_not_count_for_the_next_epochs_first_round() -> None:
    """Both have the same round index; a witness that holds nothing yet would appear dead."""
    world = in_training()
    world.wait(1000)
    world.run_until(Phase.COOLDOWN)
    pool, finals = Mempool(world.state), world.statements().attestations
    for final in finals:
        assert pool.take(envelope(world, final.sender, final.message))
    world.run_until(Phase.TRAIN)
    pool.forget_before(world.state)
    assert not pool.count_witnesses(head(world).round)
    assert not pool.count(Attestation)
    for final in finals:
        assert not pool.take(envelope(world, final.sender, final.message))
        empty = holding(world, final.sender, ())
        assert pool.take(envelope(world, final.sender, empty.message))


# Commitments


def test_commitment_to_an_unassigned_batch_is_dropped() -> None:
    world = in_training()
    pool, opened = Mempool(world.state), head(world)
    slot, other = opened.slots[:2]
    commitment = make_commitment(world.state, opened, slot)
    for batch in (BatchInterval(10**9, 10**9 + 1), other.batch):
        assert not pool.take(envelope(world, slot.trainer, replace(commitment, batch=batch)))
    assert pool.take(envelope(world, slot.trainer, commitment))
    assert not pool.take(envelope(world, slot.trainer, commitment)), "a duplicate"


def test_early_commitments_are_bounded_and_validated_when_the_round_opens() -> None:
    world = in_training()
    pool, trainer = Mempool(world.state), head(world).slots[0].trainer
    now = make_commitment(world.state, head(world), head(world).slots[0])
    soon = replace(now, round=world.state.next_round)
    taken = [
        pool.take(envelope(world, trainer, replace(soon, batch=BatchInterval(at, at + 1))))
        for at in range(10**9, 10**9 + 100)
    ]
    assert sum(taken) == 64
    again = replace(soon, batch=BatchInterval(10**9, 10**9 + 1), tokens_per_s=5)
    assert not pool.take(envelope(world, trainer, again)), "contradictions count as well"
    world.run_until(Phase.TRAIN, rounds=world.state.closed_count + 1)
    pool.forget_before(world.state)
    assert pool.statements().commitments == ()


def test_commitment_with_a_false_epoch_does_not_prevent_ejection() -> None:
    """It could otherwise yield an invalid first proof, which would block all valid ones."""
    world = in_training()
    slot = head(world).slots[0]
    first, second = (make_commitment(world.state, head(world), slot, salt) for salt in (b"", b"x"))
    before = replace(world.state, open_rounds=(), next_round=RoundIndex(0))
    for state in (before, world.state):
        pool = Mempool(state)
        for commitment in (replace(first, epoch=EpochIndex(7)), first, second):
            pool.take(envelope(world, slot.trainer, commitment))
        pool.forget_before(world.state)
        (proof,) = pool.statements().evidence
        assert due_commands(world.state, pool.statements(), world.clock_ms) == (proof,)


def test_equivocation_before_membership_ejects_once_a_member() -> None:
    """A peer that sees a block first can commit to a batch before the others know of it."""
    world = in_training()
    slot = head(world).slots[0]
    known = tuple(member for member in world.state.members if member.peer != slot.trainer)
    before = replace(world.state, open_rounds=(), next_round=RoundIndex(0), members=known)
    others = (account for account in before.accounts if account.peer != slot.trainer)
    before = replace(before, accounts=Ledger.of(others))
    pool = Mempool(before)
    for salt in (b"", b"x", b"y"):
        commitment = make_commitment(world.state, head(world), slot, salt)
        assert pool.take(envelope(world, slot.trainer, commitment))
    assert not pool.has_urgent
    pool.forget_before(world.state)
    world.decide(*due_commands(world.state, pool.statements(), world.clock_ms))
    assert {member.peer for member in world.state.active_members} == {
        member.peer for member in known
    }
    pool.forget_before(world.state)
    assert not pool.has_urgent


def test_different_blob_per_witness_does_not_spoil_the_round() -> None:
    """Each honest witness holds a different blob of it, and still counts for all the others."""
    world = in_training(7)
    pool, opened = Mempool(world.state), head(world)
    attacker, *honest = opened.slots
    true = [world.sign(slot.trainer, make_commitment(world.state, opened, slot)) for slot in honest]
    witnesses = [peer for peer in opened.committee if peer != attacker.trainer]
    for number, witness in enumerate(witnesses):
        salt = b"%d" % number
        conflicting = world.sign(
            attacker.trainer, make_commitment(world.state, opened, attacker, salt)
        )
        for signed in (conflicting, *true, holding(world, witness, [conflicting, *true])):
            pool.take(envelope(world, signed.sender, signed.message))
    close = make_close_round(world.state, opened, pool.statements())
    assert len(close.witnessings) == len(witnesses)
    world.decide(*due_commands(world.state, pool.statements(), world.clock_ms))
    account = world.state.find_account(attacker.trainer)
    assert account is not None
    assert account.is_banned
    assert len(world.state.closed_rounds[-1].accepted) == len(honest)


def test_attestation_without_the_equivocators_blob_wins() -> None:
    """That holds for every order of arrival, including duplicates."""
    world = in_training()
    opened = head(world)
    cheat, *honest = commitments_of(world)
    other = make_commitment(world.state, opened, opened.slots[0], b"other")
    proof = [envelope(world, cheat.sender, commitment) for commitment in (cheat.message, other)]
    witness = opened.committee[0]
    early, full, clean = (
        envelope(world, witness, holding(world, witness, held).message)
        for held in (honest[:1], [cheat, *honest], honest)
    )
    for order in permutations([*proof, early, full, clean]):
        pool = Mempool(world.state)
        for received in (*order, *order):
            pool.take(received)
        assert pool.statements().attestations == (as_signed(clean),)


# Total memory


def list_flood(world: World, peer: PeerId) -> Iterator[Any]:
    """Yield more statements of each kind than are kept, each of maximum size."""
    state, at = world.state, world.clock_ms
    (opened, *_), later = state.open_rounds, range(state.closed_count, state.next_round + 6)
    slot = next(slot for slot in opened.slots if slot.trainer == peer)
    other = next(slot.trainer for slot in opened.slots if slot.trainer != peer)
    for number in range(100):
        commitment = make_commitment(state, opened, slot, b"%d" % number)
        yield commitment
        batch = BatchInterval(10**9 + number, 10**9 + number + 1)
        yield replace(commitment, round=state.next_round, batch=batch)
    for index, count in product(later, range(22, MAX_CONTRIBUTIONS + 1, 22)):
        blobs = [
            AttestedBlob(
                BatchInterval(at, at + 1),
                other,
                BlobHash(b"%16d%16d" % (index + at, count)),
                BlobHash(b"%16d%16d" % (count, index + at)),
            )
            for at in range(count)
        ]
        after, roots = state.next_round, param_roots(index)
        yield Attestation(state.epoch, RoundIndex(index), tuple(blobs), after, roots)
    yield Withdraw(state.epoch, "x" * 1000, at + 1)
    yield warm_statement(state)


@pytest.mark.slow
def test_one_members_statements_take_two_megabytes_at_most() -> None:
    world = in_training()
    pool, attacker = Mempool(world.state), head(world).slots[0].trainer
    tracemalloc.start()
    taken = [
        pool.take(envelope(world, attacker, message)) for message in list_flood(world, attacker)
    ]
    held_bytes, _ = tracemalloc.get_traced_memory()
    tracemalloc.stop()
    assert 100 < sum(taken) < len(taken)
    assert held_bytes < 2_000_000


@pytest.mark.slow
def test_joins_with_one_invitation_take_three_megabytes_at_most() -> None:
    world, addresses = (
        in_training(run={"owner": OWNER.peer_id}),
        tuple(f"{number}" * 256 for number in range(8)),
    )
    capabilities = replace(make_join().capabilities, device="d" * 128)
    plain = make_join(nonce=world.clock_ms)
    join = replace(plain, addresses=addresses, capabilities=capabilities)
    pool = Mempool(world.state)
    code = make_code(world.run_id)
    tracemalloc.start()
    for number in range(600):
        key = Identity.from_seed(b"%32d" % number)
        with_ticket = replace(join, ticket=code.ticket(key))
        assert pool.take(open_envelope(seal(with_ticket, world.run_id, key), world.run_id))
    held_bytes, _ = tracemalloc.get_traced_memory()
    tracemalloc.stop()
    assert pool.count(Join) == 512
    assert held_bytes < 3_000_000
