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
from psyche_p2p.member.rounds import ATTEST_TIMEOUT_MS
from psyche_p2p.wire import Attestation, Commitment, Refusal
from psyche_p2p.wire.records import OpenRound, Slot
from tests.support.coordinator.world import (
    identity,
    make_commitment,
    make_config,
    make_targets_commitment,
)
from tests.support.member.follower import Follower, in_training, of_kind, published, repeated

TIERS = {1: 0, 2: 0, 3: 1}
MANY = {1: 0, 2: 0, 3: 0, 4: 0, 5: 1, 6: 1, 7: 1}
FEW_SEATS: dict[str, dict[str, int]] = {
    "committee": {"witness_nodes": 4},
    "members": {"min_members": 4, "init_min_members": 4},
}
WAIT_S = 30.0
REASON = "52.1 of the probability"


class Scenario:
    """A round with a student (off the committee, if there is one), and its teacher's targets."""

    def __init__(self, tiers: Mapping[int, int] = TIERS, **sections: Any) -> None:
        distillation = {"enabled": True, "targets_wait_s": WAIT_S}
        distillation |= sections.pop("distillation", {})
        self.config = make_config(distillation=distillation, **sections)
        self.world = in_training(self.config, tiers)
        opened = self.world.state.head_round
        assert opened is not None
        self.opened: OpenRound = opened
        taught = [slot for slot in opened.slots if slot.teacher is not None]
        self.slot: Slot = min(taught, key=lambda slot: slot.trainer in opened.committee)
        assert self.slot.teacher is not None
        self.student, self.teacher = self.slot.trainer, self.slot.teacher
        self.targets = self.commit()

    @property
    def witness(self) -> PeerId:
        """A committee member that is neither the teacher nor the student."""
        busy = (self.teacher, self.student)
        return next(peer for peer in self.opened.committee if peer not in busy)

    @property
    def bystander(self) -> PeerId:
        """A member outside the committee that is neither the teacher nor the student."""
        busy = (*self.opened.committee, self.student, self.teacher)
        return next(
            member.peer for member in self.world.state.active_members if member.peer not in busy
        )

    def commit(self, by: PeerId | None = None, **changes: Any) -> Signed:
        made = make_targets_commitment(self.world.state, self.opened, self.slot)
        return self.world.sign(by or self.teacher, replace(made, **changes))

    def seen_by(self, me: PeerId) -> Follower:
        return Follower(self.world, self.config, me)


def trained(effects: list[Effect], opened: OpenRound) -> list[BlobHash | None]:
    """Return the targets with which the round's batch is trained."""
    return [train.targets for train in of_kind(Train, effects) if train.opened == opened]


# Teaching


def test_a_teacher_is_a_round_ahead_of_its_students() -> None:
    """With a pipeline, targets are made when a round opens: its students train another then."""
    scenario = Scenario({1: 0, 2: 1})
    teacher = scenario.seen_by(scenario.teacher)

    def work(effects: list[Effect]) -> list[tuple[str, int]]:
        requests = [effect for effect in effects if isinstance(effect, (MakeTargets, Train))]
        return [
            ("teach", effect.round)
            if isinstance(effect, MakeTargets)
            else ("train", effect.opened.round)
            for effect in requests
        ]

    assert work(teacher.start()) == [("teach", 0), ("train", 0), ("teach", 1), ("train", 1)]
    later = teacher.follow()
    head = scenario.world.state.head_round
    assert head is not None
    assert head.round == 1  # what its students train now
    assert work(later) == [("teach", 2), ("train", 2)]


def test_targets_are_committed_to_and_are_no_contribution_of_the_teacher() -> None:
    scenario = Scenario()
    teacher = scenario.seen_by(scenario.teacher)
    teacher.start()
    effects = teacher.handle(TargetsMade(scenario.targets.message))
    assert published(Commitment, effects) == [scenario.targets.message]
    for slot in scenario.opened.slots:
        made = scenario.world.sign(
            slot.trainer, make_commitment(scenario.world.state, scenario.opened, slot)
        )
        effects = teacher.handle(BlobHeld(made))
    held = {blob.trainer for blob in published(Attestation, effects)[-1].blobs}
    assert held == {slot.trainer for slot in scenario.opened.slots}


# Learning


def test_a_student_trains_once_its_targets_are_here() -> None:
    scenario = Scenario()
    student = scenario.seen_by(scenario.student)
    assert trained(student.start(), scenario.opened) == []
    requests = student.receive(scenario.targets)
    assert of_kind(FetchTargets, requests) == [FetchTargets(scenario.targets, is_needed=True)]
    assert trained(requests, scenario.opened) == []
    held = student.handle(BlobHeld(scenario.targets))
    assert trained(held, scenario.opened) == [scenario.targets.message.blob_hash]
    again = [*student.receive(scenario.targets), *student.handle(BlobHeld(scenario.targets))]
    assert trained([*again, *student.wait(int(WAIT_S * 1000))], scenario.opened) == []


@pytest.mark.parametrize("is_closed", [False, True])
def test_a_student_trains_rounds_in_their_order_however_targets_come(is_closed: bool) -> None:
    scenario = Scenario()
    student, following = scenario.seen_by(scenario.student), scenario.world.state.open_rounds[1]
    (slot,) = (slot for slot in following.slots if slot.trainer == scenario.student)
    assert slot.teacher is not None
    early = scenario.world.sign(
        slot.teacher, make_targets_commitment(scenario.world.state, following, slot)
    )
    waited = [*student.start(), *student.receive(early), *student.handle(BlobHeld(early))]
    assert of_kind(Train, waited) == []
    student.receive(scenario.targets)
    then = student.follow() if is_closed else student.handle(BlobHeld(scenario.targets))
    assert [train.opened.round for train in of_kind(Train, then)] == ([1] if is_closed else [0, 1])


def test_targets_that_came_before_the_round_was_open_here_are_found() -> None:
    scenario = Scenario()
    student = scenario.seen_by(scenario.student)
    student.member.mempool.take(student.envelope(scenario.targets))
    assert FetchTargets(scenario.targets, is_needed=True) in student.start()


def test_refused_targets_are_still_passed_to_the_students_trainer() -> None:
    scenario = Scenario()
    student = scenario.seen_by(scenario.student)
    student.start()
    student.receive(scenario.targets)
    refused = student.handle(BlobRefused(scenario.targets, REASON))
    assert trained(refused, scenario.opened) == [scenario.targets.message.blob_hash]
    assert trained(student.wait(int(WAIT_S * 1000)), scenario.opened) == []


def test_a_student_whose_targets_do_not_come_goes_on_without_them_once() -> None:
    scenario = Scenario()
    student = scenario.seen_by(scenario.student)
    student.start()
    student.receive(scenario.targets)
    assert trained(student.handle(BlobMissing(scenario.targets)), scenario.opened) == []
    early = student.wait(int(WAIT_S * 1000) - 1)
    assert trained(early, scenario.opened) == []
    assert FetchTargets(scenario.targets, is_needed=True) in early, "it asks again"
    assert trained(student.wait(1), scenario.opened) == [None]
    late = [*student.handle(BlobHeld(scenario.targets)), *student.wait(int(WAIT_S * 1000))]
    assert trained(late, scenario.opened) == []


@pytest.mark.parametrize("start_round", [0, 5])
def test_only_a_distilling_round_has_students(start_round: int) -> None:
    scenario = Scenario(distillation={"start_round": start_round, "warmup_rounds": 0})
    effects = scenario.seen_by(scenario.student).start()
    assert trained(effects, scenario.opened) == ([] if start_round == 0 else [None])
    assert bool(of_kind(MakeTargets, scenario.seen_by(scenario.teacher).start())) == (
        start_round == 0
    )


# Witnessing


def test_invalid_targets_are_refused_once_and_their_teacher_is_reported() -> None:
    scenario = Scenario()
    witness = scenario.seen_by(scenario.witness)
    witness.start()
    polled = [
        *witness.receive(scenario.targets),
        *witness.receive(scenario.targets),
        *witness.wait(3 * ATTEST_TIMEOUT_MS),
    ]
    assert of_kind(FetchTargets, polled) == [FetchTargets(scenario.targets, is_needed=False)]
    effects = witness.handle(BlobRefused(scenario.targets, REASON))
    commitment: Commitment = scenario.targets.message
    expected = Refusal(
        commitment.epoch, commitment.round, commitment.batch, scenario.teacher, commitment.blob_hash
    )
    assert published(Refusal, effects) == [expected]
    fault = f"round {scenario.opened.round}: targets for batch {commitment.batch}: {REASON}"
    assert of_kind(Report, effects) == [Report(events.PeerFaulted(scenario.teacher, fault))]
    later = [*witness.receive(scenario.targets), *witness.wait(3 * ATTEST_TIMEOUT_MS)]
    assert of_kind(FetchTargets, later) == []
    assert published(Refusal, later) == []
    assert expected in repeated(Refusal, later), "it may have been lost"


def test_valid_targets_cause_no_statement_or_event() -> None:
    scenario = Scenario()
    witness = scenario.seen_by(scenario.witness)
    witness.start()
    witness.receive(scenario.targets)
    effects = [*witness.handle(BlobHeld(scenario.targets)), *witness.receive(scenario.targets)]
    assert of_kind(Send, effects) == []
    assert of_kind(Report, effects) == []
    assert of_kind(FetchTargets, [*effects, *witness.wait(3 * ATTEST_TIMEOUT_MS)]) == []


def test_only_named_teachers_compare_each_others_targets() -> None:
    teachers = tuple(identity(subject).peer_id for subject in (1, 2))
    scenario = Scenario(dict.fromkeys(range(1, 5), 0), distillation={"teachers": teachers})
    other = next(peer for peer in teachers if peer != scenario.teacher)
    compare = CompareTargets(scenario.targets.sender, scenario.targets.message)
    for subject, expected in ((other, [compare]), (scenario.student, [])):
        peer = scenario.seen_by(subject)
        effects = [
            *peer.start(),
            *peer.receive(scenario.targets),
            *peer.handle(BlobHeld(scenario.targets)),
        ]
        assert of_kind(CompareTargets, effects) == expected


def test_missing_targets_are_retried_and_blame_no_peer() -> None:
    scenario = Scenario()
    witness = scenario.seen_by(scenario.witness)
    witness.start()
    witness.receive(scenario.targets)
    effects = witness.handle(BlobMissing(scenario.targets))
    assert of_kind(Send, effects) == []
    assert of_kind(Report, effects) == []
    assert FetchTargets(scenario.targets, is_needed=False) in witness.wait(ATTEST_TIMEOUT_MS)
    assert published(Refusal, witness.handle(BlobRefused(scenario.targets, REASON)))


def test_witness_that_refused_targets_does_not_wait_for_their_student() -> None:
    scenario = Scenario()
    witness = scenario.seen_by(scenario.witness)
    witness.start()
    others = [slot for slot in scenario.opened.slots if slot.trainer != scenario.student]
    for slot in others:
        made = scenario.world.sign(
            slot.trainer, make_commitment(scenario.world.state, scenario.opened, slot)
        )
        effects = witness.handle(BlobHeld(made))
        assert published(Attestation, effects) == []
    witness.receive(scenario.targets)
    (attestation,) = published(Attestation, witness.handle(BlobRefused(scenario.targets, REASON)))
    assert {blob.batch for blob in attestation.blobs} == {slot.batch for slot in others}


def test_only_witnesses_fetch_and_only_assigned_targets() -> None:
    scenario = Scenario(MANY, **FEW_SEATS)
    bystander, teacher, witness = map(
        scenario.seen_by, (scenario.bystander, scenario.teacher, scenario.witness)
    )
    for subject in (bystander, teacher, witness):
        subject.start()
    effects = bystander.receive(scenario.targets)
    effects += teacher.receive(scenario.targets)  # it would name itself
    others = [
        scenario.commit(by=scenario.student),
        scenario.commit(by=scenario.bystander),
        scenario.commit(batch=BatchInterval(900, 908)),
        scenario.commit(round=RoundIndex(3)),
        scenario.commit(epoch=7),
    ]
    for other in others:
        effects += witness.receive(other)
    assert of_kind(FetchTargets, effects) == []
    assert of_kind(FetchTargets, witness.receive(scenario.targets)) != []


def test_no_targets_are_fetched_before_distillation_begins() -> None:
    scenario = Scenario(distillation={"start_round": 5})
    witness = scenario.seen_by(scenario.witness)
    effects = [*witness.start(), *witness.receive(scenario.targets)]
    assert of_kind(FetchTargets, effects) == []


def test_student_outside_the_committee_reports_but_signs_no_refusal() -> None:
    drawn = (Scenario(MANY, run={"seed": seed}, **FEW_SEATS) for seed in range(100))
    scenario = next(case for case in drawn if case.student not in case.opened.committee)
    student = scenario.seen_by(scenario.student)
    student.start()
    student.receive(scenario.targets)
    effects = student.handle(BlobRefused(scenario.targets, REASON))
    assert len(of_kind(Report, effects)) == 1
    assert published(Refusal, effects) == []


def test_a_closed_round_is_forgotten() -> None:
    scenario = Scenario()
    witness = scenario.seen_by(scenario.witness)
    witness.start()
    witness.receive(scenario.targets)
    witness.follow()
    effects = witness.handle(BlobRefused(scenario.targets, REASON))
    assert of_kind(Report, effects) == []
    assert published(Refusal, effects) == []
    assert of_kind(FetchUpdate, effects) == []
