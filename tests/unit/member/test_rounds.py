"""A member's round duties: it trains and commits once, fetches once, and attests."""

from collections.abc import Sequence
from dataclasses import replace
from typing import Any

import pytest

from psyche_p2p.common import events
from psyche_p2p.common.ids import BatchInterval, BlobHash, EpochIndex, Height, PeerId, RoundIndex
from psyche_p2p.coordinator import Signed
from psyche_p2p.coordinator.misconduct import make_ejection
from psyche_p2p.member.effects import (
    CancelRound,
    Effect,
    FetchUpdate,
    ForgetRounds,
    PersistCommitments,
    Report,
    Send,
    Train,
)
from psyche_p2p.member.inputs import (
    BlobHeld,
    BlobMissing,
    BlobRefused,
    BlocksReceived,
    HeightReported,
    UpdateTrained,
)
from psyche_p2p.member.member import REPEAT_MS, PersistedState
from psyche_p2p.member.rounds import ATTEST_TIMEOUT_MS, KEPT_COMMITMENT_ROUNDS, compute_retry_ms
from psyche_p2p.wire import Attestation, Commitment
from psyche_p2p.wire.records import OpenRound, Slot
from tests.support.coordinator.closing import head, with_usual_round
from tests.support.coordinator.recorded import certify_last
from tests.support.coordinator.world import make_commitment, make_config
from tests.support.member.follower import Follower, in_training, of_kind, published

CONFIG = make_config(run={"total_rounds": 40})
TIERS = {1: 0, 2: 0, 3: 0, 4: 0}
OTHER_BLOB = BlobHash(b"\x01" * 32)


class Bench:
    """A member that trains and witnesses in a round, and the other trainers' commitments."""

    def __init__(self) -> None:
        self.world = in_training(CONFIG, TIERS)
        self.opened: OpenRound = head(self.world)
        self.slot, *others = self.opened.slots
        self.me: PeerId = self.slot.trainer
        self.ours = make_commitment(self.world.state, self.opened, self.slot)
        self.theirs: list[Signed] = [self.commit(slot) for slot in others]
        self.member = self.restart()

    def restart(self, *commitments: Commitment) -> Follower:
        """The member as a new process, which finds these commitments on its disk."""
        return Follower(self.world, CONFIG, self.me, PersistedState(commitments=commitments))

    def commit(self, slot: Slot, **changes: Any) -> Signed:
        made = make_commitment(self.world.state, self.opened, slot)
        return self.world.sign(slot.trainer, replace(made, **changes))


def trained(effects: Sequence[Effect]) -> list[int]:
    """Return the rounds for which a batch is trained."""
    return [train.opened.round for train in of_kind(Train, effects)]


def fetched(effects: Sequence[Effect]) -> list[Signed]:
    return [fetch.signed for fetch in of_kind(FetchUpdate, effects)]


# Our own work


def test_commitment_is_persisted_and_then_sent() -> None:
    bench = Bench()
    assert trained(bench.member.start()) == [0, 1]
    effects = bench.member.handle(UpdateTrained(bench.ours))
    written, sent = effects[:2]
    assert written == PersistCommitments((bench.ours,))
    assert isinstance(sent, Send)
    assert sent.envelope.message == bench.ours


def test_update_of_a_closed_round_is_discarded() -> None:
    """That round's step may have changed the start weights, from which the update is derived."""
    bench = Bench()
    bench.member.start()
    bench.member.follow()
    effects = bench.member.handle(UpdateTrained(bench.ours))
    assert published(Commitment, effects) == []
    assert of_kind(PersistCommitments, effects) == []


@pytest.mark.parametrize("has_committed", [False, True])
def test_round_that_closes_cancels_our_unfinished_work(has_committed: bool) -> None:
    bench = Bench()
    bench.member.start()
    if has_committed:
        bench.member.handle(UpdateTrained(bench.ours))
    cancelled = [effect.round for effect in of_kind(CancelRound, bench.member.follow())]
    assert cancelled == ([] if has_committed else [0])


def test_own_update_is_never_fetched() -> None:
    bench = Bench()
    ours = bench.world.sign(bench.me, bench.ours)
    effects = bench.member.receive(ours)  # before we take part
    effects += bench.member.start()
    effects += bench.member.receive(ours)  # sent before a restart that lost it
    effects += bench.member.handle(UpdateTrained(bench.ours))
    effects += bench.member.receive(ours)
    effects += bench.member.receive(bench.commit(bench.slot, blob_hash=OTHER_BLOB))
    effects += bench.member.wait(3 * ATTEST_TIMEOUT_MS)  # it looks again at all that it knows
    effects += bench.member.follow()
    effects += bench.member.receive(ours)
    assert fetched(effects) == []


def test_restarted_peer_republishes_its_commitment_and_does_not_retrain() -> None:
    bench = Bench()
    bench.member.start()
    effects = bench.member.handle(UpdateTrained(bench.ours))
    (first,) = [send.envelope for send in of_kind(Send, effects)]
    (written,) = of_kind(PersistCommitments, effects)
    again = bench.restart(*written.commitments)
    effects = again.start()
    assert first in [send.envelope for send in of_kind(Send, effects)]
    assert trained(effects) == [1], "to the next round's batch it has not committed"
    assert of_kind(PersistCommitments, effects) == []
    assert trained(again.wait(5 * ATTEST_TIMEOUT_MS)) == []


def deliver_late(bench: Bench, blocks: int) -> list[Effect]:
    """Suspend the member while rounds close, then deliver their blocks one at a time."""
    world, backlog = bench.world, []
    for _ in range(blocks):
        before = world.state
        assert world.step()
        backlog.append(certify_last(world, before))
    world.clock_ms += world.state.rules.max_round_ms + 1
    return [effect for block in backlog for effect in bench.member.handle(BlocksReceived((block,)))]


@pytest.mark.slow
def test_rounds_of_a_backlog_are_not_trained() -> None:
    bench = Bench()
    bench.member.start()
    assert trained(deliver_late(bench, 5)) == []
    assert trained(bench.member.follow()) == [6, 7]


def test_late_block_only_delays_training_if_none_follows() -> None:
    bench = Bench()
    bench.member.start()
    deliver_late(bench, 1)
    assert trained(bench.member.wait(bench.world.state.rules.max_round_ms // 4)) == [2]


def test_first_commitment_stands_if_training_is_repeated() -> None:
    """Two commitments to one batch are provable equivocation."""
    bench = Bench()
    again = bench.restart(bench.ours)
    other = replace(bench.ours, blob_hash=OTHER_BLOB, tokens_per_s=501)
    for effects in (again.start(), again.handle(UpdateTrained(other))):
        assert published(Commitment, effects) == [bench.ours]


def report_height(bench: Bench, member: Follower, blocks_ahead: int) -> None:
    deciding = Height(bench.world.state.height + 1 + blocks_ahead)
    for signed in bench.theirs:
        member.handle(HeightReported(signed.sender, deciding))


def test_peer_that_lost_its_commitments_skips_the_open_rounds() -> None:
    """Until the last of them closes, it persists nothing that would look like a complete record."""
    bench = Bench()
    again = Follower(bench.world, CONFIG, bench.me, PersistedState(commitments=None))
    assert trained(again.start()) == []
    report_height(bench, again, blocks_ahead=0)
    begun = [trained(again.follow()) for _ in range(4)]
    assert begun == [[], [], [4], [5]], "round 2 may have opened unknown to the reporters"


@pytest.mark.slow
@pytest.mark.parametrize("is_told", [True, False])
def test_peer_that_also_lost_blocks_skips_the_rounds_that_they_opened(is_told: bool) -> None:
    bench = Bench()
    again = Follower(bench.world, CONFIG, bench.me, PersistedState(commitments=None))
    again.start()
    if is_told:
        report_height(bench, again, blocks_ahead=4)
    begun = [index for _ in range(8) for index in trained(again.follow())]
    assert begun == ([8, 9] if is_told else [])


@pytest.mark.parametrize(
    "elsewhere",
    [{"epoch": EpochIndex(3)}, {"batch": BatchInterval(104, 108)}],
    ids=str,
)
def test_commitment_to_another_batch_does_not_bind_this_one(elsewhere: dict[str, Any]) -> None:
    bench = Bench()
    again = bench.restart(replace(bench.ours, blob_hash=OTHER_BLOB, **elsewhere))
    assert trained(again.start()) == [0, 1]
    assert published(Commitment, again.handle(UpdateTrained(bench.ours))) == [bench.ours]


def test_rounds_before_the_kept_commitments_are_not_trained_again() -> None:
    """They look open to a peer whose log has lost blocks."""
    bench = Bench()
    again = bench.restart(replace(bench.ours, blob_hash=OTHER_BLOB, round=RoundIndex(20)))
    assert trained(again.start()) == []


@pytest.mark.slow
def test_commitments_to_old_rounds_are_forgotten() -> None:
    bench = Bench()
    bench.member.start()
    kept: tuple[Commitment, ...] = ()
    for _ in range(KEPT_COMMITMENT_ROUNDS + 5):
        opened = head(bench.world)
        slot = next(slot for slot in opened.slots if slot.trainer == bench.me)
        made = make_commitment(bench.world.state, opened, slot)
        (written,) = of_kind(PersistCommitments, bench.member.handle(UpdateTrained(made)))
        kept = written.commitments
        assert kept[-1] == made
        bench.member.follow()
    assert len(kept) == KEPT_COMMITMENT_ROUNDS + 1


def test_commitment_is_sent_once() -> None:
    bench = Bench()
    bench.member.start()
    assert published(Commitment, bench.member.handle(UpdateTrained(bench.ours))) == [bench.ours]
    sent = of_kind(Send, bench.member.wait(10 * REPEAT_MS))
    assert not any(isinstance(send.envelope.message, Commitment) for send in sent)


def test_long_rounds_retry_eight_times() -> None:
    state = Bench().world.state
    first = replace(state, rules=replace(state.rules, max_round_ms=600_000))
    assert compute_retry_ms(with_usual_round(first, 160_000), 0, REPEAT_MS) == 20_000
    assert compute_retry_ms(with_usual_round(first, 1000), 0, REPEAT_MS) == REPEAT_MS
    assert compute_retry_ms(first, first.head_since_ms + 80_000, REPEAT_MS) == 10_000


def test_work_for_a_closed_round_is_not_published() -> None:
    bench = Bench()
    bench.member.start()
    assert bench.member.member.is_open(bench.opened.round)
    bench.member.follow()
    assert not bench.member.member.is_open(bench.opened.round)
    effects = bench.member.handle(UpdateTrained(bench.ours))
    assert of_kind(PersistCommitments, effects) == []
    assert published(Commitment, effects) == []


# The work of others


def test_an_update_is_fetched_once_and_again_only_if_it_could_not_be_had() -> None:
    bench = Bench()
    bench.member.start()
    signed = bench.theirs[0]
    assert fetched([*bench.member.receive(signed), *bench.member.receive(signed)]) == [signed]
    assert fetched(bench.member.wait(3 * ATTEST_TIMEOUT_MS)) == []
    assert bench.member.handle(BlobMissing(signed)) == []
    assert fetched(bench.member.wait(ATTEST_TIMEOUT_MS)) == [signed]
    bench.member.handle(BlobHeld(signed))
    assert fetched([*bench.member.receive(signed), *bench.member.wait(3 * ATTEST_TIMEOUT_MS)]) == []


def test_invalid_update_is_reported_and_not_fetched_again() -> None:
    bench = Bench()
    bench.member.start()
    signed = bench.theirs[0]
    bench.member.receive(signed)
    effects = bench.member.handle(BlobRefused(signed, "it carries nothing"))
    fault = f"round {bench.opened.round}: it carries nothing"
    assert of_kind(Report, effects) == [Report(events.PeerFaulted(signed.sender, fault, 0))]
    assert fetched([*bench.member.receive(signed), *bench.member.wait(3 * ATTEST_TIMEOUT_MS)]) == []


def test_same_blob_from_two_trainers_is_validated_for_each() -> None:
    """The peer that copies a commitment is refused, and its author is not."""
    bench = Bench()
    bench.member.start()
    first, second = bench.theirs[:2]
    copied = bench.world.sign(
        second.sender, replace(second.message, blob_hash=first.message.blob_hash)
    )
    assert fetched([*bench.member.receive(first), *bench.member.receive(copied)]) == [first, copied]
    bench.member.handle(BlobRefused(copied, "unexpected: producer"))
    bench.member.handle(BlobHeld(first))
    (attestation,) = published(Attestation, bench.member.wait(ATTEST_TIMEOUT_MS))
    assert [blob.trainer for blob in attestation.blobs] == [first.sender]


def test_only_what_a_slot_asks_for_is_fetched() -> None:
    bench = Bench()
    bench.member.start()
    slot = bench.opened.slots[1]
    wrong = [
        bench.commit(slot, batch=bench.slot.batch),
        bench.commit(slot, round=RoundIndex(3)),
        bench.commit(slot, epoch=EpochIndex(7)),
    ]
    assert fetched([effect for signed in wrong for effect in bench.member.receive(signed)]) == []


def test_closed_rounds_are_forgotten_but_for_what_they_accepted() -> None:
    bench = Bench()
    bench.member.start()
    (forget,) = of_kind(ForgetRounds, bench.member.follow())
    assert forget.before == 1
    assert set(forget.wanted) == {
        blob.blob_hash for closed in bench.world.state.closed_rounds for blob in closed.accepted
    }
    assert fetched(bench.member.receive(bench.theirs[0])) == []


# Attesting


def hold(bench: Bench, commitments: Sequence[Signed]) -> list[Effect]:
    return [effect for signed in commitments for effect in bench.member.handle(BlobHeld(signed))]


def test_a_witness_attests_once_it_holds_everything() -> None:
    bench = Bench()
    bench.member.start()
    assert published(Attestation, bench.member.handle(UpdateTrained(bench.ours))) == []
    assert published(Attestation, hold(bench, bench.theirs[:-1])) == []
    effects = hold(bench, bench.theirs[-1:])
    (attestation,) = published(Attestation, effects)
    assert {blob.trainer for blob in attestation.blobs} == {
        slot.trainer for slot in bench.opened.slots
    }
    assert (attestation.param_round, attestation.param_roots) == (0, bench.world.roots_of(bench.me))
    assert of_kind(Report, effects) == [Report(events.Attested(0, 4, 4))]
    assert published(Attestation, bench.member.wait(3 * ATTEST_TIMEOUT_MS)) == []


def test_witness_attests_an_incomplete_round_once_half_of_its_trainers_have_committed() -> None:
    bench = Bench()
    bench.member.start()
    bench.member.handle(UpdateTrained(bench.ours))
    assert published(Attestation, bench.member.wait(ATTEST_TIMEOUT_MS)) == []
    bench.member.receive(bench.theirs[0])
    (early,) = published(Attestation, bench.member.wait(ATTEST_TIMEOUT_MS))
    assert [blob.trainer for blob in early.blobs] == [bench.me]
    assert published(Attestation, bench.member.wait(ATTEST_TIMEOUT_MS)) == [], "nothing is new"
    hold(bench, bench.theirs[:1])
    (later,) = published(Attestation, bench.member.wait(ATTEST_TIMEOUT_MS))
    assert len(later.blobs) == 2


def test_equivocators_updates_are_retracted_in_every_open_round() -> None:
    """A proposer that knows other versions of them could not use our attestation."""
    bench = Bench()
    bench.member.start()
    work = [
        bench.world.sign(slot.trainer, make_commitment(bench.world.state, opened, slot))
        for opened in bench.world.state.open_rounds
        for slot in opened.slots
    ]
    assert len(published(Attestation, hold(bench, work))) == 2
    cheat = bench.theirs[0]
    other = bench.world.sign(cheat.sender, replace(cheat.message, blob_hash=OTHER_BLOB))
    proof = make_ejection(cheat, other)
    assert proof is not None
    again = published(Attestation, bench.member.follow(proof))
    assert [attestation.round for attestation in again] == [0, 1]
    honest = {slot.trainer for slot in bench.opened.slots} - {cheat.sender}
    assert [{blob.trainer for blob in attestation.blobs} for attestation in again] == [honest] * 2
    late = [*hold(bench, work), *bench.member.wait(3 * ATTEST_TIMEOUT_MS)]
    assert published(Attestation, late) == [], "nor is it held again"


def test_nothing_is_attested_before_the_parameters_are_known() -> None:
    bench = Bench()
    bench.member.start(is_loaded=False)
    bench.member.handle(UpdateTrained(bench.ours))
    effects = [*hold(bench, bench.theirs), *bench.member.wait(3 * ATTEST_TIMEOUT_MS)]
    assert published(Attestation, effects) == []
    assert len(published(Attestation, bench.member.catch_up())) == 1


def test_lagging_member_attests_its_latest_roots() -> None:
    bench = Bench()
    bench.member.start()
    while bench.world.state.closed_count < 3:
        bench.member.follow()
    opened = head(bench.world)
    for slot in opened.slots:
        made = bench.world.sign(slot.trainer, make_commitment(bench.world.state, opened, slot))
        effects = bench.member.handle(BlobHeld(made))
    (attestation,) = published(Attestation, effects)
    assert (opened.round, attestation.param_round) == (3, 0)


def test_witness_without_any_update_attests_an_empty_set() -> None:
    """Otherwise a round in which no trainer can work would get all members dropped."""
    bench = Bench()
    bench.member.start()
    half_ms = bench.world.state.rules.max_round_ms // 2
    assert published(Attestation, bench.member.wait(half_ms - 1)) == []
    attestations = published(Attestation, bench.member.wait(half_ms // 4))
    assert {attestation.round for attestation in attestations} == {
        opened.round for opened in bench.world.state.open_rounds
    }
    assert {attestation.blobs for attestation in attestations} == {()}
    assert published(Attestation, bench.member.wait(2 * ATTEST_TIMEOUT_MS)) == [], "once"
