"""Signed verdicts and orders, and the convictions that they lead to."""

from collections.abc import Iterable
from dataclasses import replace

from psyche_p2p.common.ids import PeerId, RoundIndex, Tier
from psyche_p2p.coordinator import State
from psyche_p2p.coordinator.audits import list_judges
from psyche_p2p.wire import Verdict
from psyche_p2p.wire.commands import OwnerCommand, RecordVerdict
from psyche_p2p.wire.messages import OwnerAction, OwnerOrder
from psyche_p2p.wire.records import Account
from tests.support.coordinator.world import World


def make_verdict(peer: PeerId, index: int, tier: int = 0, *, is_failed: bool = False) -> Verdict:
    return Verdict(peer, RoundIndex(index), Tier(tier), is_failed=is_failed)


def sign_verdict(world: World, auditor: PeerId, verdict: Verdict) -> RecordVerdict:
    return RecordVerdict(auditor, verdict, world.sign(auditor, verdict).signature)


def record(world: World, auditors: Iterable[PeerId], verdict: Verdict) -> State:
    """Log a verdict of each of these auditors, in one block."""
    return world.decide(*(sign_verdict(world, auditor, verdict) for auditor in auditors))


def account_of(world: World, peer: PeerId) -> Account:
    account = world.state.find_account(peer)
    assert account is not None
    return account


def convict(world: World, peer: PeerId, index: int | None = None) -> State:
    """Have the judges fail a round of this peer, by default the last, until it is convicted."""
    index = world.state.closed_count - 1 if index is None else index
    for judge in sorted(list_judges(world.state, peer, make_verdict(peer, index))):
        record(world, [judge], make_verdict(peer, index, is_failed=True))
        if account_of(world, peer).failed_round is not None:
            return world.state
    raise AssertionError("the judges are too few")


def sign_order(
    world: World, action: OwnerAction, index: int, peer: PeerId | None = None
) -> OwnerCommand:
    """Return the owner's next order, about a round."""
    assert world.state.rules.owner is not None
    order = OwnerOrder(action, world.state.owner_nonce + 1, peer, round=RoundIndex(index))
    return OwnerCommand(order, world.sign(world.state.rules.owner, order).signature)


def skip_rounds(world: World, count: int) -> None:
    """Raise the numbers of the open rounds, as if so many more had closed."""
    state = world.state
    later = tuple(replace(old, round=RoundIndex(old.round + count)) for old in state.open_rounds)
    world.state = replace(state, open_rounds=later, next_round=RoundIndex(state.next_round + count))
