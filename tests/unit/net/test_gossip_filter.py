"""The gossip filter without a network: accepting, ignoring, rejecting and banning."""

from hypothesis import given
from hypothesis import strategies as st

from psyche_p2p import wire
from psyche_p2p.common.ids import PeerId, RunId
from psyche_p2p.common.version import PROTOCOL_VERSION
from psyche_p2p.crypto.identity import Identity
from psyche_p2p.net.gossip.pubsub import (
    ACCEPTED,
    GossipFilter,
    GossipLimits,
    Validation,
    Validator,
    everyone_is_a_member,
    ignore,
    reject,
)
from psyche_p2p.wire.envelope import Outcome
from tests.support import strategies as our
from tests.support.net.real import identity_of

RUN = RunId(b"r" * 32)
ALICE, BOB, EVE = (identity_of(name) for name in ("alice", "bob", "eve"))
MEMBERS = {ALICE.peer_id, BOB.peer_id}
LIMITS = GossipLimits(
    messages_per_s=2, messages_burst=4, bytes_per_s=100, bytes_burst=2000, remembered=3
)


def accept_all(_: wire.Envelope) -> Validation:
    return ACCEPTED


def make_filter(validate: Validator = accept_all, limits: GossipLimits = LIMITS) -> GossipFilter:
    return GossipFilter(RUN, validate, MEMBERS.__contains__, limits)


def vote(height: int, identity: Identity = ALICE, run: RunId = RUN) -> bytes:
    message = wire.Vote(height=height, view=0, step=wire.VoteStep.PREVOTE, block_hash=None)  # type: ignore[arg-type]
    return wire.seal(message, run, identity)


def outcome(filter_: GossipFilter, author: PeerId, data: bytes, now: float = 0.0) -> Outcome:
    return filter_.on_message(author, data, now)[0].outcome


def test_valid_message_is_accepted_once_from_any_forwarder() -> None:
    filter_ = make_filter()
    validation, envelope = filter_.on_message(ALICE.peer_id, vote(1), 0.0)
    assert validation == ACCEPTED
    assert envelope is not None
    assert (envelope.sender, envelope.message.height) == (ALICE.peer_id, 1)
    assert filter_.on_message(BOB.peer_id, vote(1), 0.0) == (ignore("a duplicate"), None)


def test_ignored_message_can_be_accepted_later() -> None:
    verdicts = [ignore("too early"), ACCEPTED]
    filter_ = make_filter(lambda _: verdicts.pop(0))
    assert outcome(filter_, ALICE.peer_id, vote(1)) is Outcome.IGNORE
    assert outcome(filter_, ALICE.peer_id, vote(1)) is Outcome.ACCEPT


def test_duplicate_is_accepted_again_after_expiry() -> None:
    """Consensus may have dropped the first copy as premature."""
    filter_ = make_filter(limits=GossipLimits())
    outcomes = [outcome(filter_, ALICE.peer_id, vote(1), now) for now in (0.0, 0.1, 1.0)]
    assert outcomes == [Outcome.ACCEPT, Outcome.IGNORE, Outcome.ACCEPT]


def test_duplicate_cache_is_bounded() -> None:
    filter_ = make_filter()
    for height in range(4):
        filter_.remember(vote(height), 0.0)
    assert outcome(filter_, ALICE.peer_id, vote(3)) is Outcome.IGNORE
    assert outcome(filter_, ALICE.peer_id, vote(0)) is Outcome.ACCEPT
    assert len(filter_._seen) == LIMITS.remembered


def test_duplicate_cache_holds_only_what_can_still_be_a_duplicate() -> None:
    filter_ = make_filter(limits=GossipLimits())
    for second in range(20):
        filter_.remember(bytes([second]), float(second))
    assert len(filter_._seen) == 1


def test_invalid_messages_are_rejected_with_reason() -> None:
    filter_ = make_filter(lambda _: reject("a round of the far future"))
    forged = bytearray(vote(1))
    forged[-1] ^= 1
    cases = {
        b"junk": "not an envelope",
        bytes(forged): "the sender did not sign this",
        vote(1, run=RunId(b"o" * 32)): "an envelope of another run",
        vote(2): "a round of the far future",
        bytes(wire.MAX_ENVELOPE_BYTES + 1): "at most 65536 are allowed",
    }
    for number, (data, reason) in enumerate(cases.items()):
        validation, envelope = filter_.on_message(ALICE.peer_id, data, now=10.0 * number)
        assert (validation.outcome, envelope) == (Outcome.REJECT, None)
        assert reason in validation.reason


def test_unknown_version_is_ignored_without_penalty() -> None:
    newer = vote(1).replace(bytes((8, PROTOCOL_VERSION)), bytes((8, PROTOCOL_VERSION + 1)), 1)
    validation, _ = make_filter().on_message(ALICE.peer_id, newer, 0.0)
    assert validation.outcome is Outcome.IGNORE
    assert f"this peer speaks {PROTOCOL_VERSION}" in validation.reason


def test_repeated_rejections_cause_temporary_ban() -> None:
    filter_ = make_filter(limits=GossipLimits(max_strikes=3, forgiven_per_s=0.1, ban_s=60))
    for tenth in range(4):
        assert filter_.banned(tenth / 10) == frozenset()
        outcome(filter_, EVE.peer_id, b"junk", tenth / 10)
    assert filter_.banned(1.0) == {EVE.peer_id}
    assert outcome(filter_, EVE.peer_id, vote(1), 1.0) is Outcome.IGNORE
    assert outcome(filter_, ALICE.peer_id, vote(1), 1.0) is Outcome.ACCEPT
    assert filter_.banned(61.0) == frozenset()
    assert outcome(filter_, EVE.peer_id, vote(2), 61.0) is Outcome.ACCEPT


def test_rare_rejections_cause_no_ban() -> None:
    filter_ = make_filter(limits=GossipLimits(max_strikes=3, forgiven_per_s=0.1))
    for number in range(100):
        outcome(filter_, EVE.peer_id, b"junk", now=number * 10.0)
    assert filter_.banned(1000.0) == frozenset()


def test_members_have_own_budgets_and_non_members_share_one() -> None:
    filter_ = make_filter()
    non_members = [Identity.from_seed(bytes([number]) * 32) for number in range(40)]
    outcomes = [
        outcome(filter_, non_member.peer_id, vote(number, non_member))
        for number, non_member in enumerate(non_members)
    ]
    assert outcomes == [Outcome.ACCEPT] * 4 + [Outcome.IGNORE] * 36
    assert outcome(filter_, ALICE.peer_id, vote(100)) is Outcome.ACCEPT
    assert outcome(filter_, non_members[0].peer_id, vote(101), now=1.0) is Outcome.ACCEPT


def test_rate_limit_counts_bytes() -> None:
    message = wire.Withdraw(epoch=1, reason="x" * 900, nonce=1)  # type: ignore[arg-type]
    other = wire.Withdraw(epoch=2, reason="x" * 900, nonce=1)  # type: ignore[arg-type]
    filter_ = make_filter()
    assert outcome(filter_, ALICE.peer_id, wire.seal(message, RUN, ALICE)) is Outcome.ACCEPT
    assert outcome(filter_, ALICE.peer_id, wire.seal(other, RUN, ALICE)) is Outcome.IGNORE


def test_number_of_tracked_authors_is_bounded() -> None:
    """Before genesis, every author counts as a member."""
    filter_ = GossipFilter(RUN, accept_all, everyone_is_a_member, LIMITS)
    for number in range(3000):
        filter_.on_message(PeerId(f"author {number}"), b"junk", 0.0)
    assert len(filter_._members) == 1024


@given(st.lists(st.tuples(our.identities, st.binary(max_size=80), st.floats(0, 1)), max_size=60))
def test_arbitrary_input_keeps_memory_bounded_and_never_raises(
    messages: list[tuple[Identity, bytes, float]],
) -> None:
    filter_, now = make_filter(), 0.0
    for author, data, later in messages:
        now += later
        filter_.on_message(author.peer_id, data, now)
    assert len(filter_._members) <= len(MEMBERS)
    assert len(filter_._seen) <= LIMITS.remembered
