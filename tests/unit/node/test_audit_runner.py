"""The audit runner: scheduling order, and what it reports when an audit cannot be completed."""

from __future__ import annotations

import asyncio
from dataclasses import replace

import pytest

from psyche_p2p import events
from psyche_p2p.coordinator.audits import select_replays
from psyche_p2p.errors import ExitCode, Unavailable
from psyche_p2p.ids import BlobHash, RoundIndex, Tier
from psyche_p2p.member.effects import RepeatWork
from psyche_p2p.member.history import RoundHistory
from psyche_p2p.member.inputs import Input, WorkRepeated
from psyche_p2p.node.training.audit_runner import AuditRunner
from psyche_p2p.node.training.audit_turns import AuditTurns
from psyche_p2p.node.training.trainer_client import TrainerFailed, TrainerLost
from psyche_p2p.train.ipc.messages import Failed, Reexecute, Reexecuted, Suspended
from psyche_p2p.wire import AttestedBlob, AuditOutcome, Verdict
from psyche_p2p.wire.records import Audit, ClosedRound
from psyche_p2p.wire.requests import ParameterOffer
from tests.support.coordinator.closing import in_training
from tests.support.coordinator.world import identity

PASS, FAIL, UNAUDITABLE, ABSTAIN, INCONCLUSIVE = AuditOutcome
SETTLED = 6
SNAPSHOT = ParameterOffer(Tier(0), RoundIndex(1), BlobHash(b"b" * 32), 1)


class Harness:
    """A fake trainer that records its commands."""

    def __init__(self) -> None:
        world = in_training(run={"total_rounds": 100})
        history = RoundHistory()
        history.on_state(world.state)
        while world.state.closed_count < SETTLED:
            assert world.step()
            history.on_state(world.state)
        self.peers = [member.peer for member in world.state.members]
        self.restarts = 0
        self.replaced_after = 0
        """The trainer restarts after this many commands."""
        self.closes_after: int | None = None
        """The log closes all audits after this many commands."""
        self.commands: list[Reexecute] = []
        self.dispatched: list[Input | events.Event] = []
        self.outcomes: list[bool | Suspended | Exception] = []
        """Outcomes of the next commands; later rounds match in one slice."""
        self.snapshot: ParameterOffer | None = SNAPSHOT
        self.fetched: list[tuple[str, int]] = []
        self.missing: tuple[str, int] | None = None
        """The input that no peer has: a round's accepted updates, or the trainer's work in it."""
        self.chaotic_round: int | None = None
        self.turns = AuditTurns(lambda: None)
        self.audits = AuditRunner(
            self,
            history,
            1,
            self._find,
            self,
            lambda _: len(self.commands) != self.closes_after,
            self.turns,
            self.dispatched.append,
        )

    async def _find(self, most: RoundIndex) -> ParameterOffer | None:
        return self.snapshot if self.snapshot and self.snapshot.param_round <= most else None

    async def fetch_accepted(self, closed: ClosedRound) -> None:
        self._fetch("accepted", closed.round)

    async def fetch_work(self, closed: ClosedRound, blob: AttestedBlob) -> None:
        assert blob in closed.work
        self._fetch("work", closed.round)

    def _fetch(self, what: str, index: int) -> None:
        self.fetched.append((what, index))
        if (what, index) == self.missing:
            raise Unavailable("no peer has it")

    async def ask(self, command: Reexecute) -> Reexecuted | Suspended:
        self.commands.append(command)
        self.restarts += len(self.commands) == self.replaced_after
        is_same = self.outcomes.pop(0) if self.outcomes else True
        if isinstance(is_same, Exception):
            raise is_same
        if isinstance(is_same, Suspended):
            return is_same
        index = command.work.closed.round
        return Reexecuted(
            index, 0.01 if is_same else 1.3, 9.0 if index == self.chaotic_round else 0.2, 0.0
        )

    def play(self, *requests: RepeatWork) -> list[Verdict]:
        """Run these audits, and return the results sent to the member."""

        async def scenario() -> None:
            for request in requests:
                self.audits.add(request)
            running = asyncio.create_task(self.audits.run())
            await asyncio.sleep(0)  # enough, because the fakes never wait
            assert running.cancel(), running.exception()

        asyncio.run(scenario())
        return [message.verdict for message in self.dispatched if isinstance(message, WorkRepeated)]

    def about(
        self, peer: int, first: int = 2, rounds: int = 2, accused: bool = False
    ) -> RepeatWork:
        audit = Audit(
            self.peers[peer],
            self.peers[0],
            RoundIndex(first),
            rounds,
            rounds,
            SNAPSHOT.blob_hash,
            Tier(0),
            1,
        )
        return RepeatWork(audit, accused, micro_batch=1)


def test_accusations_go_before_routine_audits() -> None:
    harness = Harness()
    first, later, accused = (
        harness.about(1),
        harness.about(2),
        harness.about(3, rounds=1, accused=True),
    )
    results = harness.play(first, later, accused)
    assert [command.work.closed.round for command in harness.commands] == [2, 2, 3, 2, 3]
    assert [result.peer for result in results] == [harness.peers[index] for index in (3, 1, 2)]
    assert {result.outcome for result in results} == {PASS}
    assert [command.is_last for command in harness.commands] == [True, False, True, False, True]


def test_drawn_round_is_replayed_alone_from_a_snapshot_before_its_look_ahead() -> None:
    harness = Harness()
    request = harness.about(1, first=3, rounds=3)
    audit = replace(request.audit, replays=1)
    harness.play(replace(request, audit=audit))
    (index,) = select_replays(audit, map(RoundIndex, (3, 4, 5)))
    (work,) = (command.work for command in harness.commands)
    assert (work.closed.round, work.update.trainer) == (index, audit.peer)
    assert [closed.round for closed in work.earlier] == list(range(1, index))
    accepted = [("accepted", earlier) for earlier in range(1, index)]
    assert harness.fetched == [*accepted, ("work", index - 1), ("work", index)]


def test_first_round_of_a_run_is_replayed_from_its_initial_weights() -> None:
    harness = Harness()
    harness.snapshot = replace(SNAPSHOT, param_round=RoundIndex(0))
    (result,) = harness.play(harness.about(1, first=0))
    assert result.outcome is PASS
    assert [len(command.work.earlier) for command in harness.commands] == [0, 1]


def test_suspended_round_is_resumed_until_it_has_a_result() -> None:
    harness = Harness()
    harness.outcomes = [Suspended(), Suspended(), True, Suspended()]
    (result,) = harness.play(replace(harness.about(1), micro_batch=3))
    assert result.outcome is PASS
    sent = [(command.work.closed.round, command.is_resumed) for command in harness.commands]
    assert sent == [(2, False), (2, True), (2, True), (3, False), (3, True)]
    assert {command.micro_batch for command in harness.commands} == {3}


def test_no_slice_runs_while_own_work_waits() -> None:
    harness = Harness()
    harness.turns.on_queued("training", RoundIndex(SETTLED))
    assert harness.play(harness.about(1)) == []
    assert harness.commands == []


def test_audit_stops_in_mid_round_when_the_log_closes_it() -> None:
    harness = Harness()
    harness.outcomes, harness.closes_after = [Suspended()] * 9, 2
    assert harness.play(harness.about(1)) == []
    assert len(harness.commands) == 2


@pytest.mark.parametrize(("is_accused", "outcome"), [(False, INCONCLUSIVE), (True, PASS)])
def test_audit_that_proves_nothing_acquits_but_is_not_clean(
    is_accused: bool, outcome: AuditOutcome
) -> None:
    harness = Harness()
    harness.chaotic_round = 3
    request = harness.about(1, rounds=3, accused=is_accused)
    idle = replace(request, audit=replace(request.audit, peer=identity(40).peer_id))
    assert [result.outcome for result in harness.play(request, idle)] == [outcome] * 2
    assert len(harness.commands) == 3, "noise in a later round would still have failed"


def test_one_mismatched_round_fails_the_audit() -> None:
    harness = Harness()
    harness.outcomes = [False]
    (result,) = harness.play(harness.about(1))
    assert result.outcome is FAIL
    (event,) = [event for event in harness.dispatched if isinstance(event, events.Audited)]
    assert (event.peer, event.rounds, event.verdict) == (harness.peers[1], (2,), "fail")
    assert (event.distance, event.limit) == (1.3, 0.2)


def test_audit_that_cannot_run_says_whose_fault_that_is() -> None:
    for trouble, outcome in (
        (TrainerFailed(Failed("Reexecute", "no such blob", "", ExitCode.STORAGE)), ABSTAIN),
        (TrainerFailed(Failed("Reexecute", "no memory", "", ExitCode.RESOURCES)), ABSTAIN),
        (TrainerLost("gone"), ABSTAIN),
        (TrainerFailed(Failed("Reexecute", "the loss is nan", "", ExitCode.MODEL)), UNAUDITABLE),
    ):
        harness = Harness()
        harness.outcomes = [trouble]
        results = harness.play(harness.about(1), harness.about(2, rounds=1))
        assert [result.outcome for result in results] == [outcome, PASS]
    for missing, outcome in ((("accepted", 1), ABSTAIN), (("work", 3), UNAUDITABLE)):
        harness = Harness()
        harness.missing = missing
        assert [result.outcome for result in harness.play(harness.about(1))] == [outcome]


def test_auditor_without_a_snapshot_or_the_whole_interval_abstains() -> None:
    """A draw among the rounds that it knows would not be the draw of the other judges."""
    harness = Harness()
    assert [result.outcome for result in harness.play(harness.about(1, first=1))] == [ABSTAIN]
    harness = Harness()
    assert [result.outcome for result in harness.play(harness.about(1, rounds=5))] == [ABSTAIN]
    assert harness.commands == []


def test_round_begins_anew_after_a_trainer_restart() -> None:
    harness = Harness()
    harness.outcomes, harness.replaced_after = [Suspended()] * 3, 2
    harness.play(harness.about(1, rounds=1))
    assert [command.is_resumed for command in harness.commands] == [False, True, False, True]
