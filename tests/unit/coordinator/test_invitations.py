"""Admission by invitation: expiry, uses, revocation and forgery, as the log decides them."""

from collections.abc import Callable
from dataclasses import replace

import pytest

from psyche_p2p.common.errors import Rejected
from psyche_p2p.common.ids import RunId
from psyche_p2p.config import run_id
from psyche_p2p.coordinator import Mempool, Statements, committee_at, due_commands, genesis_state
from psyche_p2p.coordinator.state.invitations import make_ticket, sign_invitation
from psyche_p2p.crypto.identity import Identity
from psyche_p2p.wire.commands import Release
from psyche_p2p.wire.messages import OwnerAction, Revocation, Ticket, Withdraw
from tests.support.coordinator.invited import (
    HOUR_MS,
    MEMBER,
    OWNER,
    Code,
    begin_next_epoch,
    close_rounds,
    join_with,
    make_admit,
    make_code,
    make_revoke,
    offer_joins,
    start_invited,
)
from tests.support.coordinator.world import identity, make_config, make_genesis, make_join
from tests.unit.coordinator.test_owner import order

JOINER, SECOND, STRANGER = identity(10), identity(11), identity(12)


def test_invited_peer_trains_and_votes_in_this_epoch() -> None:
    world = start_invited()
    join_with(world, JOINER, make_code(world.run_id))
    close_rounds(world, 4)
    assert JOINER.peer_id in {blob.trainer for blob in world.state.closed_rounds[-1].accepted}
    assert JOINER.peer_id in committee_at(world.state)


@pytest.mark.slow
def test_100_keys_without_an_invitation_change_nothing() -> None:
    calm, flooded = start_invited(), start_invited()
    offer_joins(flooded, [identity(100 + n) for n in range(100)], None)
    mempool = Mempool(flooded.state)
    assert not any(mempool.take(flooded.envelope(j.sender, j.message)) for j in flooded.pool.joins)
    for world in (calm, flooded):
        close_rounds(world, 12)
        begin_next_epoch(world)
        close_rounds(world, 2)
    assert flooded.blocks == calm.blocks


def _with_other_terms(code: Code, **terms: int) -> Ticket:
    """Change an invitation and keep its signature. The holder of the code can redo the proof."""
    invitation = replace(code.signed.invitation, **terms)  # type: ignore[arg-type]
    return make_ticket(replace(code.signed, invitation=invitation), code.key, JOINER.peer_id)


def _signed_by_stranger(code: Code) -> Ticket:
    return make_ticket(sign_invitation(code.signed.invitation, STRANGER), code.key, JOINER.peer_id)


BAD_TICKETS: dict[str, tuple[Callable[[RunId], Ticket | None], str]] = {
    "none": (lambda _: None, "is not invited"),
    "expired": (lambda run: make_code(run, life_ms=1).ticket(JOINER), "has expired"),
    "no uses": (lambda run: make_code(run, uses=0).ticket(JOINER), "is used up"),
    "other run": (lambda _: make_code(RunId(b"r" * 32)).ticket(JOINER), "is for another run"),
    "stranger's": (lambda run: make_code(run, STRANGER).ticket(JOINER), "invalid signature"),
    "member's": (lambda run: make_code(run, MEMBER).ticket(JOINER), "invalid signature"),
    "own": (lambda run: make_code(run, JOINER).ticket(JOINER), "invalid signature"),
    "in the owner's name": (lambda run: _signed_by_stranger(make_code(run)), "invalid signature"),
    "more uses": (lambda run: _with_other_terms(make_code(run), uses=9), "invalid signature"),
    "longer life": (
        lambda run: _with_other_terms(make_code(run, life_ms=1), expires_ms=2**50),
        "invalid signature",
    ),
    "copied from the log": (lambda run: make_code(run, uses=9).ticket(SECOND), "invalid signature"),
}


@pytest.mark.slow
@pytest.mark.parametrize("kind", BAD_TICKETS)
def test_bad_ticket_is_refused_by_blocks_proposers_and_the_mempool(kind: str) -> None:
    world, (make, reason) = start_invited(), BAD_TICKETS[kind]
    command = make_admit(world, JOINER, make(world.run_id))
    with pytest.raises(Rejected, match=reason) as refused:
        world.decide(command)
    assert "psyche-peer run invite" in refused.value.remedy
    assert "\n" not in str(refused.value)
    statements = replace(world.statements(), joins=(world.sign(JOINER.peer_id, command.join),))
    assert command not in due_commands(world.state, statements, world.clock_ms)
    assert not Mempool(world.state).take(world.envelope(JOINER.peer_id, command.join))


@pytest.mark.slow
def test_invitation_admits_as_many_keys_as_it_has_uses_also_within_one_block() -> None:
    world = start_invited()
    code, joiners = make_code(world.run_id, uses=2), [identity(100 + n) for n in range(5)]
    with pytest.raises(Rejected, match="is used up"):
        world.decide(*(make_admit(world, joiner, code.ticket(joiner)) for joiner in joiners[:3]))
    offer_joins(world, joiners, code)
    close_rounds(world, 6)
    assert sum(world.state.roster.is_invited(joiner.peer_id) for joiner in joiners) == 2


def test_mempool_forgets_the_joins_that_a_used_up_invitation_cannot_admit() -> None:
    world = start_invited()
    offer_joins(world, [JOINER, SECOND], make_code(world.run_id, uses=1))
    mempool = Mempool(world.state)
    for signed in world.pool.joins:
        assert mempool.take(world.envelope(signed.sender, signed.message))
    world.decide(*due_commands(world.state, mempool.statements(), world.clock_ms))
    mempool.forget_before(world.state)
    assert len(world.state.applicants) == 1
    assert not mempool.has_urgent


def test_admitted_peer_returns_after_its_invitation_has_expired() -> None:
    world = start_invited()
    code = make_code(world.run_id)
    join_with(world, JOINER, code)
    world.wait(1)
    leave = world.sign(JOINER.peer_id, Withdraw(world.state.epoch, "", world.clock_ms))
    world.decide(Release(JOINER.peer_id, leave.message, leave.signature))
    world.wait(2 * HOUR_MS / 1000)
    begin_next_epoch(world)
    assert JOINER.peer_id in {peer.peer for peer in join_with(world, JOINER, code).applicants}


def test_rejoining_spends_no_further_use() -> None:
    world = start_invited()
    code = make_code(world.run_id, uses=2)
    for joiner in (JOINER, JOINER, JOINER, SECOND):
        world.wait(1)
        join_with(world, joiner, code)
    record = world.state.roster.find_record(code.signed.invitation)
    assert record.admitted == (JOINER.peer_id, SECOND.peer_id)


def test_revocation_travels_through_the_mempool_and_keeps_admitted_peers() -> None:
    world = start_invited()
    code = make_code(world.run_id, uses=5)
    join_with(world, JOINER, code)
    mempool = Mempool(world.state)
    assert not mempool.take(world.envelope(STRANGER.peer_id, Revocation(code.signed)))
    assert mempool.take(world.envelope(OWNER.peer_id, Revocation(code.signed)))
    assert mempool.has_urgent
    world.decide(*due_commands(world.state, mempool.statements(), world.clock_ms))
    with pytest.raises(Rejected, match="has been revoked"):
        join_with(world, SECOND, code)
    assert world.state.roster.is_invited(JOINER.peer_id)
    mempool.forget_before(world.state)
    assert mempool.statements() == Statements()


def test_only_the_owner_revokes() -> None:
    world = start_invited()
    owners = make_code(world.run_id)
    members = make_code(world.run_id, MEMBER, salt=1)
    for code in (owners, members):
        with pytest.raises(Rejected, match="only the run's owner"):
            world.decide(make_revoke(world, MEMBER, code))
    with pytest.raises(Rejected, match="did not sign this Revocation"):
        world.decide(replace(make_revoke(world, STRANGER, owners), peer=OWNER.peer_id))
    with pytest.raises(Rejected, match="not an invitation to this run"):
        world.decide(make_revoke(world, OWNER, members))


def test_each_machine_of_one_code_gets_a_vote() -> None:
    world = start_invited()
    code = make_code(world.run_id, uses=2)
    join_with(world, JOINER, code)
    join_with(world, SECOND, code)
    begin_next_epoch(world)
    assert {JOINER.peer_id, SECOND.peer_id} <= set(committee_at(world.state))


@pytest.mark.slow
def test_records_of_invitations_expire() -> None:
    world = start_invited()
    lasting = len(world.state.invitations)  # those of the first members
    world.decide(make_revoke(world, OWNER, make_code(world.run_id)))
    world.wait(HOUR_MS / 1000)
    state = join_with(world, JOINER, make_code(world.run_id, life_ms=9 * HOUR_MS))
    assert len(state.invitations) == lasting + 1


def test_ban_revokes_the_invitation_that_admitted_the_peer() -> None:
    world = start_invited()
    code = make_code(world.run_id, uses=5)
    join_with(world, JOINER, code)
    order(world, OwnerAction.BAN, JOINER.peer_id)
    with pytest.raises(Rejected, match="has been revoked"):
        join_with(world, SECOND, code)
    with pytest.raises(Rejected, match="has been ejected"):
        join_with(world, JOINER, make_code(world.run_id, salt=1))


def test_invitation_does_not_override_the_denylist() -> None:
    world = start_invited(members={"denylist": [JOINER.peer_id]})
    with pytest.raises(Rejected, match="is blocked"):
        join_with(world, JOINER, make_code(world.run_id))


@pytest.mark.parametrize(
    ("inviter", "uses", "reason"),
    [(None, 0, "is not invited"), (OWNER, 1, "is used up"), (MEMBER, 2, "invalid signature")],
)
def test_founders_need_the_owners_invitations(
    inviter: Identity | None, uses: int, reason: str
) -> None:
    config = make_config(run={"owner": OWNER.peer_id}, members={"allowlist": [MEMBER.peer_id]})
    code = make_code(run_id(config), inviter, uses) if inviter else None
    joins = {
        n: replace(make_join(), ticket=code.ticket(identity(n)) if code else None)
        for n in (1, 2, 3)
    }
    with pytest.raises(Rejected, match=reason):
        genesis_state(config, make_genesis(config, joins))
