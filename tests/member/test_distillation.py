"""Teachers are a round ahead, students wait for their targets, and witnesses refuse bad ones."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace
from typing import Any

import pytest

from psyche_p2p import events
from psyche_p2p.coordinator import Signed
from psyche_p2p.ids import BatchInterval, BlobHash, PeerId, RoundIndex
from psyche_p2p.member.effects import (
    CompareTargets,
    Effect,
    FetchTargets,
    FetchUpdate,
    MakeTargets,
    Report,
    Send,
    Train,
)
from psyche_p2p.member.inputs import BlobHeld, BlobMissing, BlobRefused, TargetsMade
from psyche_p2p.member.rounds import PATIENCE_MS
from psyche_p2p.wire import Attestation, Commitment, Refusal
from psyche_p2p.wire.records import OpenRound, Slot
from tests.coordinator.world import (
    identity,
    make_commitment,
    make_config,
    make_targets_commitment,
)
from tests.member.follower import Follower, in_training, of_kind, repeated, said

TIERS = {1: 0, 2: 0, 3: 1}
MANY = {1: 0, 2: 0, 3: 0, 4: 0, 5: 1, 6: 1, 7: 1}
FEW_SEATS: dict[str, dict[str, int]] = {
    "committee": {"witness_nodes": 4},
    "members": {"min_members": 4, "init_min_members": 4},
}
WAIT_S = 30.0
REASON = "52.1 of the probability"


class Lesson:
    """A round with a student (off the committee, if there is one), and its teacher's targets."""

    def __init__(self, tiers: Mapping[int, int] = TIERS, **sections: Any) -> None:
        distillation = {"enabled": True, "targets_wait_s": WAIT_S}
        distillation |= sections.pop("distillation", {})
        self.config = make_config(distillation=distillation, **sections)
        self.world = in_training(self.config, tiers)
        opened = self.world.state.head_round
        assert opened is not None
        self.opened: OpenRound = opened
        taught = [one for one in opened.slots if one.teacher is not None]
        self.slot: Slot = min(taught, key=lambda one: one.trainer in opened.committee)
        assert self.slot.teacher is not None
        self.student, self.teacher = self.slot.trainer, self.slot.teacher
        self.targets = self.commit()

    @property
    def witness(self) -> PeerId:
        """Someone on the committee who neither teaches nor learns."""
        busy = (self.teacher, self.student)
        return next(peer for peer in self.opened.committee if peer not in busy)

    @property
    def bystander(self) -> PeerId:
        """Someone who has no seat on the committee, and neither teaches nor learns."""
        busy = (*self.opened.committee, self.student, self.teacher)
        return next(one.peer for one in self.world.state.active_members if one.peer not in busy)

    def commit(self, by: PeerId | None = None, **changes: Any) -> Signed:
        made = make_targets_commitment(self.world.state, self.opened, self.slot)
        return self.world.say(by or self.teacher, replace(made, **changes))

    def seen_by(self, me: PeerId) -> Follower:
        return Follower(self.world, self.config, me)


def trained(effects: list[Effect], opened: OpenRound) -> list[BlobHash | None]:
    """With which targets the round's batch is trained."""
    return [one.targets for one in of_kind(Train, effects) if one.opened == opened]


# Teaching


def test_a_teacher_is_a_round_ahead_of_its_students() -> None:
    """With a pipeline, targets are made when a round opens: its students train another then."""
    at = Lesson({1: 0, 2: 1})
    teacher = at.seen_by(at.teacher)

    def work(effects: list[Effect]) -> list[tuple[str, int]]:
        asked = [one for one in effects if isinstance(one, (MakeTargets, Train))]
        return [
            ("teach", one.round) if isinstance(one, MakeTargets) else ("train", one.opened.round)
            for one in asked
        ]

    assert work(teacher.start()) == [("teach", 0), ("train", 0), ("teach", 1), ("train", 1)]
    later = teacher.follow()
    head = at.world.state.head_round
    assert head is not None
    assert head.round == 1  # what its students train now
    assert work(later) == [("teach", 2), ("train", 2)]


def test_targets_are_committed_to_and_are_no_contribution_of_the_teacher() -> None:
    at = Lesson()
    teacher = at.seen_by(at.teacher)
    teacher.start()
    effects = teacher.tell(TargetsMade(at.targets.message))
    assert said(Commitment, effects) == [at.targets.message]
    for slot in at.opened.slots:
        made = at.world.say(slot.trainer, make_commitment(at.world.state, at.opened, slot))
        effects = teacher.tell(BlobHeld(made))
    held = {one.trainer for one in said(Attestation, effects)[-1].blobs}
    assert held == {slot.trainer for slot in at.opened.slots}


# Learning


def test_a_student_trains_once_its_targets_are_here() -> None:
    at = Lesson()
    student = at.seen_by(at.student)
    assert trained(student.start(), at.opened) == []
    asked = student.hear(at.targets)
    assert of_kind(FetchTargets, asked) == [FetchTargets(at.targets, is_needed=True)]
    assert trained(asked, at.opened) == []
    held = student.tell(BlobHeld(at.targets))
    assert trained(held, at.opened) == [at.targets.message.blob_hash]
    again = [*student.hear(at.targets), *student.tell(BlobHeld(at.targets))]
    assert trained([*again, *student.wait(int(WAIT_S * 1000))], at.opened) == []


@pytest.mark.parametrize("is_closed", [False, True])
def test_a_student_trains_rounds_in_their_order_however_targets_come(is_closed: bool) -> None:
    at = Lesson()
    student, following = at.seen_by(at.student), at.world.state.open_rounds[1]
    (slot,) = (one for one in following.slots if one.trainer == at.student)
    assert slot.teacher is not None
    early = at.world.say(slot.teacher, make_targets_commitment(at.world.state, following, slot))
    waited = [*student.start(), *student.hear(early), *student.tell(BlobHeld(early))]
    assert of_kind(Train, waited) == []
    student.hear(at.targets)
    then = student.follow() if is_closed else student.tell(BlobHeld(at.targets))
    assert [one.opened.round for one in of_kind(Train, then)] == ([1] if is_closed else [0, 1])


def test_targets_that_came_before_the_round_was_open_here_are_found() -> None:
    at = Lesson()
    student = at.seen_by(at.student)
    student.member.mempool.take(student.envelope(at.targets))
    assert FetchTargets(at.targets, is_needed=True) in student.start()


def test_a_student_trains_with_refused_targets_too_and_its_trainer_says_what_is_wrong() -> None:
    at = Lesson()
    student = at.seen_by(at.student)
    student.start()
    student.hear(at.targets)
    refused = student.tell(BlobRefused(at.targets, REASON))
    assert trained(refused, at.opened) == [at.targets.message.blob_hash]
    assert trained(student.wait(int(WAIT_S * 1000)), at.opened) == []


def test_a_student_whose_targets_do_not_come_goes_on_without_them_once() -> None:
    at = Lesson()
    student = at.seen_by(at.student)
    student.start()
    student.hear(at.targets)
    assert trained(student.tell(BlobMissing(at.targets)), at.opened) == []
    early = student.wait(int(WAIT_S * 1000) - 1)
    assert trained(early, at.opened) == []
    assert FetchTargets(at.targets, is_needed=True) in early, "it asks again"
    assert trained(student.wait(1), at.opened) == [None]
    late = [*student.tell(BlobHeld(at.targets)), *student.wait(int(WAIT_S * 1000))]
    assert trained(late, at.opened) == []


@pytest.mark.parametrize("start_round", [0, 5])
def test_only_a_distilling_round_has_students(start_round: int) -> None:
    at = Lesson(distillation={"start_round": start_round, "warmup_rounds": 0})
    effects = at.seen_by(at.student).start()
    assert trained(effects, at.opened) == ([] if start_round == 0 else [None])
    assert bool(of_kind(MakeTargets, at.seen_by(at.teacher).start())) == (start_round == 0)


# Witnessing


def test_bad_targets_are_refused_once_and_their_teacher_is_named() -> None:
    at = Lesson()
    witness = at.seen_by(at.witness)
    witness.start()
    looks = [*witness.hear(at.targets), *witness.hear(at.targets), *witness.wait(3 * PATIENCE_MS)]
    assert of_kind(FetchTargets, looks) == [FetchTargets(at.targets, is_needed=False)]
    effects = witness.tell(BlobRefused(at.targets, REASON))
    one: Commitment = at.targets.message
    expected = Refusal(one.epoch, one.round, one.batch, at.teacher, one.blob_hash)
    assert said(Refusal, effects) == [expected]
    fault = f"round {at.opened.round}: targets for batch {one.batch}: {REASON}"
    assert of_kind(Report, effects) == [Report(events.PeerFaulted(at.teacher, fault))]
    later = [*witness.hear(at.targets), *witness.wait(3 * PATIENCE_MS)]
    assert of_kind(FetchTargets, later) == []
    assert said(Refusal, later) == []
    assert expected in repeated(Refusal, later), "it may have been lost"


def test_of_good_targets_nothing_is_said() -> None:
    at = Lesson()
    witness = at.seen_by(at.witness)
    witness.start()
    witness.hear(at.targets)
    effects = [*witness.tell(BlobHeld(at.targets)), *witness.hear(at.targets)]
    assert of_kind(Send, effects) == []
    assert of_kind(Report, effects) == []
    assert of_kind(FetchTargets, [*effects, *witness.wait(3 * PATIENCE_MS)]) == []


def test_only_teachers_with_models_of_their_own_compare_what_others_like_them_said() -> None:
    teachers = tuple(identity(who).peer_id for who in (1, 2))
    at = Lesson(dict.fromkeys(range(1, 5), 0), distillation={"teachers": teachers})
    other = next(peer for peer in teachers if peer != at.teacher)
    for who, expected in ((other, [CompareTargets(at.targets)]), (at.student, [])):
        peer = at.seen_by(who)
        effects = [*peer.start(), *peer.hear(at.targets), *peer.tell(BlobHeld(at.targets))]
        assert of_kind(CompareTargets, effects) == expected


def test_targets_that_cannot_be_had_name_nobody_and_are_asked_for_again() -> None:
    at = Lesson()
    witness = at.seen_by(at.witness)
    witness.start()
    witness.hear(at.targets)
    effects = witness.tell(BlobMissing(at.targets))
    assert of_kind(Send, effects) == []
    assert of_kind(Report, effects) == []
    assert FetchTargets(at.targets, is_needed=False) in witness.wait(PATIENCE_MS)
    assert said(Refusal, witness.tell(BlobRefused(at.targets, REASON)))


def test_who_refused_targets_does_not_wait_for_their_student() -> None:
    at = Lesson()
    witness = at.seen_by(at.witness)
    witness.start()
    others = [slot for slot in at.opened.slots if slot.trainer != at.student]
    for slot in others:
        made = at.world.say(slot.trainer, make_commitment(at.world.state, at.opened, slot))
        effects = witness.tell(BlobHeld(made))
        assert said(Attestation, effects) == []
    witness.hear(at.targets)
    (attestation,) = said(Attestation, witness.tell(BlobRefused(at.targets, REASON)))
    assert {one.batch for one in attestation.blobs} == {one.batch for one in others}


def test_only_the_committee_looks_and_only_at_what_a_teacher_owes() -> None:
    at = Lesson(MANY, **FEW_SEATS)
    bystander, teacher, witness = map(at.seen_by, (at.bystander, at.teacher, at.witness))
    for who in (bystander, teacher, witness):
        who.start()
    effects = bystander.hear(at.targets)
    effects += teacher.hear(at.targets)  # it would name itself
    others = [
        at.commit(by=at.student),
        at.commit(by=at.bystander),
        at.commit(batch=BatchInterval(900, 908)),
        at.commit(round=RoundIndex(3)),
        at.commit(epoch=7),
    ]
    for other in others:
        effects += witness.hear(other)
    assert of_kind(FetchTargets, effects) == []
    assert of_kind(FetchTargets, witness.hear(at.targets)) != []


def test_before_distillation_begins_nobody_looks() -> None:
    at = Lesson(distillation={"start_round": 5})
    witness = at.seen_by(at.witness)
    effects = [*witness.start(), *witness.hear(at.targets)]
    assert of_kind(FetchTargets, effects) == []


def test_a_student_off_the_committee_names_but_has_no_say() -> None:
    drawn = (Lesson(MANY, run={"seed": seed}, **FEW_SEATS) for seed in range(100))
    at = next(one for one in drawn if one.student not in one.opened.committee)
    student = at.seen_by(at.student)
    student.start()
    student.hear(at.targets)
    effects = student.tell(BlobRefused(at.targets, REASON))
    assert len(of_kind(Report, effects)) == 1
    assert said(Refusal, effects) == []


def test_a_closed_round_is_forgotten() -> None:
    at = Lesson()
    witness = at.seen_by(at.witness)
    witness.start()
    witness.hear(at.targets)
    witness.follow()
    effects = witness.tell(BlobRefused(at.targets, REASON))
    assert of_kind(Report, effects) == []
    assert said(Refusal, effects) == []
    assert of_kind(FetchUpdate, effects) == []
