"""Teachers are a round ahead, and students train on valid targets or not at all."""

from collections.abc import Mapping
from dataclasses import replace
from typing import Any

import pytest

from psyche_p2p.common import events
from psyche_p2p.common.ids import BatchInterval, BlobHash, PeerId, RoundIndex
from psyche_p2p.coordinator import Signed
from psyche_p2p.member.distillation import MAX_UNTAUGHT_ROUNDS
from psyche_p2p.member.effects import (
    Effect,
    FetchTargets,
    MakeTargets,
    Report,
    Stop,
    Train,
)
from psyche_p2p.member.inputs import BlobHeld, BlobMissing, BlobRefused, TargetsMade
from psyche_p2p.member.rounds import ATTEST_TIMEOUT_MS
from psyche_p2p.wire import Attestation, Commitment
from psyche_p2p.wire.records import OpenRound, Slot
from tests.support.coordinator.world import (
    make_commitment,
    make_config,
    make_targets_commitment,
)
from tests.support.member.follower import Follower, in_training, of_kind, published

TIERS = {1: 0, 2: 0, 3: 1}
REASON = "52.1 of the probability"


class Scenario:
    """A round with a student, and its teacher's targets."""

    def __init__(self, tiers: Mapping[int, int] = TIERS, **sections: Any) -> None:
        distillation = {"enabled": True}
        distillation |= sections.pop("distillation", {})
        self.config = make_config(distillation=distillation, **sections)
        self.world = in_training(self.config, tiers)
        opened = self.world.state.head_round
        assert opened is not None
        self.opened: OpenRound = opened
        self.slot: Slot = next(slot for slot in opened.slots if slot.teacher is not None)
        assert self.slot.teacher is not None
        self.student, self.teacher = self.slot.trainer, self.slot.teacher
        self.targets = self.commit()

    @property
    def witness(self) -> PeerId:
        """A committee member that is neither the teacher nor the student."""
        busy = (self.teacher, self.student)
        return next(peer for peer in self.opened.committee if peer not in busy)

    def commit(self, by: PeerId | None = None, **changes: Any) -> Signed:
        made = make_targets_commitment(self.world.state, self.opened, self.slot)
        return self.world.sign(by or self.teacher, replace(made, **changes))

    def seen_by(self, me: PeerId) -> Follower:
        return Follower(self.world, self.config, me)


def trained(effects: list[Effect], opened: OpenRound) -> list[BlobHash | None]:
    """Return the targets with which the round's batch is trained."""
    named = [t.targets_commitment for t in of_kind(Train, effects) if t.opened == opened]
    return [None if signed is None else signed.commitment.blob_hash for signed in named]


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
    assert of_kind(FetchTargets, requests) == [FetchTargets(scenario.targets)]
    assert trained(requests, scenario.opened) == []
    held = student.handle(BlobHeld(scenario.targets))
    assert trained(held, scenario.opened) == [scenario.targets.message.blob_hash]
    again = [*student.receive(scenario.targets), *student.handle(BlobHeld(scenario.targets))]
    assert trained([*again, *student.wait(30_000)], scenario.opened) == []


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
    assert FetchTargets(scenario.targets) in student.start()


def test_invalid_targets_skip_the_round_and_their_teacher_is_reported() -> None:
    scenario = Scenario()
    student = scenario.seen_by(scenario.student)
    student.start()
    student.receive(scenario.targets)
    effects = [*student.handle(BlobRefused(scenario.targets, REASON)), *student.wait(59_000)]
    fault = f"round 0: targets for batch {scenario.slot.batch}: {REASON}"
    assert Report(events.PeerFaulted(scenario.teacher, fault)) in effects
    assert (of_kind(Train, effects), of_kind(FetchTargets, effects)) == ([], [])


def test_a_student_asks_for_its_targets_until_the_round_closes_and_never_goes_without() -> None:
    scenario = Scenario()
    student = scenario.seen_by(scenario.student)
    student.start()
    student.receive(scenario.targets)
    waited = [*student.handle(BlobMissing(scenario.targets)), *student.wait(59_000)]
    assert (of_kind(FetchTargets, waited), of_kind(Train, waited)) == (
        [FetchTargets(scenario.targets)],
        [],
    )
    assert of_kind(Train, [*student.follow(), *student.handle(BlobHeld(scenario.targets))]) == []


@pytest.mark.slow
@pytest.mark.parametrize("is_taught_once", [False, True])
def test_a_student_stops_after_six_rounds_in_a_row_without_targets(is_taught_once: bool) -> None:
    scenario = Scenario({1: 0, 2: 1})
    student = scenario.seen_by(scenario.student)
    student.start()
    if is_taught_once:
        student.follow()
        opened = scenario.world.state.open_rounds[0]
        (slot,) = (slot for slot in opened.slots if slot.teacher)
        made = make_targets_commitment(scenario.world.state, opened, slot)
        student.handle(BlobHeld(scenario.world.sign(scenario.teacher, made)))
        student.follow()
    stops = [len(of_kind(Stop, student.follow())) for _ in range(MAX_UNTAUGHT_ROUNDS)]
    assert stops == [0, 0, 0, 0, 0, 1]


def test_only_the_student_fetches_and_only_its_teachers_targets() -> None:
    scenario = Scenario()
    witness, student = scenario.seen_by(scenario.witness), scenario.seen_by(scenario.student)
    effects = [*witness.start(), *student.start(), *witness.receive(scenario.targets)]
    for other in (
        scenario.commit(by=scenario.witness),
        scenario.commit(batch=BatchInterval(900, 908)),
        scenario.commit(round=RoundIndex(3)),
        scenario.commit(epoch=7),
    ):
        effects += student.receive(other)
    assert of_kind(FetchTargets, [*effects, *witness.wait(3 * ATTEST_TIMEOUT_MS)]) == []


@pytest.mark.parametrize("start_round", [0, 5])
def test_only_a_distilling_round_has_students(start_round: int) -> None:
    scenario = Scenario(distillation={"start_round": start_round, "warmup_rounds": 0})
    effects = scenario.seen_by(scenario.student).start()
    assert trained(effects, scenario.opened) == ([] if start_round == 0 else [None])
    assert bool(of_kind(MakeTargets, scenario.seen_by(scenario.teacher).start())) == (
        start_round == 0
    )
