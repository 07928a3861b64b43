"""What a member does for the open rounds: it trains and commits once, fetches once, attests."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from typing import Any

import pytest

from psyche_p2p import events
from psyche_p2p.coordinator import Signed
from psyche_p2p.coordinator.misconduct import make_ejection
from psyche_p2p.ids import BatchInterval, BlobHash, EpochIndex, PeerId, RoundIndex
from psyche_p2p.member.effects import (
    Effect,
    FetchUpdate,
    ForgetRounds,
    PersistCommitments,
    Report,
    Send,
    Train,
)
from psyche_p2p.member.inputs import BlobHeld, BlobMissing, BlobRefused, UpdateTrained
from psyche_p2p.member.member import REPEAT_MS, PersistedState
from psyche_p2p.member.rounds import PATIENCE_MS, PROMISED_ROUNDS
from psyche_p2p.wire import Attestation, Commitment
from psyche_p2p.wire.records import OpenRound, Slot
from tests.coordinator.closing import head
from tests.coordinator.world import make_commitment, make_config
from tests.member.follower import Follower, in_training, of_kind, repeated, said

CONFIG = make_config(run={"total_rounds": 40})
TIERS = {1: 0, 2: 0, 3: 0, 4: 0}
OTHER_BLOB = BlobHash(b"\x01" * 32)


class Bench:
    """A member of a round's committee that trains in it, and what the others commit to."""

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
        return self.world.say(slot.trainer, replace(made, **changes))


def trained(effects: Sequence[Effect]) -> list[int]:
    """The rounds that a batch is trained for."""
    return [one.opened.round for one in of_kind(Train, effects)]


def fetched(effects: Sequence[Effect]) -> list[Signed]:
    return [one.signed for one in of_kind(FetchUpdate, effects)]


# Our own work


def test_our_work_is_written_down_and_then_said() -> None:
    at = Bench()
    assert trained(at.member.start()) == [0, 1]
    effects = at.member.tell(UpdateTrained(at.ours))
    written, sent = effects[:2]
    assert written == PersistCommitments((at.ours,))
    assert isinstance(sent, Send)
    assert sent.envelope.message == at.ours


def test_our_own_update_is_never_fetched_however_our_word_comes_back() -> None:
    at = Bench()
    ours = at.world.say(at.me, at.ours)
    effects = at.member.hear(ours)  # before we take part
    effects += at.member.start()
    effects += at.member.hear(ours)  # said before a restart that forgot it
    effects += at.member.tell(UpdateTrained(at.ours))
    effects += at.member.hear(ours)
    effects += at.member.hear(at.commit(at.slot, blob_hash=OTHER_BLOB))
    effects += at.member.wait(3 * PATIENCE_MS)  # it looks again at all that it knows
    effects += at.member.follow()
    effects += at.member.hear(ours)
    assert fetched(effects) == []


def test_a_restarted_peer_says_the_same_again_and_trains_nothing_twice() -> None:
    at = Bench()
    at.member.start()
    effects = at.member.tell(UpdateTrained(at.ours))
    (first,) = [one.envelope for one in of_kind(Send, effects)]
    (written,) = of_kind(PersistCommitments, effects)
    again = at.restart(*written.commitments)
    effects = again.start()
    assert first in [one.envelope for one in of_kind(Send, effects)]
    assert trained(effects) == [1], "to the next round's batch it has not committed"
    assert of_kind(PersistCommitments, effects) == []
    assert trained(again.wait(5 * PATIENCE_MS)) == []


def test_the_first_word_counts_whatever_training_comes_to_the_second_time() -> None:
    """Two commitments to one batch are misconduct that everyone can prove."""
    at = Bench()
    again = at.restart(at.ours)
    other = replace(at.ours, blob_hash=OTHER_BLOB, tokens_per_s=501)
    for effects in (again.start(), again.tell(UpdateTrained(other))):
        assert said(Commitment, effects) == [at.ours]


def test_who_lost_its_commitments_lets_the_open_rounds_pass() -> None:
    """Until the last of them is closed nothing is written down that would seem to be all."""
    at = Bench()
    again = Follower(at.world, CONFIG, at.me, PersistedState(commitments=None))
    assert trained(again.start()) == []
    begun = [trained(again.follow()) for _ in range(3)]
    assert begun == [[], [3], [4]], "round 2 opened while round 1 was open"


@pytest.mark.parametrize(
    "elsewhere",
    [{"epoch": EpochIndex(3)}, {"round": RoundIndex(20)}, {"batch": BatchInterval(104, 108)}],
    ids=str,
)
def test_a_commitment_to_another_batch_binds_nobody_here(elsewhere: dict[str, Any]) -> None:
    at = Bench()
    again = at.restart(replace(at.ours, blob_hash=OTHER_BLOB, **elsewhere))
    assert trained(again.start()) == [0, 1]
    assert said(Commitment, again.tell(UpdateTrained(at.ours))) == [at.ours]


def test_commitments_to_old_rounds_are_forgotten() -> None:
    at = Bench()
    at.member.start()
    kept: tuple[Commitment, ...] = ()
    for _ in range(PROMISED_ROUNDS + 5):
        opened = head(at.world)
        slot = next(one for one in opened.slots if one.trainer == at.me)
        made = make_commitment(at.world.state, opened, slot)
        (written,) = of_kind(PersistCommitments, at.member.tell(UpdateTrained(made)))
        kept = written.commitments
        assert kept[-1] == made
        at.member.follow()
    assert len(kept) == PROMISED_ROUNDS + 1


def test_our_word_is_repeated_a_while_after_the_last_progress_if_it_is_still_of_use() -> None:
    at = Bench()
    at.member.start()
    at.member.tell(UpdateTrained(at.ours))
    at.member.wait(REPEAT_MS - 1)
    at.member.follow()
    opened = head(at.world)
    slot = next(one for one in opened.slots if one.trainer == at.me)
    made = make_commitment(at.world.state, opened, slot)
    at.member.tell(UpdateTrained(made))
    assert repeated(Commitment, at.member.wait(REPEAT_MS - 1)) == []
    assert repeated(Commitment, at.member.wait(1)) == [made]
    assert repeated(Commitment, at.member.wait(REPEAT_MS)) == [made]


def test_work_for_a_round_that_is_closed_is_not_said() -> None:
    at = Bench()
    at.member.start()
    assert at.member.member.is_open(at.opened.round)
    at.member.follow()
    assert not at.member.member.is_open(at.opened.round)
    effects = at.member.tell(UpdateTrained(at.ours))
    assert of_kind(PersistCommitments, effects) == []
    assert said(Commitment, effects) == []


# The work of others


def test_an_update_is_fetched_once_and_again_only_if_it_could_not_be_had() -> None:
    at = Bench()
    at.member.start()
    one = at.theirs[0]
    assert fetched([*at.member.hear(one), *at.member.hear(one)]) == [one]
    assert fetched(at.member.wait(3 * PATIENCE_MS)) == []
    assert at.member.tell(BlobMissing(one)) == []
    assert fetched(at.member.wait(PATIENCE_MS)) == [one]
    at.member.tell(BlobHeld(one))
    assert fetched([*at.member.hear(one), *at.member.wait(3 * PATIENCE_MS)]) == []


def test_a_bad_update_is_held_against_its_trainer_and_not_looked_at_again() -> None:
    at = Bench()
    at.member.start()
    one = at.theirs[0]
    at.member.hear(one)
    effects = at.member.tell(BlobRefused(one, "it carries nothing"))
    fault = f"round {at.opened.round}: it carries nothing"
    assert of_kind(Report, effects) == [Report(events.PeerFaulted(one.sender, fault))]
    assert fetched([*at.member.hear(one), *at.member.wait(3 * PATIENCE_MS)]) == []


def test_one_blob_of_two_trainers_is_looked_at_for_each() -> None:
    """Who copies another's commitment is refused, and the other is not."""
    at = Bench()
    at.member.start()
    first, second = at.theirs[:2]
    copied = at.world.say(second.sender, replace(second.message, blob_hash=first.message.blob_hash))
    assert fetched([*at.member.hear(first), *at.member.hear(copied)]) == [first, copied]
    at.member.tell(BlobRefused(copied, "unexpected: producer"))
    at.member.tell(BlobHeld(first))
    (attestation,) = said(Attestation, at.member.wait(PATIENCE_MS))
    assert [one.trainer for one in attestation.blobs] == [first.sender]


def test_only_what_a_slot_asks_for_is_fetched() -> None:
    at = Bench()
    at.member.start()
    slot = at.opened.slots[1]
    wrong = [
        at.commit(slot, batch=at.slot.batch),
        at.commit(slot, round=RoundIndex(3)),
        at.commit(slot, epoch=EpochIndex(7)),
    ]
    assert fetched([effect for one in wrong for effect in at.member.hear(one)]) == []


def test_closed_rounds_are_forgotten_but_for_what_they_accepted() -> None:
    at = Bench()
    at.member.start()
    (forget,) = of_kind(ForgetRounds, at.member.follow())
    assert forget.before == 1
    assert set(forget.wanted) == {
        one.blob_hash for closed in at.world.state.closed_rounds for one in closed.accepted
    }
    assert fetched(at.member.hear(at.theirs[0])) == []


# Attesting


def hold(at: Bench, several: Sequence[Signed]) -> list[Effect]:
    return [effect for one in several for effect in at.member.tell(BlobHeld(one))]


def test_a_witness_attests_once_it_holds_everything() -> None:
    at = Bench()
    at.member.start()
    assert said(Attestation, at.member.tell(UpdateTrained(at.ours))) == []
    assert said(Attestation, hold(at, at.theirs[:-1])) == []
    effects = hold(at, at.theirs[-1:])
    (attestation,) = said(Attestation, effects)
    assert {one.trainer for one in attestation.blobs} == {one.trainer for one in at.opened.slots}
    assert (attestation.param_round, attestation.param_roots) == (0, at.world.roots_of(at.me))
    assert of_kind(Report, effects) == [Report(events.Attested(0, 4, 4, 0.0, 0.0))]
    assert said(Attestation, at.member.wait(3 * PATIENCE_MS)) == []


def test_a_witness_that_lacks_something_says_after_a_while_what_it_holds() -> None:
    at = Bench()
    at.member.start()
    assert said(Attestation, hold(at, at.theirs[:1])) == []
    (early,) = said(Attestation, at.member.wait(PATIENCE_MS))
    assert [one.trainer for one in early.blobs] == [at.theirs[0].sender]
    assert said(Attestation, at.member.wait(PATIENCE_MS)) == [], "nothing is new"
    hold(at, at.theirs[1:2])
    (later,) = said(Attestation, at.member.wait(PATIENCE_MS))
    assert len(later.blobs) == 2


def test_what_was_said_of_a_cheats_work_is_taken_back_in_every_open_round() -> None:
    """A proposer that knows other updates of it could not use what we say of everybody's."""
    at = Bench()
    at.member.start()
    work = [
        at.world.say(slot.trainer, make_commitment(at.world.state, opened, slot))
        for opened in at.world.state.open_rounds
        for slot in opened.slots
    ]
    assert len(said(Attestation, hold(at, work))) == 2
    cheat = at.theirs[0]
    other = at.world.say(cheat.sender, replace(cheat.message, blob_hash=OTHER_BLOB))
    proof = make_ejection(cheat, other)
    assert proof is not None
    again = said(Attestation, at.member.follow(proof))
    assert [one.round for one in again] == [0, 1]
    honest = {one.trainer for one in at.opened.slots} - {cheat.sender}
    assert [{blob.trainer for blob in one.blobs} for one in again] == [honest] * 2
    late = [*hold(at, work), *at.member.wait(3 * PATIENCE_MS)]
    assert said(Attestation, late) == [], "nor is it held again"


def attest(at: Bench, fetch_s: Sequence[float], **changes: Any) -> int:
    """What we say of our line in a round in which the others' updates take so long to come.

    `changes` are to what the first of them says.
    """
    opened = head(at.world)
    effects: list[Effect] = []
    others: list[Signed] = []
    for slot in opened.slots:
        made = make_commitment(at.world.state, opened, slot)
        if slot.trainer == at.me:
            effects += at.member.tell(UpdateTrained(made))
        else:
            made = replace(made, **({} if others else changes))
            others.append(at.world.say(slot.trainer, made))
    for signed, taken_s in zip(others, fetch_s, strict=True):
        effects += at.member.tell(BlobHeld(signed, taken_s))
    (attestation,) = said(Attestation, effects)
    at.member.follow()
    at.member.catch_up()
    return attestation.transfer_percent


def test_a_witness_says_how_many_steps_could_be_trained_while_updates_come() -> None:
    """A batch is 768 tokens, and trainers make a thousand a second."""
    at = Bench()
    at.member.start()
    assert attest(at, (0.5, 2.536, 3.0)) == 0, "nothing is known before a round is over"
    assert attest(at, (0.5, 2.536, 3.0)) == 200
    assert attest(at, (0.1, 0.2, 0.3)) == 200


def test_neither_one_trainer_nor_one_round_bends_what_is_said_of_a_line() -> None:
    at = Bench()
    at.member.start()
    for absurd in (0, 1, 1 << 60):
        assert attest(at, (9999, 2.152, 2.152), tokens_per_s=absurd) in (0, 150)
    attest(at, (50, 50, 50))
    assert attest(at, (2.152, 2.152, 2.152)) == 150


def test_what_comes_within_a_second_is_not_held_against_a_line() -> None:
    at = Bench()
    at.member.start()
    attest(at, (0.9, 0.9, 0.9))
    assert attest(at, (0.9, 0.9, 0.9)) == 1


def test_nothing_is_attested_before_the_parameters_are_known() -> None:
    at = Bench()
    at.member.start(is_loaded=False)
    at.member.tell(UpdateTrained(at.ours))
    effects = [*hold(at, at.theirs), *at.member.wait(3 * PATIENCE_MS)]
    assert said(Attestation, effects) == []
    assert len(said(Attestation, at.member.catch_up())) == 1


def test_whoever_is_behind_names_the_parameters_that_it_has() -> None:
    at = Bench()
    at.member.start()
    while at.world.state.closed_count < 3:
        at.member.follow()
    opened = head(at.world)
    for slot in opened.slots:
        made = at.world.say(slot.trainer, make_commitment(at.world.state, opened, slot))
        effects = at.member.tell(BlobHeld(made))
    (attestation,) = said(Attestation, effects)
    assert (opened.round, attestation.param_round) == (3, 0)


def test_a_witness_to_whom_nothing_comes_says_that_it_is_there() -> None:
    """Or a round in which nobody can work would cost everybody its place."""
    at = Bench()
    at.member.start()
    half_ms = at.world.state.rules.max_round_ms // 2
    assert said(Attestation, at.member.wait(half_ms - 1)) == []
    found = said(Attestation, at.member.wait(PATIENCE_MS))
    assert {one.round for one in found} == {one.round for one in at.world.state.open_rounds}
    assert {one.blobs for one in found} == {()}
    assert said(Attestation, at.member.wait(2 * PATIENCE_MS)) == [], "once"
