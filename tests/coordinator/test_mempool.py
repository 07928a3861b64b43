"""What a peer keeps of what it hears: bounded, and only while it is of use."""

from __future__ import annotations

import tracemalloc
from collections.abc import Iterator
from dataclasses import replace
from itertools import permutations, product
from typing import Any

import pytest

from psyche_p2p.coordinator import (
    Signed,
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
from psyche_p2p.coordinator.state.rules import JOIN_LIFE_MS, MAX_CONTRIBUTIONS
from psyche_p2p.coordinator.state.signed import as_signed
from psyche_p2p.identity import Identity
from psyche_p2p.ids import BatchInterval, BlobHash, EpochIndex, PeerId, RoundIndex, SchemaHash
from psyche_p2p.wire import (
    Attestation,
    AttestedBlob,
    Envelope,
    Phase,
    Refusal,
    Withdraw,
    open_envelope,
    seal,
)
from psyche_p2p.wire.commands import Admit
from psyche_p2p.wire.messages import OwnerAction, OwnerOrder
from psyche_p2p.wire.records import MemberStatus
from tests.coordinator.closing import commitments_of, head, holding, in_training
from tests.coordinator.world import (
    START_MS,
    World,
    admit,
    identity,
    make_commitment,
    make_join,
    param_roots,
)

FLOOD = 300
KEPT = 256


def envelope(world: World, sender: PeerId, message: Any) -> Envelope:
    return world.envelope(sender, message)


def refusal_at(world: World, round_index: int = 0, batch: int = 0) -> Refusal:
    committee = head(world).committee
    return Refusal(
        world.state.epoch,
        RoundIndex(round_index),
        BatchInterval(batch, batch + 1),
        committee[0],
        BlobHash(bytes(32)),
    )


def heard_of(heard: Mempool) -> list[Signed]:
    return list(heard.statements().refusals)


def test_a_refusal_is_news_once() -> None:
    world = in_training()
    heard = Mempool(world.state)
    said = envelope(world, head(world).committee[1], refusal_at(world))
    assert heard.take(said)
    assert not heard.take(said)
    assert heard_of(heard) == [as_signed(said)]


def test_a_witness_that_floods_takes_no_room_from_the_others() -> None:
    world = in_training()
    heard = Mempool(world.state)
    flooder, honest = head(world).committee[1:3]
    taken = [
        heard.take(envelope(world, flooder, refusal_at(world, batch=batch)))
        for batch in range(FLOOD)
    ]
    assert sum(taken) == KEPT
    assert heard.take(envelope(world, honest, refusal_at(world)))
    assert len(heard_of(heard)) == KEPT + 1


def test_far_rounds_are_not_kept_and_closed_ones_are_forgotten() -> None:
    world = in_training()
    heard = Mempool(world.state)
    witness = head(world).committee[1]
    heard.forget_before(world.state)
    far = world.state.next_round + 4
    assert not heard.take(envelope(world, witness, refusal_at(world, far)))
    for index in range(2):
        assert heard.take(envelope(world, witness, refusal_at(world, index)))
    closed_one = replace(world.state, open_rounds=world.state.open_rounds[1:])
    heard.forget_before(closed_one)
    assert [one.message.round for one in heard_of(heard)] == [1]


def test_a_withdrawal_is_forgotten_once_its_peer_has_said_something_newer() -> None:
    world = in_training()
    heard = Mempool(world.state)
    leaver = world.state.members[0].peer
    joined = world.state.find_account(leaver)
    assert joined is not None
    for nonce, is_kept in ((joined.nonce, False), (joined.nonce + 1, True)):
        assert heard.take(envelope(world, leaver, Withdraw(world.state.epoch, "", nonce)))
        heard.forget_before(world.state)
        assert bool(heard.statements().withdrawals) == is_kept


def test_who_only_waits_to_be_let_in_makes_no_block_due_by_leaving() -> None:
    """It could come and go for ever, with a block on everyone's disk each time."""
    world, stranger = in_training(), identity(30)
    world.decide(admit(stranger, make_join(nonce=world.clock_ms), world.run_id))
    heard = Mempool(world.state)
    gone = Withdraw(world.state.epoch, "", world.clock_ms + 1)
    assert not heard.take(envelope(world, stranger.peer_id, gone))
    assert not heard.has_urgent
    assert heard.take(envelope(world, world.state.members[0].peer, gone))
    assert heard.has_urgent


# Attestations


def test_only_a_rounds_witnesses_are_heard_of_it_once_it_is_open() -> None:
    members = {"min_members": 4, "init_min_members": 4}
    world = in_training(6, members=members, committee={"witness_nodes": 4})
    heard, opened = Mempool(world.state), head(world)
    (other, *_) = {one.peer for one in world.state.members}.difference(opened.committee)
    held = commitments_of(world)
    assert not heard.take(envelope(world, other, holding(world, other, held).message))
    witness = opened.committee[0]
    assert heard.take(envelope(world, witness, holding(world, witness, held).message))
    assert heard.witness_counts == {opened.round: 1}
    soon = replace(holding(world, other, held).message, round=world.state.next_round)
    assert heard.take(envelope(world, other, soon)), "it may be one of that round"
    later = replace(opened, round=world.state.next_round)
    heard.forget_before(replace(world.state, open_rounds=(*world.state.open_rounds, later)))
    assert [one.sender for one in heard.statements().attestations] == [witness]
    assert heard.witness_counts[later.round] == 0


def test_an_attestation_of_more_than_a_block_carries_is_not_kept() -> None:
    world = in_training()
    heard, witness = Mempool(world.state), head(world).committee[0]
    one = holding(world, witness, commitments_of(world)).message
    blobs = one.blobs * MAX_CONTRIBUTIONS
    assert not heard.take(envelope(world, witness, replace(one, blobs=blobs[:265])))
    assert heard.take(envelope(world, witness, replace(one, blobs=blobs[:264])))


def test_what_is_said_of_settled_rounds_is_not_kept() -> None:
    """One witness could attest every round since the run began, again and again."""
    world = in_training(rounds=2)
    heard, witness = Mempool(world.state), head(world).committee[0]
    now = holding(world, witness, commitments_of(world)).message
    for index in range(2):
        assert not heard.take(envelope(world, witness, replace(now, round=RoundIndex(index))))
        assert not heard.take(envelope(world, witness, refusal_at(world, index)))
    assert heard.take(envelope(world, witness, now))
    assert heard.take(envelope(world, witness, refusal_at(world, now.round)))


# Joins


def test_joins_that_no_block_could_admit_take_no_room() -> None:
    """They stayed for ever, and after 512 of them nobody could join any more."""
    invited = [identity(number).peer_id for number in range(1, 8)]
    world = in_training(members={"allowlist": invited})
    heard = Mempool(world.state)
    newcomer, join = invited[6], make_join(nonce=world.clock_ms)
    for number in range(8, 40):
        assert not heard.take(envelope(world, identity(number).peer_id, join))
    other_model = replace(join, schema_hash=SchemaHash(bytes(32)))
    assert not heard.take(envelope(world, newcomer, other_model))
    assert not heard.take(envelope(world, invited[0], make_join())), "no newer than its last"
    for nonce in (1 << 60, world.clock_ms - JOIN_LIFE_MS - 1):
        assert not heard.take(envelope(world, newcomer, make_join(nonce=nonce))), "of another time"
    assert not heard.has_joins
    assert heard.take(envelope(world, newcomer, join))
    assert list(heard.joins()) == [newcomer]


def test_the_newest_join_displaces_the_oldest(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(mempool, "_MAX_SENDERS", 3)
    world = in_training()
    heard = Mempool(world.state)
    first, *others = (identity(number).peer_id for number in range(10, 14))
    for number, peer in enumerate((first, *others[:2], first, others[2])):
        assert heard.take(envelope(world, peer, make_join(nonce=START_MS + number)))
    assert list(heard.joins()) == [others[1], first, others[2]]


def test_strangers_displace_no_member_that_wants_back(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(mempool, "_MAX_SENDERS", 3)
    world = in_training()
    heard, member = Mempool(world.state), world.state.members[0].peer
    strangers = [identity(number).peer_id for number in range(10, 15)]
    for peer in (member, *strangers):
        assert heard.take(envelope(world, peer, make_join(nonce=world.clock_ms)))
    assert list(heard.joins()) == [member, *strangers[-2:]]
    world.decide(*due_commands(world.state, with_joins(world, heard), world.clock_ms))
    assert member in {one.peer for one in world.state.applicants}


def test_members_come_before_strangers_that_asked_earlier() -> None:
    world = in_training()
    heard, member = Mempool(world.state), world.state.members[0].peer
    for number in range(10, 60):
        asked = make_join(nonce=world.clock_ms - number)
        assert heard.take(envelope(world, identity(number).peer_id, asked))
    assert heard.take(envelope(world, member, make_join(nonce=world.clock_ms)))
    commands = due_commands(world.state, with_joins(world, heard), world.clock_ms)
    joining = [command for command in commands if isinstance(command, Admit)]
    assert joining[0].peer == member
    assert sum(len(encode_command(command)) for command in joining) <= 4096


def with_joins(world: World, heard: Mempool) -> Statements:
    return replace(world.heard(), joins=heard.statements().joins)


def test_a_join_is_forgotten_once_it_is_too_old_for_any_block() -> None:
    world = in_training()
    heard = Mempool(world.state)
    assert heard.take(envelope(world, identity(30).peer_id, make_join(nonce=world.clock_ms)))
    heard.time_ms = world.clock_ms + JOIN_LIFE_MS
    heard.forget_before(world.state)
    assert heard.has_joins
    heard.time_ms += 1
    heard.forget_before(world.state)
    assert not heard.has_joins


def test_only_who_may_enter_an_epoch_is_warm_for_it() -> None:
    world = in_training()
    heard = Mempool(world.state)
    member, stranger = world.state.members[0].peer, identity(30).peer_id
    soon = replace(warm_statement(world.state), epoch=EpochIndex(world.state.epoch + 1))
    far = replace(soon, epoch=EpochIndex(world.state.epoch + 2))
    assert not heard.take(envelope(world, stranger, soon))
    assert not heard.take(envelope(world, member, far))
    assert heard.take(envelope(world, member, soon))
    dropped = replace(world.state.members[1], status=MemberStatus.DROPPED)
    heard.forget_before(with_members(world.state, {dropped.peer: dropped}))
    assert heard.take(envelope(world, dropped.peer, soon)), "it may have been let in again"


def test_an_older_word_takes_the_place_of_no_newer_one() -> None:
    """Anybody can say it again: a paused run would never resume, nor a latecomer be let in."""
    owner, latecomer = identity(40).peer_id, identity(30).peer_id
    world = in_training(run={"owner": owner})
    join = make_join(nonce=world.clock_ms)
    world.decide(admit(identity(30), join, world.run_id))
    ready = ready_statement(world.state)
    said: dict[PeerId, tuple[Any, Any]] = {
        latecomer: (replace(ready, param_root=param_roots(0)[0]), ready),
        identity(31).peer_id: (join, replace(join, nonce=join.nonce + 1)),
        owner: (OwnerOrder(OwnerAction.PAUSE, 1), OwnerOrder(OwnerAction.RESUME, 2)),
        world.state.members[0].peer: tuple(
            Withdraw(world.state.epoch, "", join.nonce + later) for later in (0, 1)
        ),
    }
    heard = Mempool(world.state)
    for sender, (old, new) in said.items():
        assert [heard.take(envelope(world, sender, one)) for one in (old, new, old)] == [
            True,
            True,
            False,
        ]
    kept = heard.statements()
    latest = (*kept.warm, *kept.joins, *kept.orders, *kept.withdrawals)
    assert [one.message for one in latest] == [new for _, new in said.values()]


def test_an_order_that_the_log_has_is_not_heard_again() -> None:
    owner = identity(40).peer_id
    world = in_training(run={"owner": owner})
    said = envelope(world, owner, OwnerOrder(OwnerAction.PAUSE, 1))
    heard = Mempool(world.state)
    assert heard.take(said)
    heard.forget_before(replace(world.state, owner_nonce=1))
    assert not heard.take(said)
    assert not heard.has_urgent


def test_how_an_epoch_ended_is_not_said_of_the_next_ones_first_round() -> None:
    """Both name the same round. Who holds nothing of it yet would seem to be gone."""
    world = in_training()
    world.wait(1000)
    world.run_until(Phase.COOLDOWN)
    heard, finals = Mempool(world.state), world.heard().attestations
    for one in finals:
        assert heard.take(envelope(world, one.sender, one.message))
    world.run_until(Phase.TRAIN)
    heard.forget_before(world.state)
    assert not any(heard.witness_counts.values())
    for one in finals:
        assert not heard.take(envelope(world, one.sender, one.message))
        empty = holding(world, one.sender, ())
        assert heard.take(envelope(world, one.sender, empty.message))


# Commitments


def test_commitments_to_batches_that_nobody_was_given_are_not_kept() -> None:
    world = in_training()
    heard, opened = Mempool(world.state), head(world)
    slot, other = opened.slots[:2]
    one = make_commitment(world.state, opened, slot)
    for batch in (BatchInterval(10**9, 10**9 + 1), other.batch):
        assert not heard.take(envelope(world, slot.trainer, replace(one, batch=batch)))
    assert heard.take(envelope(world, slot.trainer, one))
    assert not heard.take(envelope(world, slot.trainer, one)), "heard before"


def test_commitments_to_rounds_to_come_are_bounded_and_judged_when_these_open() -> None:
    world = in_training()
    heard, trainer = Mempool(world.state), head(world).slots[0].trainer
    now = make_commitment(world.state, head(world), head(world).slots[0])
    soon = replace(now, round=world.state.next_round)
    taken = [
        heard.take(envelope(world, trainer, replace(soon, batch=BatchInterval(at, at + 1))))
        for at in range(10**9, 10**9 + 100)
    ]
    assert sum(taken) == 64
    again = replace(soon, batch=BatchInterval(10**9, 10**9 + 1), tokens_per_s=5)
    assert not heard.take(envelope(world, trainer, again)), "contradictions count as well"
    world.run_until(Phase.TRAIN, rounds=world.state.closed_count + 1)
    heard.forget_before(world.state)
    assert heard.statements().commitments == ()


def test_a_commitment_under_a_false_epoch_protects_nobody_from_being_ejected() -> None:
    """With it the first proof was one that no block takes, and it kept out all others."""
    world = in_training()
    slot = head(world).slots[0]
    first, second = (make_commitment(world.state, head(world), slot, salt) for salt in (b"", b"x"))
    before = replace(world.state, open_rounds=(), next_round=RoundIndex(0))
    for state in (before, world.state):
        heard = Mempool(state)
        for one in (replace(first, epoch=EpochIndex(7)), first, second):
            heard.take(envelope(world, slot.trainer, one))
        heard.forget_before(world.state)
        (proof,) = heard.statements().evidence
        assert due_commands(world.state, heard.statements(), world.clock_ms) == (proof,)


def test_who_contradicts_itself_before_it_is_a_member_is_ejected_once_it_is_one() -> None:
    """Whoever sees a block before others can commit to a batch before they know of it."""
    world = in_training()
    slot = head(world).slots[0]
    known = tuple(one for one in world.state.members if one.peer != slot.trainer)
    before = replace(world.state, open_rounds=(), next_round=RoundIndex(0), members=known)
    heard = Mempool(before)
    for salt in (b"", b"x", b"y"):
        one = make_commitment(world.state, head(world), slot, salt)
        assert heard.take(envelope(world, slot.trainer, one))
    assert not heard.has_urgent
    heard.forget_before(world.state)
    world.decide(*due_commands(world.state, heard.statements(), world.clock_ms))
    assert {one.peer for one in world.state.active_members} == {one.peer for one in known}
    heard.forget_before(world.state)
    assert not heard.has_urgent


def test_who_shows_every_witness_another_blob_costs_nobody_the_round() -> None:
    """Each honest witness holds another of its blobs, and is counted for all the others."""
    world = in_training(7)
    heard, opened = Mempool(world.state), head(world)
    liar, *honest = opened.slots
    true = [world.say(one.trainer, make_commitment(world.state, opened, one)) for one in honest]
    witnesses = [peer for peer in opened.committee if peer != liar.trainer]
    for number, witness in enumerate(witnesses):
        salt = b"%d" % number
        lie = world.say(liar.trainer, make_commitment(world.state, opened, liar, salt))
        for signed in (lie, *true, holding(world, witness, [lie, *true])):
            heard.take(envelope(world, signed.sender, signed.message))
    close = make_close_round(world.state, opened, heard.statements())
    assert len(close.witnessings) == len(witnesses)
    world.decide(*due_commands(world.state, heard.statements(), world.clock_ms))
    account = world.state.find_account(liar.trainer)
    assert account is not None
    assert account.is_banned
    assert len(world.state.closed_rounds[-1].accepted) == len(honest)


def test_of_a_witness_that_saw_a_cheats_work_stays_what_it_says_without_it() -> None:
    """In whatever order its words and the proof come, and come again."""
    world = in_training()
    opened = head(world)
    cheat, *honest = commitments_of(world)
    other = make_commitment(world.state, opened, opened.slots[0], b"other")
    proof = [envelope(world, cheat.sender, one) for one in (cheat.message, other)]
    witness = opened.committee[0]
    early, full, clean = (
        envelope(world, witness, holding(world, witness, held).message)
        for held in (honest[:1], [cheat, *honest], honest)
    )
    for order in permutations([*proof, early, full, clean]):
        heard = Mempool(world.state)
        for one in (*order, *order):
            heard.take(one)
        assert heard.statements().attestations == (as_signed(clean),)


# All of it together


def list_all_that_one_can_say(world: World, who: PeerId) -> Iterator[Any]:
    """More of everything than is kept, each as large as it may be."""
    state, at = world.state, world.clock_ms
    (opened, *_), later = state.open_rounds, range(state.closed_count, state.next_round + 6)
    slot = next(one for one in opened.slots if one.trainer == who)
    other = next(one.trainer for one in opened.slots if one.trainer != who)
    for number in range(100):
        one = make_commitment(state, opened, slot, b"%d" % number)
        yield one
        batch = BatchInterval(10**9 + number, 10**9 + number + 1)
        yield replace(one, round=state.next_round, batch=batch)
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
        yield Attestation(state.epoch, RoundIndex(index), tuple(blobs), after, roots, 1, 1)
    for number in range(FLOOD):
        yield refusal_at(world, state.next_round, number)
    yield Withdraw(state.epoch, "x" * 1000, at + 1)
    yield warm_statement(state)


def test_all_that_one_member_says_takes_two_megabytes_at_most() -> None:
    world = in_training()
    heard, liar = Mempool(world.state), head(world).slots[0].trainer
    tracemalloc.start()
    taken = [
        heard.take(envelope(world, liar, one)) for one in list_all_that_one_can_say(world, liar)
    ]
    held_bytes, _ = tracemalloc.get_traced_memory()
    tracemalloc.stop()
    assert 300 < sum(taken) < len(taken)
    assert held_bytes < 2_000_000


def test_all_joins_of_strangers_take_three_megabytes_at_most() -> None:
    world, addresses = in_training(), tuple(f"{number}" * 256 for number in range(8))
    capabilities = replace(make_join().capabilities, device="d" * 128)
    plain = make_join(nonce=world.clock_ms)
    join = replace(plain, addresses=addresses, capabilities=capabilities)
    heard = Mempool(world.state)
    tracemalloc.start()
    for number in range(600):
        stranger = Identity.from_seed(b"%32d" % number)
        assert heard.take(open_envelope(seal(join, world.run_id, stranger), world.run_id))
    held_bytes, _ = tracemalloc.get_traced_memory()
    tracemalloc.stop()
    assert len(heard.joins()) == 512
    assert held_bytes < 3_000_000
