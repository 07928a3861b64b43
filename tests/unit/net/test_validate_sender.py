"""Gossip sender rules: non-members may join and report warm-up; only the owner gives orders."""

from psyche_p2p.common.ids import EpochIndex, ParamRoot, RoundIndex, RunId
from psyche_p2p.crypto.identity import Identity
from psyche_p2p.net.gossip.pubsub import validate_sender
from psyche_p2p.wire import Withdraw, open_envelope, seal
from psyche_p2p.wire.envelope import Outcome
from psyche_p2p.wire.messages import OwnerAction, OwnerOrder, WarmupDone
from tests.support.coordinator.world import identity, make_join

OWNER, OTHER = identity(1), identity(2)
RUN = RunId(b"r" * 32)


def outcome(message: object, sender: Identity, *, is_member: bool) -> Outcome:
    envelope = open_envelope(seal(message, RUN, sender), RUN)
    return validate_sender(envelope, OWNER.peer_id, is_member=is_member).outcome


def test_message_kinds_are_restricted_by_sender() -> None:
    join, leave = make_join(), Withdraw(EpochIndex(0), "bye", 2)
    order = OwnerOrder(OwnerAction.PAUSE, 1)
    assert outcome(join, OTHER, is_member=False) is Outcome.ACCEPT
    warm = WarmupDone(EpochIndex(0), RoundIndex(0), ParamRoot(bytes(32)))
    assert outcome(warm, OTHER, is_member=False) is Outcome.ACCEPT
    assert outcome(leave, OTHER, is_member=True) is Outcome.ACCEPT
    assert outcome(leave, OTHER, is_member=False) is Outcome.IGNORE
    assert outcome(order, OWNER, is_member=False) is Outcome.ACCEPT
    assert outcome(order, OTHER, is_member=True) is Outcome.REJECT
