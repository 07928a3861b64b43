"""The worker that keeps the parameters: in step with the log, and never in the way of training."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterable
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from psyche_p2p import events
from psyche_p2p.coordinator import State
from psyche_p2p.distill.stats import AnswerStats, DistillationStats
from psyche_p2p.errors import ExitCode, StorageError, Unavailable
from psyche_p2p.ids import BlobHash, PeerId, RoundIndex, Signature, Tier
from psyche_p2p.member.effects import (
    ApplyRounds,
    CompareTargets,
    Evaluate,
    FindSuspect,
    MakeTargets,
    ReplaceParameters,
    Train,
)
from psyche_p2p.member.history import RoundHistory
from psyche_p2p.member.inputs import (
    Input,
    ParametersChanged,
    SuspectFound,
    TargetsMade,
    UpdateTrained,
)
from psyche_p2p.node.training.checkpoints import Checkpoints
from psyche_p2p.node.training.scheduler import ParameterWork, TrainerScheduler
from psyche_p2p.node.training.trainer_client import TrainerFailed, TrainerLost
from psyche_p2p.train.ipc import messages
from psyche_p2p.wire import Commitment, SignedCommitment, encode
from psyche_p2p.wire.records import Audit, ClosedRound, Search
from psyche_p2p.wire.requests import ParameterOffer
from tests.coordinator.closing import head, in_training
from tests.coordinator.world import make_config, param_roots

CONFIG = make_config(run={"total_rounds": 100})
BLOB, PAYLOAD = BlobHash(b"b" * 32), BlobHash(b"p" * 32)


def root_texts(rounds: int) -> tuple[str, ...]:
    return tuple(root.hex() for root in param_roots(rounds))


class Bench:
    """A worker, and stand-ins for all that it works with: they only note what is asked of them."""

    def __init__(self, folder: Path, closed: int = 0, fetched: int = 0) -> None:
        self.world = in_training(run={"total_rounds": 100})
        self.history = RoundHistory()
        self.history.on_state(self.world.state)
        self.close_rounds(closed)
        self.asked: list[messages.Command] = []
        self.told: list[Input | events.Event] = []
        self.troubles: list[Exception | None] = []
        """What the trainer's next answers are instead of answers, if anything."""
        self.restarts = 0
        self.wants_updates, self.updates_come = asyncio.Event(), asyncio.Event()
        self.updates_come.set()
        self.is_slow = False
        """Whether training takes until a round was applied beside it."""
        self.trains, self.has_applied = asyncio.Event(), asyncio.Event()
        self.seen: dict[str, Any] = {}
        """What else the trainer says of its work."""
        self.distances: list[float] = []
        """How far what other teachers said is from what our model says, look by look."""
        self.snapshot_s = 0.0
        self.wanted: frozenset[Tier] = frozenset()
        self.snapshots: list[ParameterOffer] = []
        self._fetched = fetched
        self._applied = 0
        checkpoints = Checkpoints(folder, CONFIG, Tier(0), self.history, BlobHash(bytes(32)))
        everyone: Any = self
        self.worker = TrainerScheduler(
            everyone, everyone, everyone, everyone, everyone, checkpoints, self.told.append
        )

    def close_rounds(self, count: int, *, is_disputed: bool = False) -> None:
        """The log settles so many more rounds; without their parameters, if these are disputed."""
        agreed = self.world.state.param_round
        until = self.world.state.closed_count + count
        while self.world.state.closed_count < until:
            assert self.world.step()
            state = self.world.state
            self.history.on_state(replace(state, param_round=agreed) if is_disputed else state)

    def work(self, *several: ParameterWork) -> None:
        """Let the worker bring the parameters, then do this, and be done."""

        async def act() -> None:
            for one in several:
                self.worker.perform(one)

        self.play(act)

    def play(self, act: Callable[[], Awaitable[None]]) -> None:
        async def scenario() -> None:
            working = asyncio.create_task(self.worker.run())
            await self.worker.drain()
            await act()
            await self.worker.drain()
            working.cancel()
            await asyncio.gather(working, return_exceptions=True)

        asyncio.run(scenario())

    def asked_kinds(self) -> list[type]:
        return [type(command) for command in self.asked]

    # The trainer

    @property
    def ready(self) -> messages.Ready:
        return messages.Ready("cpu", "float32", 1, "", "", root_texts(0), 1, 1.0)

    async def ask(self, command: messages.Command) -> messages.Event:
        self.asked.append(command)
        trouble = self.troubles.pop(0) if self.troubles else None
        if trouble is not None:
            self.restarts += isinstance(trouble, TrainerLost)
            raise trouble
        match command:
            case messages.Load():
                self._applied = self._fetched
                return messages.Loaded(self._applied, root_texts(self._applied))
            case messages.Apply(round=index):
                self._applied = index + 1
                self.has_applied.set()
                return messages.Applied(index, root_texts(self._applied), 0.5)
            case messages.Train(round=index):
                self.trains.set()
                if self.is_slow:
                    await self.has_applied.wait()
                blobs = BLOB.hex(), PAYLOAD.hex()
                return messages.Trained(index, *blobs, 1000, 2.5, 600, 2.0, **self.seen)
            case messages.MakeTargets(_, index, start, end):
                blobs = BLOB.hex(), PAYLOAD.hex()
                return messages.TargetsMade(index, start, end, *blobs, 1000, 0.9, 1.0, **self.seen)
            case messages.Compare():
                return messages.Compared(self.distances.pop(0))
            case messages.Evaluate():
                return messages.Evaluated((0,), (4.0,))
            case messages.Save(folder):
                return messages.Saved(folder, "")
            case messages.Snapshot(param_round, tier):
                return messages.Snapshotted(param_round, tier, "00", 1, self.snapshot_s)
            case _:
                raise AssertionError(command)

    # The member, the contributions, the snapshots, and the others' parameters

    @property
    def state(self) -> State:
        return self.world.state

    def is_open(self, index: RoundIndex) -> bool:
        return index in {one.round for one in self.world.state.open_rounds}

    async def most_anomalous_peer(
        self, rounds: list[dict[PeerId, BlobHash]], suspects: frozenset[PeerId]
    ) -> PeerId | None:
        """The first of the suspects that had work accepted in every round."""
        return min(suspects.intersection(*rounds), default=None)

    async def fetch_lesson(self, _update: BlobHash, _round: RoundIndex) -> None:
        """There are no students."""

    async def fetch_accepted(self, _: ClosedRound) -> None:
        """Its updates are always to be had."""
        self.wants_updates.set()
        await self.updates_come.wait()

    async def fetch(self) -> ParameterOffer:
        """The parameters of others."""
        return ParameterOffer(Tier(0), RoundIndex(self._fetched), BLOB, 1)

    def keep(self, blob: BlobHash, _index: RoundIndex) -> bool:
        assert blob == BLOB
        return True

    tier = Tier(0)
    own = ()
    oldest_round = None

    def wanted_tiers(self) -> frozenset[Tier]:
        return self.wanted

    def has(self, *_: object) -> bool:
        return False

    def add(self, made: messages.Snapshotted) -> None:
        offer = ParameterOffer(Tier(made.tier), RoundIndex(made.param_round), BLOB, 1)
        self.snapshots.append(offer)

    def find_last(self, tier: Tier) -> ParameterOffer | None:
        return next((one for one in reversed(self.snapshots) if one.tier == tier), None)

    def forget(self, offer: ParameterOffer) -> None:
        self.snapshots.remove(offer)


def changes(told: Iterable[Input | events.Event]) -> list[tuple[int, bool]]:
    """How many rounds the parameters are said to have had, and whether they are known."""
    found = [one for one in told if isinstance(one, ParametersChanged)]
    return [(one.applied, bool(one.roots)) for one in found]


# In step with the log


def test_what_was_settled_is_applied_before_anything_else_and_the_roots_are_told(
    tmp_path: Path,
) -> None:
    at = Bench(tmp_path, closed=2)
    at.work(Evaluate(is_last=False))
    assert at.asked_kinds()[:3] == [messages.Apply, messages.Apply, messages.Evaluate]
    last = [one for one in at.told if isinstance(one, ParametersChanged)][-1]
    assert last.applied == 2
    assert last.roots == {index: param_roots(index) for index in range(3)}


def test_a_round_is_applied_while_the_next_trains_and_training_waits_for_training(
    tmp_path: Path,
) -> None:
    at = Bench(tmp_path)
    at.is_slow = True

    async def act() -> None:
        at.worker.perform(train(at))
        await at.trains.wait()
        at.close_rounds(1)
        at.worker.perform(ApplyRounds())
        at.worker.perform(train(at))

    at.play(act)
    assert at.asked_kinds() == [messages.Train, messages.Apply, messages.Train]
    kinds = [type(one) for one in at.told if isinstance(one, events.Applied | UpdateTrained)]
    assert kinds == [events.Applied, UpdateTrained, UpdateTrained]


def test_each_round_is_applied_as_large_as_the_log_says_that_it_was(tmp_path: Path) -> None:
    at = Bench(tmp_path)
    at.world.transfer_percents = {one.peer: 200 for one in at.world.state.members}
    at.close_rounds(18)
    at.work(ApplyRounds())
    applied = [one.stretch for one in at.asked if isinstance(one, messages.Apply)]
    assert applied == [*[1] * 16, 2, 2]


def test_parameters_that_are_not_the_runs_are_replaced_by_those_of_others(tmp_path: Path) -> None:
    at = Bench(tmp_path, closed=2, fetched=2)
    at.work(ReplaceParameters(), ApplyRounds())
    assert at.asked_kinds() == [messages.Apply, messages.Apply, messages.Load]
    assert changes(at.told)[-1] == (2, True)


def test_a_trainer_that_died_gets_its_parameters_back_and_its_batch_again(tmp_path: Path) -> None:
    at = Bench(tmp_path, closed=1)

    async def act() -> None:
        at.troubles = [TrainerLost("signal 9")]
        at.asked.clear()
        at.told.clear()
        at.worker.perform(train(at))

    at.play(act)
    assert at.asked_kinds() == [messages.Train, messages.Apply, messages.Train]
    assert (1, False) in changes(at.told), "meanwhile nobody knows what they are"
    assert changes(at.told)[-1] == (1, True)
    assert sum(isinstance(one, UpdateTrained) for one in at.told) == 1


def test_no_batch_is_trained_on_what_a_second_death_left(tmp_path: Path) -> None:
    at = Bench(tmp_path, closed=1)

    async def act() -> None:
        at.troubles = [TrainerLost("signal 9"), None, TrainerLost("signal 9")]
        at.asked.clear()
        at.worker.perform(train(at))
        at.worker.perform(train(at))

    at.play(act)
    again = [messages.Apply, messages.Train]
    assert at.asked_kinds() == [messages.Train, *again, *again]


def test_a_round_whose_updates_come_after_a_death_is_not_applied_to_nothing(
    tmp_path: Path,
) -> None:
    """Only what trained was told of it."""
    at = Bench(tmp_path, closed=1)

    async def act() -> None:
        at.updates_come.clear()
        at.wants_updates.clear()
        at.close_rounds(1)
        at.asked.clear()
        at.worker.perform(ApplyRounds())
        await at.wants_updates.wait()
        at.restarts += 1
        at.updates_come.set()

    at.play(act)
    assert [one.round for one in at.asked if isinstance(one, messages.Apply)] == [0, 1]


@pytest.mark.parametrize("trouble", ["failed", "unavailable"])
def test_what_goes_wrong_with_one_job_does_not_end_the_others(tmp_path: Path, trouble: str) -> None:
    at = Bench(tmp_path)
    failed = messages.Failed("Train", "the targets are no good", "", int(ExitCode.INVALID))
    error = TrainerFailed(failed) if trouble == "failed" else Unavailable("nobody has it")

    async def act() -> None:
        at.troubles = [error]
        at.worker.perform(train(at))
        at.worker.perform(train(at))

    at.play(act)
    assert sum(isinstance(one, UpdateTrained) for one in at.told) == (
        1 if trouble == "failed" else 2
    )


def test_why_parameters_are_awaited_is_said_once_a_reason(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    """A peer may try again each second for hours."""
    caplog.set_level("INFO", "psyche_p2p")
    monkeypatch.setattr("psyche_p2p.node.training.scheduler._RETRY_S", 0.0)
    at = Bench(tmp_path, closed=2, fetched=2)
    at.troubles = [None, None, *[Unavailable("nobody has any")] * 3, StorageError("no room")]
    at.work(ReplaceParameters(), ApplyRounds())
    assert changes(at.told)[-1] == (2, True)
    told = [one for one in caplog.records if one.message == "waiting for the parameters"]
    assert [vars(one)["fields"]["cause"] for one in told] == ["nobody has any", "no room"]


# What the trainer makes


def train(at: Bench) -> Train:
    opened = head(at.world)
    return Train(at.world.state.epoch, opened, opened.slots[0], None)


@pytest.mark.parametrize("is_accepted", [True, False])
def test_work_says_what_it_builds_on_and_begins_anew_if_the_log_lacks_that(
    tmp_path: Path, is_accepted: bool
) -> None:
    at = Bench(tmp_path)
    slot = head(at.world).slots[0]
    if not is_accepted:
        slot = replace(slot, trainer=PeerId("of whom no round has any work"))

    async def act() -> None:
        for opened in at.world.state.open_rounds:
            at.worker.perform(replace(train(at), opened=opened, slot=slot))
        await at.worker.drain()
        at.close_rounds(2)
        at.worker.perform(replace(train(at), slot=slot))

    at.play(act)
    asked = [one.is_fresh for one in at.asked if isinstance(one, messages.Train)]
    said = [one.commitment.needs_previous for one in at.told if isinstance(one, UpdateTrained)]
    assert asked == [False, False, not is_accepted]
    assert said == [False, True, False]


def test_a_trained_batch_is_committed_to_with_its_speed(tmp_path: Path) -> None:
    at = Bench(tmp_path)
    batch = head(at.world).slots[0].batch
    said = Commitment(at.world.state.epoch, RoundIndex(0), batch, PAYLOAD, 9, PAYLOAD, 0)
    lesson = SignedCommitment(said, Signature(bytes(64)))
    asked = replace(train(at), lesson=lesson, opened=replace(head(at.world), stretch=4))
    at.work(asked)
    (command,) = at.asked
    assert command == messages.Train(
        epoch=0,
        round=0,
        batch_start=batch.start,
        batch_end=batch.end,
        learning_rate_bits=asked.opened.learning_rate_bits,
        teacher=asked.slot.teacher or "",
        targets=PAYLOAD.hex(),
        lesson=encode(lesson).hex(),
        stretch=4,
    )
    commitment = Commitment(asked.epoch, RoundIndex(0), batch, BLOB, 1000, PAYLOAD, 300)
    assert at.told[-2:] == [
        events.Trained(0, batch.start, batch.end, 2.5, 600, 2.0),
        UpdateTrained(commitment),
    ]


def test_targets_are_committed_to_likewise(tmp_path: Path) -> None:
    at = Bench(tmp_path)
    batch = head(at.world).slots[0].batch
    at.work(MakeTargets(at.world.state.epoch, RoundIndex(0), batch))
    commitment = Commitment(at.world.state.epoch, RoundIndex(0), batch, BLOB, 1000, PAYLOAD, 0)
    assert at.told[-1] == TargetsMade(commitment)


def test_what_students_and_teachers_measure_is_told(tmp_path: Path) -> None:
    student, teacher = Bench(tmp_path), Bench(tmp_path)
    stats = 3.0, 0.25, 1.5, 0.375, 1.0, 0.9, 0.8, 0.7
    student.seen = {"distillation": DistillationStats(*stats), "free_bytes": 5000}
    student.work(train(student))
    assert events.DistillStatsMeasured(0, *stats) in student.told
    assert events.DeviceMemoryMeasured(0, 5000) in student.told
    answers = ("low", "high"), (5, 3), (40.0, 300.5), 0.75
    teacher.seen = {"answers": AnswerStats(*answers)}
    batch = head(teacher.world).slots[0].batch
    teacher.work(MakeTargets(teacher.world.state.epoch, RoundIndex(0), batch))
    assert events.RolloutStatsMeasured(0, *answers) in teacher.told


@pytest.mark.parametrize(
    ("distances", "times"),
    [([0.9] + 15 * [0.04], 0), (15 * [0.3], 0), (17 * [0.3], 1)],
    ids=["one bad moment", "too few looks", "another model"],
)
def test_a_teacher_is_named_only_if_several_looks_say_that_its_model_is_another(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, distances: list[float], times: int
) -> None:
    monkeypatch.setattr("psyche_p2p.node.training.scheduler.secrets.randbelow", lambda _: 0)
    at = Bench(tmp_path)
    at.distances = list(distances)
    batch, teacher = head(at.world).slots[0].batch, at.world.state.members[0].peer
    said = Commitment(at.world.state.epoch, RoundIndex(0), batch, BLOB, 1000, PAYLOAD, 0)
    at.work(*[CompareTargets(at.world.say(teacher, said))] * len(distances))
    asked = messages.Compare(0, 0, batch.start, batch.end, teacher, BLOB.hex())
    assert at.asked == [asked] * len(distances)
    named = [one.peer for one in at.told if isinstance(one, events.PeerFaulted)]
    assert named == [teacher] * times


def test_whoever_searches_is_told_whom_to_look_at(tmp_path: Path) -> None:
    at = Bench(tmp_path, closed=3)
    peers = sorted(one.peer for one in at.world.state.members)
    suspects = (frozenset(peers[1:]), frozenset[PeerId]())
    at.work(*(FindSuspect(RoundIndex(1), 16, one) for one in suspects))
    found = [one for one in at.told if isinstance(one, SuspectFound)]
    assert found == [SuspectFound(RoundIndex(1), peers[1])]


def test_what_a_search_found_is_repeated_like_what_was_drawn(tmp_path: Path) -> None:
    at = Bench(tmp_path)
    auditor, peer, *_ = (one.peer for one in at.world.state.members)
    search = Search(auditor, RoundIndex(0), BLOB)
    found = Audit(peer, auditor, RoundIndex(0), 1, BLOB)
    assert not at.worker._is_audited(found)
    at.world.state = replace(at.world.state, searches=(search,))
    assert at.worker._is_audited(found)


def test_nothing_is_made_for_a_round_that_is_closed(tmp_path: Path) -> None:
    at = Bench(tmp_path)
    asked = train(at)
    teach = MakeTargets(asked.epoch, asked.opened.round, asked.slot.batch)
    at.close_rounds(1)
    at.work(asked, teach)
    assert at.asked_kinds() == [messages.Apply]


# What is left out so as not to hold up what matters

CLOSED = 40


def asked_at_the_end_of_an_epoch(folder: Path, applied: int, *, is_last: bool) -> list[type]:
    """What the trainer is asked for when the log closed 40 rounds and it has had fewer."""
    at = Bench(folder, closed=CLOSED, fetched=applied)
    at.history.forget_before(RoundIndex(CLOSED))
    at.work(Evaluate(is_last))
    assert at.asked_kinds()[0] is messages.Load
    return at.asked_kinds()[1:]


def test_whoever_is_in_step_evaluates(tmp_path: Path) -> None:
    asked = asked_at_the_end_of_an_epoch(tmp_path, CLOSED, is_last=False)
    assert asked == [messages.Evaluate, messages.Save]


def test_whoever_catches_up_leaves_it_to_the_others(tmp_path: Path) -> None:
    assert asked_at_the_end_of_an_epoch(tmp_path, CLOSED - 3, is_last=False) == []


def test_the_last_parameters_are_evaluated_in_any_case(tmp_path: Path) -> None:
    asked = asked_at_the_end_of_an_epoch(tmp_path, CLOSED - 3, is_last=True)
    assert asked == [messages.Evaluate, messages.Save]


def test_however_many_ask_snapshots_take_no_more_than_their_share_of_the_time(
    tmp_path: Path,
) -> None:
    at = Bench(tmp_path, closed=11)
    at.snapshot_s, at.wanted = 3600.0, frozenset({Tier(0), Tier(1)})
    at.work(ApplyRounds())
    made = [(one.param_round, one.tier) for one in at.asked if isinstance(one, messages.Snapshot)]
    assert sorted(made) == [(4, 0), (4, 1)], "of both tiers, and then no more"


def test_a_snapshot_is_kept_until_the_log_names_the_next(tmp_path: Path) -> None:
    """If holders do not agree on what came after, others have to begin with it."""
    at = Bench(tmp_path)
    at.wanted = frozenset({Tier(1)})

    kept: list[list[int]] = []

    async def act() -> None:
        for rounds, is_disputed in ((6, False), (8, True), (2, False)):
            at.close_rounds(rounds, is_disputed=is_disputed)
            at.worker.perform(ApplyRounds())
            await at.worker.drain()
            kept.append([one.param_round for one in at.snapshots])

    at.play(act)
    assert kept == [[4], [4, 8], [4, 16]], "nobody will ever be able to check that of round 8"
