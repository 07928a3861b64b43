"""A run with an owner in memory, and the tickets with which keys join it."""

from dataclasses import dataclass, replace
from typing import Any

from psyche_p2p.common.ids import RunId
from psyche_p2p.coordinator import State, Statements
from psyche_p2p.coordinator.state.invitations import make_ticket, sign_invitation
from psyche_p2p.crypto.identity import Identity
from psyche_p2p.wire import Phase
from psyche_p2p.wire.commands import Admit, Release, Revoke
from psyche_p2p.wire.messages import Invitation, Revocation, SignedInvitation, Ticket, Withdraw
from tests.support.coordinator.world import START_MS, World, admit, identity, make_config, make_join

OWNER, MEMBER = identity(40), identity(1)
FOUNDERS = 4
HOUR_MS = 3_600_000


@dataclass(frozen=True)
class Code:
    """An invitation with the key that redeems it, as an invite code carries them."""

    signed: SignedInvitation
    key: Identity

    def ticket(self, joiner: Identity) -> Ticket:
        return make_ticket(self.signed, self.key, joiner.peer_id)


def make_code(
    run: RunId, inviter: Identity = OWNER, uses: int = 1, life_ms: int = HOUR_MS, salt: int = 0
) -> Code:
    key = identity(1000 + salt)
    invitation = Invitation(run, inviter.peer_id, key.peer_id, START_MS + life_ms, uses)
    return Code(sign_invitation(invitation, inviter), key)


def start_invited(**sections: dict[str, Any]) -> World:
    """Start a run of four invited peers, and train for two rounds."""
    run = {"owner": OWNER.peer_id, "total_rounds": 4000}
    world = World.start(make_config(run=run, **sections), FOUNDERS)
    world.run_until(Phase.TRAIN, rounds=2)
    return world


def make_admit(world: World, joiner: Identity, ticket: Ticket | None, **join: Any) -> Admit:
    return admit(
        joiner, replace(make_join(nonce=world.clock_ms, **join), ticket=ticket), world.run_id
    )


def join_with(world: World, joiner: Identity, code: Code, **join: Any) -> State:
    return world.decide(make_admit(world, joiner, code.ticket(joiner), **join))


def offer_joins(world: World, joiners: list[Identity], code: Code | None) -> None:
    """Put these keys' joins into the proposers' mempool."""
    commands = (
        make_admit(world, joiner, code.ticket(joiner) if code else None) for joiner in joiners
    )
    world.pool = Statements(joins=tuple(world.sign(c.peer, c.join) for c in commands))


def make_revoke(world: World, sender: Identity, code: Code) -> Revoke:
    signed = world.sign(sender.peer_id, Revocation(code.signed))
    return Revoke(sender.peer_id, signed.message, signed.signature)


def withdraw(world: World, key: Identity) -> None:
    world.wait(1)
    withdrawal = world.sign(key.peer_id, Withdraw(world.state.epoch, "", world.clock_ms))
    world.decide(Release(key.peer_id, withdrawal.message, withdrawal.signature))
    world.dead.add(key.peer_id)


def close_rounds(world: World, count: int) -> None:
    for _ in range(count):
        world.wait(1)
        world.run_until(Phase.TRAIN, rounds=world.state.closed_count + 1)


def begin_next_epoch(world: World) -> None:
    world.wait(world.state.rules.epoch_ms / 1000)
    world.run_until(Phase.COOLDOWN)
    world.run_until(Phase.TRAIN)
