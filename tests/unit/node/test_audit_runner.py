"""The audit runner: scheduling order, and what it reports when an audit cannot be completed."""

from __future__ import annotations

import asyncio
from dataclasses import replace

import pytest

from psyche_p2p import events
from psyche_p2p.errors import ExitCode, Unavailable
from psyche_p2p.ids import BlobHash, RoundIndex, Tier
from psyche_p2p.member.effects import RepeatWork
from psyche_p2p.member.history import RoundHistory
from psyche_p2p.member.inputs import Input, WorkRepeated
from psyche_p2p.node.training.audit_runner import AuditRunner
from psyche_p2p.node.training.audit_turns import AuditTurns
from psyche_p2p.node.training.trainer_client import TrainerFailed, TrainerLost
from psyche_p2p.train.ipc.messages import Failed, Reexecute, Reexecuted, Suspended
from psyche_p2p.wire import AuditOutcome, Verdict
from psyche_p2p.wire.records import Audit, ClosedRound
from psyche_p2p.wire.requests import ParameterOffer
from tests.support.coordinator.closing import in_training
from tests.support.coordinator.world import identity

PASS, FAIL, UNAUDITABLE, ABSTAIN = AuditOutcome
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
        self.parameters: ParameterOffer | None = SNAPSHOT
        self.chaotic_round: int | None = None
        self.round_without_targets: int | None = None
        """The round whose teacher targets are unavailable."""
        self.turns = AuditTurns(lambda: None)
        self.audits = AuditRunner(
            self,
            history,
            self._find,
            self._fetch_targets,
            lambda _: len(self.commands) != self.closes_after,
            self.turns,
            self.dispatched.append,
        )

    async def _find(self, _first: RoundIndex) -> ParameterOffer | None:
        return self.parameters

    async def _fetch_targets(self, closed: ClosedRound, _update: object) -> None:
        if closed.round == self.round_without_targets:
            raise Unavailable("no peer has it")

    async def ask(self, command: Reexecute) -> Reexecuted | Suspended:
        self.commands.append(command)
        self.restarts += len(self.commands) == self.replaced_after
        is_same = self.outcomes.pop(0) if self.outcomes else True
        if isinstance(is_same, Exception):
            raise is_same
        if isinstance(is_same, Suspended):
            return is_same
        index = command.work.round
        return Reexecuted(index, 9, 0.0, False, is_same, 0.0, None, index != self.chaotic_round)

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
            SNAPSHOT.blob_hash,
            Tier(0),
            1,
        )
        return RepeatWork(audit, accused, micro_batch=1, due_round=100)


def test_accusations_go_before_routine_audits() -> None:
    harness = Harness()
    first, later, accused = (
        harness.about(1),
        harness.about(2),
        harness.about(3, rounds=1, accused=True),
    )
    results = harness.play(first, later, accused)
    assert [command.work.round for command in harness.commands] == [2, 2, 3, 2, 3]
    assert [result.peer for result in results] == [harness.peers[index] for index in (3, 1, 2)]
    assert {(result.outcome, result.skipped_rounds) for result in results} == {(PASS, 0)}
    begun = [command.replay_start for command in harness.commands]
    assert [start is None for start in begun] == [False, False, True, False, True]
    assert begun[0] is not None
    assert [apply.closed.round for apply in begun[0].settled] == [1]
    assert begun[0].before is not None


def test_suspended_round_is_resumed_until_it_has_a_result() -> None:
    harness = Harness()
    harness.outcomes = [Suspended(), Suspended(), True, Suspended()]
    (result,) = harness.play(replace(harness.about(1), micro_batch=3))
    assert result.outcome is PASS
    sent = [(command.work.round, command.is_resumed) for command in harness.commands]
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


def test_audit_that_is_due_passes_the_rounds_reproduced_so_far() -> None:
    for due_round, rounds in ((SETTLED + 1, 3), (SETTLED, 1)):
        harness = Harness()
        (result,) = harness.play(replace(harness.about(1, rounds=3), due_round=due_round))
        assert result.outcome is PASS
        assert [command.is_last for command in harness.commands] == [False] * (rounds - 1) + [True]
        assert result.skipped_rounds == 3 - rounds


@pytest.mark.parametrize(("is_trial", "skipped"), [(False, 3), (True, 2)])
def test_inconclusive_pass_is_not_clean_except_in_a_trial(is_trial: bool, skipped: int) -> None:
    harness = Harness()
    harness.chaotic_round = 3
    request = harness.about(1, rounds=3)
    (result,) = harness.play(replace(request, audit=replace(request.audit, is_trial=is_trial)))
    assert (result.outcome, result.skipped_rounds) == (PASS, skipped)
    assert len(harness.commands) == 3, "noise in a later round would still have failed"


def test_judge_that_runs_out_of_time_abstains() -> None:
    """A pass would speak for rounds that it has not seen, and count against an honest accuser."""
    harness = Harness()
    (result,) = harness.play(replace(harness.about(1, accused=True), due_round=SETTLED))
    assert result.outcome is ABSTAIN


def test_one_mismatched_round_fails_the_audit() -> None:
    harness = Harness()
    harness.outcomes = [False]
    (result,) = harness.play(harness.about(1))
    assert result.outcome is FAIL
    (event,) = [event for event in harness.dispatched if isinstance(event, events.Audited)]
    assert (event.peer, event.rounds, event.verdict) == (harness.peers[1], 1, "fail")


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
    harness = Harness()
    harness.parameters = None
    assert [result.outcome for result in harness.play(harness.about(1))] == [ABSTAIN]
    harness = Harness()
    harness.round_without_targets = 3
    assert [result.outcome for result in harness.play(harness.about(1))] == [UNAUDITABLE]
    assert harness.commands == []


def test_audit_restarts_after_a_trainer_restart() -> None:
    harness = Harness()
    harness.replaced_after = 1
    harness.play(harness.about(1))
    assert [command.work.round for command in harness.commands] == [2, 2, 3]


def test_peer_without_updates_passes_an_accusation_but_earns_no_clean_audit() -> None:
    for is_accused, skipped in ((True, 0), (False, 2)):
        harness = Harness()
        request = harness.about(1, accused=is_accused)
        idle = replace(request.audit, peer=identity(40).peer_id)
        (result,) = harness.play(replace(request, audit=idle))
        assert (result.outcome, result.skipped_rounds) == (PASS, skipped)
        assert harness.commands == []
