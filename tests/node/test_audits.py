"""Others' work done again between our own: in which order, and what is said when it cannot be."""

from __future__ import annotations

import asyncio

from psyche_p2p import events
from psyche_p2p.errors import StorageError
from psyche_p2p.ids import BlobHash, RoundIndex, Tier
from psyche_p2p.member.effects import RepeatWork
from psyche_p2p.member.history import RoundHistory
from psyche_p2p.member.inputs import Input, WorkRepeated
from psyche_p2p.node.training.audit_runner import AuditRunner, Job
from psyche_p2p.node.training.trainer_client import TrainerFailed, TrainerLost
from psyche_p2p.train.ipc.messages import Failed, Repeat, Repeated
from psyche_p2p.wire.records import Audit
from psyche_p2p.wire.requests import ParameterOffer
from tests.coordinator.closing import in_training
from tests.coordinator.world import identity

SETTLED = 6
SNAPSHOT = ParameterOffer(Tier(0), RoundIndex(1), BlobHash(b"b" * 32), 1)


class Bench:
    """A trainer and a worker that only note what is asked of them."""

    def __init__(self) -> None:
        world = in_training(run={"total_rounds": 100})
        history = RoundHistory()
        history.on_state(world.state)
        while world.state.closed_count < SETTLED:
            assert world.step()
            history.on_state(world.state)
        self.peers = [one.peer for one in world.state.members]
        self.restarts = 0
        self.replaced_after = 0
        """After so many rounds another trainer takes over."""
        self.asked: list[Repeat] = []
        self.told: list[Input | events.Event] = []
        self.answers: list[bool | Exception | None] = []
        """Whether each of the next rounds was its trainer's work; all others were."""
        self.parameters: ParameterOffer | None = SNAPSHOT
        self.lesson_is_gone: int | None = None
        """The round whose lesson cannot be had."""
        self.is_behind = False
        """Whether our own last batch came too late."""
        self.jobs: asyncio.Queue[Job] = asyncio.Queue()
        self.audits = AuditRunner(
            self,
            history,
            self._find,
            self._fetch_lesson,
            lambda _: True,
            lambda: self.is_behind,
            self.jobs.put_nowait,
            self.told.append,
        )

    async def _find(self, _first: RoundIndex) -> ParameterOffer | None:
        return self.parameters

    async def _fetch_lesson(self, _update: BlobHash, round_index: RoundIndex) -> None:
        if round_index == self.lesson_is_gone:
            raise StorageError("nobody has it")

    async def ask(self, command: Repeat) -> Repeated:
        self.asked.append(command)
        self.restarts += len(self.asked) == self.replaced_after
        is_same = self.answers.pop(0) if self.answers else True
        if isinstance(is_same, Exception):
            raise is_same
        return Repeated(command.work.round, 9, 0.0, False, is_same, 0.0)

    def play(self, *asked: RepeatWork, jobs: int) -> list[WorkRepeated]:
        """Do so many jobs of these; what the member is told of them."""

        async def scenario() -> None:
            for one in asked:
                self.audits.add(one)
            await asyncio.sleep(0)
            assert self.jobs.empty(), "the trainer has done nothing of its own yet"
            self.audits.begin()
            for _ in range(jobs):
                job = await self.jobs.get()
                try:
                    await job()
                except TrainerLost:
                    self.restarts += 1
                    await job()  # as its worker does

        asyncio.run(scenario())
        return [one for one in self.told if isinstance(one, WorkRepeated)]

    def about(
        self, peer: int, first: int = 2, rounds: int = 2, accused: bool = False
    ) -> RepeatWork:
        audit = Audit(
            self.peers[peer], self.peers[0], RoundIndex(first), rounds, SNAPSHOT.blob_hash
        )
        return RepeatWork(audit, accused)


def test_a_round_at_a_time_and_accusations_first() -> None:
    bench = Bench()
    first, later, accused = bench.about(1), bench.about(2), bench.about(3, rounds=1, accused=True)
    found = bench.play(first, later, accused, jobs=5)
    assert [one.work.round for one in bench.asked] == [2, 3, 2, 2, 3]
    assert [one.peer for one in found] == [bench.peers[index] for index in (1, 3, 2)]
    assert not any(one.is_failed for one in found)
    begun = [one.replay_start for one in bench.asked]
    assert [one is None for one in begun] == [False, True, False, False, True]
    assert begun[0] is not None
    assert [one.round for one in begun[0].settled] == [1]
    assert begun[0].before is not None


async def test_who_was_late_does_its_own_work_first() -> None:
    bench = Bench()
    bench.audits.add(bench.about(1))
    bench.audits.begin()
    await (await bench.jobs.get())()
    assert len(bench.asked) == 1, "nothing was late yet"
    bench.is_behind = True
    await (await bench.jobs.get())()
    assert len(bench.asked) == 1, "our own work comes first"
    bench.audits.begin()  # the next batch is trained, but does not count yet
    await (await bench.jobs.get())()
    assert len(bench.asked) == 1
    assert bench.jobs.empty()
    bench.is_behind = False
    bench.audits.begin()
    await (await bench.jobs.get())()
    assert len(bench.asked) == 2


def test_one_round_of_other_work_is_enough() -> None:
    bench = Bench()
    bench.answers = [False]
    (found,) = bench.play(bench.about(1), jobs=1)
    assert found.is_failed
    (told,) = [one for one in bench.told if isinstance(one, events.Audited)]
    assert (told.peer, told.rounds, told.verdict) == (bench.peers[1], 1, "fail")


def test_who_cannot_tell_says_nothing() -> None:
    """Be it that the precision explains it, that a blob is gone, or that the trainer died over it:
    and what killed a trainer is not tried again."""
    failed = TrainerFailed(Failed("Repeat", "no such blob", "", 5))
    for trouble in (None, failed, TrainerLost("gone")):
        bench = Bench()
        bench.answers = [trouble]
        found = bench.play(bench.about(1), bench.about(2, rounds=1), jobs=2)
        assert [one.peer for one in found] == [bench.peers[2]]
    bench = Bench()
    bench.parameters = None
    assert bench.play(bench.about(1), jobs=1) == []
    bench = Bench()
    bench.lesson_is_gone = 3
    assert bench.play(bench.about(1), jobs=2) == []


def test_another_trainer_begins_an_audit_anew() -> None:
    bench = Bench()
    bench.replaced_after = 1
    bench.play(bench.about(1), jobs=3)
    assert [one.work.round for one in bench.asked] == [2, 2, 3]


def test_who_did_nothing_did_no_other_work() -> None:
    """Whoever says so of it accuses falsely: everybody sees that there was no work."""
    bench = Bench()
    idle = Audit(identity(40).peer_id, bench.peers[0], RoundIndex(2), 2, SNAPSHOT.blob_hash)
    (found,) = bench.play(RepeatWork(idle, is_accused=True), jobs=1)
    assert not found.is_failed
    assert bench.asked == []


def test_an_auditor_passes_no_probation_without_having_reproduced_work() -> None:
    bench = Bench()
    idle = Audit(identity(40).peer_id, bench.peers[0], RoundIndex(2), 2, SNAPSHOT.blob_hash, True)
    assert bench.play(RepeatWork(idle, is_accused=False), jobs=1) == []
