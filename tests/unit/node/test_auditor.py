"""The auditor: whose work it draws, how much time it takes, and what it makes of a replay."""

import asyncio
import logging
from collections import Counter
from collections.abc import AsyncIterator, Iterable
from contextlib import asynccontextmanager
from dataclasses import replace
from random import Random
from typing import Any

import numpy as np
import pytest

from psyche_p2p.common import events
from psyche_p2p.common.errors import ExitCode, Unavailable
from psyche_p2p.common.ids import BlobHash, PeerId, RoundIndex, Tier
from psyche_p2p.coordinator import State
from psyche_p2p.coordinator.membership import with_accounts, with_members
from psyche_p2p.coordinator.state.intervals import LONGEST
from psyche_p2p.member.effects import AuditAtOnce
from psyche_p2p.member.history import RoundHistory
from psyche_p2p.member.inputs import AuditEnded, AuditHurried, Input
from psyche_p2p.node.jobs.auditor import Auditor
from psyche_p2p.node.jobs.trainer_client import TrainerFailed, TrainerLost
from psyche_p2p.training.ipc.messages import (
    Failed,
    Rebuild,
    Rebuilt,
    Reexecute,
    Reexecuted,
    Suspended,
)
from psyche_p2p.wire import AttestedBlob, Phase, Verdict
from psyche_p2p.wire.records import ClosedRound
from psyche_p2p.wire.requests import ParameterOffer
from tests.support.coordinator.world import World, identity, make_join, make_listed_config

pytestmark = pytest.mark.virtual_time
ME, SECOND, THIRD, FOURTH = (identity(index).peer_id for index in range(1, 5))
ROUND_S = 10.0


class Harness:
    """An auditor, and fakes of its member, its inputs and its trainer."""

    def __init__(
        self,
        closed: int = 6,
        tiers: tuple[int, ...] = (0, 0, 0, 0),
        share: float = 0.05,
        **sections: Any,
    ) -> None:
        self.config = make_listed_config(
            run={"total_rounds": 1000},
            rounds={"equal_batches": False, "epoch_s": 10_000.0},
            committee={"audit_fraction": share},
            **sections,
        )
        speeds = {index: 4000 if index == 2 else 1000 for index in range(1, len(tiers) + 1)}
        joins = {i: make_join(tier=tiers[i - 1], tokens_per_s=s) for i, s in speeds.items()}
        self.world, self.history = World.start(self.config, joins), RoundHistory()
        self.world.speeds = {identity(index).peer_id: speed for index, speed in speeds.items()}
        self.world.run_until(Phase.TRAIN)
        self.history.on_state(self.world.state)
        self.close_rounds(closed)
        self.changed: State | None = None
        self.peer, self.entropy, self.restarts = ME, Random(0), 0
        self.replay_s = self.spent_s = self._left_s = 0.0
        """The time that a replay takes, and that all have taken."""
        self.overrun_s = 0.0
        self.rebuild_s = 0.0
        """The time that rebuilding the first replay's weights still takes."""
        self.result: tuple[float, float] | Exception = 0.01, 0.2
        """The distance and the limit of every replay."""
        self.has_snapshot = self.has_work = True
        self.first_snapshot = 0
        self.is_snapshot_served = False
        self.last_audit: AuditAtOnce | None = None
        self.commands: list[Reexecute] = []
        self.fetched: list[tuple[str, int]] = []
        self.dispatched: list[Input | events.Event] = []
        fake: Any = self
        self.workload = joins[1]
        self.auditor = Auditor(self, fake, self._find, self._fetch, fake, self.dispatched.append)

    def close_rounds(self, count: int) -> None:
        until = self.world.state.closed_count + count
        while self.world.state.closed_count < until:
            self.world.wait(ROUND_S)
            assert self.world.step()
            self.history.on_state(self.world.state)

    def change_account(self, peer: PeerId, **changes: Any) -> None:
        account = self.state.find_account(peer)
        assert account is not None
        self.changed = with_accounts(self.state, [replace(account, **changes)])

    def end_run(self) -> None:
        """Enter the last cooldown, in which no round is open."""
        spent = self.state.rules.total_samples
        self.changed = replace(
            self.state, phase=Phase.COOLDOWN, open_rounds=(), trained_samples=spent
        )
        self.auditor.turns.wake()

    def request_last(self, peer: PeerId, rounds: Iterable[int]) -> None:
        self.last_audit = AuditAtOnce(peer, last_rounds=tuple(map(RoundIndex, rounds)))
        self.auditor.add(self.last_audit)

    @asynccontextmanager
    async def running(self) -> AsyncIterator[asyncio.Task[Verdict]]:
        task = asyncio.create_task(self.auditor.run())
        try:
            yield task
        finally:
            if not task.cancel():
                task.result()

    async def pass_turns(self, count: int, *, closes: int = 0, every_s: float = ROUND_S) -> None:
        """Offer turns, each after `closes` more rounds."""
        for _ in range(count):
            self.close_rounds(closes)
            self.auditor.turns.offer()
            await asyncio.sleep(every_s)

    async def judge(self, work: Verdict) -> list[Verdict | None]:
        """Audit this work at once, and return all verdicts for the member."""
        async with self.running():
            self.auditor.add(AuditAtOnce(work.peer, work))
            await asyncio.sleep(ROUND_S)
            while self.auditor.is_hurried:
                await self.pass_turns(1)
        return self.verdicts

    @property
    def verdicts(self) -> list[Verdict | None]:
        return [ended.verdict for ended in self.dispatched if isinstance(ended, AuditEnded)]

    @property
    def audits(self) -> list[events.Audited]:
        return [event for event in self.dispatched if isinstance(event, events.Audited)]

    # The fakes

    @property
    def state(self) -> State:
        """The log, according to which a round trains and lasts for `ROUND_S`."""
        state = self.changed or self.world.state
        round_ms = round(1000 * ROUND_S)
        rounds = tuple(replace(opened, planned_ms=round_ms) for opened in state.open_rounds)
        return replace(state, open_rounds=rounds, planned_ms=round_ms)

    async def _find(self, index: RoundIndex) -> ParameterOffer | None:
        offer = ParameterOffer(Tier(0), RoundIndex(max(0, index - 2)), BlobHash(b"b" * 32), 1)
        return offer if self.has_snapshot and index >= self.first_snapshot else None

    async def _fetch(self, max_round: RoundIndex) -> ParameterOffer:
        if not self.is_snapshot_served:
            raise Unavailable("no peer has it")
        self.fetched.append(("snapshot", max_round))
        return ParameterOffer(Tier(0), max_round, BlobHash(b"b" * 32), 1)

    async def keep_in_thread(self, _blob: BlobHash, _index: RoundIndex) -> bool:
        return True

    def distrust_disk(self) -> None:
        pass

    async def fetch_accepted(self, closed: ClosedRound, _as_of: int) -> None:
        self.fetched.append(("accepted", closed.round))

    async def fetch_work(self, closed: ClosedRound, _blob: AttestedBlob, _as_of: int) -> None:
        if not self.has_work:
            raise Unavailable("no peer has it")
        self.fetched.append(("work", closed.round))

    async def ask(self, command: Rebuild | Reexecute) -> Rebuilt | Reexecuted | Suspended:
        if isinstance(command, Rebuild):
            seconds = min(self.rebuild_s, command.seconds)
            await asyncio.sleep(seconds)
            self.rebuild_s -= seconds
            return Rebuilt(is_done=not self.rebuild_s)
        self.commands.append(command)
        if isinstance(self.result, Exception):
            raise self.result
        left_s = self._left_s if command.is_resumed else self.replay_s
        seconds = min(
            left_s, command.seconds + self.overrun_s
        )  # it stops only between micro-batches
        await asyncio.sleep(seconds)
        self._left_s, self.spent_s = left_s - seconds, self.spent_s + seconds
        if self._left_s:
            return Suspended(seconds, is_confirming=False)
        return Reexecuted(command.work.closed.round, *self.result, seconds)


def work_of(peer: PeerId, index: int = 4) -> Verdict:
    return Verdict(peer, RoundIndex(index), Tier(0))


# Routine audits


@pytest.mark.parametrize("share", [0.0, 0.05, 0.25])
@pytest.mark.parametrize("overrun_s", [0.0, 2.0], ids=["exact", "long micro-batches"])
async def test_routine_audits_take_their_share_of_the_time(share: float, overrun_s: float) -> None:
    harness = Harness(share=share)
    harness.replay_s = 1000 * ROUND_S
    harness.overrun_s = overrun_s
    async with harness.running():
        await harness.pass_turns(80)
    busy_s = 80 * ROUND_S + harness.spent_s
    assert harness.spent_s / busy_s == pytest.approx(share, rel=0.05)


@pytest.mark.parametrize("is_last", [False, True], ids=["routine", "last"])
async def test_turns_are_equal_and_neither_saved_nor_taken_in_idle_time(is_last: bool) -> None:
    harness = Harness(share=0.2)
    harness.replay_s = 1000 * ROUND_S
    await harness.pass_turns(5)  # which nothing uses
    async with harness.running():
        if is_last:
            harness.request_last(THIRD, [5])
        await harness.pass_turns(3, every_s=10 * ROUND_S)
    assert [command.seconds for command in harness.commands] == 3 * [ROUND_S / 4]


async def test_draws_go_by_samples_and_never_to_the_own_work() -> None:
    harness = Harness()
    async with harness.running():
        await harness.pass_turns(600, every_s=0.1)
    slots = harness.history.slots_of(RoundIndex(5))
    samples = {slot.trainer: slot.batch.size for slot in slots if slot.trainer != ME}
    assert samples[SECOND] > 3 * samples[THIRD]
    drawn, total = Counter(audit.peer for audit in harness.audits), sum(samples.values())
    shares = {peer: count / drawn.total() for peer, count in drawn.items()}
    assert shares == pytest.approx({peer: n / total for peer, n in samples.items()}, abs=0.05)


async def test_draws_prefer_a_like_machine_and_still_reach_the_others() -> None:
    harness = Harness()
    unlike = harness.state.find_member(THIRD)
    assert unlike is not None
    capabilities = replace(unlike.join.capabilities, environment="another GPU")
    unlike = replace(unlike, join=replace(unlike.join, capabilities=capabilities))
    harness.changed = with_members(harness.state, {THIRD: unlike})
    async with harness.running():
        await harness.pass_turns(2000, every_s=0.1)
    drawn = Counter(audit.peer for audit in harness.audits)
    assert drawn[FOURTH] / drawn[THIRD] == pytest.approx(2, rel=0.25)


@pytest.mark.parametrize("is_closing", [False, True], ids=["in a round", "at the end"])
async def test_an_exact_replay_takes_at_once_only_what_delays_no_round(
    is_closing: bool,
) -> None:
    harness = Harness(share=0.2)
    async with harness.running():
        if is_closing:
            harness.end_run()
            harness.request_last(THIRD, [5])
        await harness.pass_turns(1)
    slots = harness.history.slots_of(RoundIndex(5))
    (own,) = (slot.batch.size for slot in slots if slot.trainer == ME)
    in_a_turn = round(ROUND_S / 4 * 1000 / harness.config.data.sequence_length)
    assert harness.commands[0].max_micro_batch == (2 * own if is_closing else in_a_turn)


async def test_draws_skip_own_work_and_larger_tiers() -> None:
    harness = Harness(tiers=(1, 0, 1, 2))
    async with harness.running():
        await harness.pass_turns(20)
    assert {audit.peer for audit in harness.audits} == {THIRD, FOURTH}


@pytest.mark.slow
async def test_draw_covers_all_rounds_since_the_last_one() -> None:
    """Otherwise a cheater would know in which rounds it is safe."""
    harness = Harness(closed=0)
    async with harness.running():
        await harness.pass_turns(30, closes=4)
    rounds = [audit.round for audit in harness.audits]
    assert {index // 4 for index in rounds} == set(range(30))
    assert {index % 4 for index in rounds} == {0, 1, 2, 3}


async def test_urgent_audit_hurries_and_displaces_a_routine_one_which_then_begins_anew() -> None:
    harness = Harness()
    harness.replay_s = ROUND_S
    async with harness.running():
        await harness.pass_turns(3)
        drawn = harness.commands[0].work
        harness.auditor.add(AuditAtOnce(THIRD, work_of(THIRD, 0)))
        await harness.pass_turns(2)
        assert harness.verdicts == [work_of(THIRD, 0)]
        harness.commands.clear()
        await harness.pass_turns(2)
    sent = [(command.work, command.is_resumed) for command in harness.commands]
    assert sent == [(drawn, False), (drawn, True)]


# Last audits


@pytest.mark.slow
@pytest.mark.parametrize(("first_snapshot", "drawn"), [(0, {1, 2, 3, 4}), (3, {3, 4})])
async def test_last_audit_draws_any_of_the_last_rounds_that_this_peer_can_replay(
    first_snapshot: int, drawn: set[int]
) -> None:
    harness = Harness()
    harness.first_snapshot = first_snapshot
    async with harness.running():
        for _ in range(40):
            harness.request_last(THIRD, range(1, 5))
            await harness.pass_turns(1)
    assert set(harness.verdicts) == {work_of(THIRD, index) for index in drawn}


async def test_last_audit_displaces_a_routine_one_and_makes_way_for_an_accusation() -> None:
    harness = Harness(share=0.2)
    harness.replay_s = ROUND_S
    accused = work_of(FOURTH, 1)
    async with harness.running():
        await harness.pass_turns(2)
        (drawn,) = {command.work.update.trainer for command in harness.commands}
        harness.request_last(THIRD, [0])
        await harness.pass_turns(2)
        harness.auditor.add(AuditAtOnce(FOURTH, accused))
        await harness.pass_turns(2 + 4 + 4)
    assert harness.verdicts == [accused, work_of(THIRD, 0), work_of(drawn, 5)]


@pytest.mark.parametrize("is_given_up", [False, True])
async def test_last_audit_needs_no_turns_at_the_end_and_stops_if_given_up(
    is_given_up: bool,
) -> None:
    harness = Harness()
    harness.replay_s = 2 * ROUND_S
    async with harness.running():
        harness.request_last(THIRD, [5])
        await harness.pass_turns(1)
        harness.end_run()
        await asyncio.sleep(ROUND_S)
        if is_given_up:
            harness.last_audit = None
        await asyncio.sleep(ROUND_S)
    assert harness.verdicts == [None if is_given_up else work_of(THIRD, 5)]
    assert harness.spent_s <= (1.2 if is_given_up else 2.01) * ROUND_S


# Replays


async def test_replay_gets_the_rounds_since_its_snapshot_and_the_look_ahead() -> None:
    harness = Harness()
    assert await harness.judge(work_of(THIRD)) == [work_of(THIRD)]
    (work,) = (command.work for command in harness.commands)
    assert (work.closed.round, work.update.trainer) == (4, THIRD)
    assert harness.fetched == [("accepted", 2), ("accepted", 3), ("work", 3), ("work", 4)]


async def test_weights_are_rebuilt_while_a_round_has_the_device() -> None:
    harness = Harness()
    harness.rebuild_s = 3 * ROUND_S
    async with harness.running(), harness.auditor.turns.device:
        harness.auditor.add(AuditAtOnce(THIRD, work_of(THIRD)))
        await asyncio.sleep(4 * ROUND_S)
        assert (harness.rebuild_s, harness.commands) == (0, [])


async def test_replay_begins_anew_after_a_trainer_restart() -> None:
    harness = Harness()
    harness.replay_s = 5 * ROUND_S
    asyncio.get_running_loop().call_later(3 * ROUND_S, setattr, harness, "restarts", 1)
    assert await harness.judge(work_of(THIRD)) == [work_of(THIRD)]
    assert sum(not command.is_resumed for command in harness.commands) == 2


@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "value"),
    [
        ("has_snapshot", False),
        ("has_work", False),
        ("result", TrainerLost("gone")),
        ("result", TrainerFailed(Failed("Reexecute", "no memory", "", ExitCode.RESOURCES))),
        ("result", (0.7, 0.9)),
    ],
)
async def test_auditor_that_cannot_tell_abstains(name: str, value: object) -> None:
    harness = Harness()
    setattr(harness, name, value)
    assert await harness.judge(work_of(THIRD)) == [None]
    assert [audit.verdict for audit in harness.audits] == ["abstain"]


@pytest.mark.slow
@pytest.mark.parametrize("has_trained", [False, True])
async def test_missing_snapshot_is_a_warning_only_for_a_round_in_which_this_peer_trained(
    caplog: pytest.LogCaptureFixture, has_trained: bool
) -> None:
    harness = Harness()
    harness.has_snapshot = False
    harness.peer = ME if has_trained else identity(9).peer_id
    assert await harness.judge(work_of(THIRD)) == [None]
    assert any(record.levelno == logging.WARNING for record in caplog.records) == has_trained


async def test_a_judge_downloads_the_snapshot_that_it_has_deleted() -> None:
    harness = Harness()
    harness.has_snapshot, harness.is_snapshot_served = False, True
    assert await harness.judge(work_of(THIRD)) == [work_of(THIRD)]
    assert harness.fetched[0] == ("snapshot", 3)


async def test_a_judge_that_cannot_replay_old_work_audits_the_newest_instead() -> None:
    harness = Harness(closed=24)
    harness.first_snapshot = 20
    assert await harness.judge(work_of(THIRD)) == [None, work_of(THIRD, 23)]


async def test_a_routine_audit_draws_again_instead_of_downloading_a_snapshot() -> None:
    harness = Harness(closed=0)
    harness.is_snapshot_served = True
    async with harness.running():
        for _ in range(8):
            harness.first_snapshot = harness.history.closed_count + 3
            await harness.pass_turns(1, closes=4)
    assert [(audit.round % 4, audit.verdict) for audit in harness.audits] == 8 * [(3, "pass")]
    assert all(kind != "snapshot" for kind, _ in harness.fetched)


@pytest.mark.slow
@pytest.mark.parametrize(
    "work",
    [work_of(THIRD, 6), replace(work_of(THIRD), tier=Tier(1)), work_of(identity(9).peer_id)],
    ids=["open round", "other tier", "no trainer"],
)
async def test_accusation_of_work_that_the_log_lacks_costs_no_replay(work: Verdict) -> None:
    harness = Harness()
    assert (await harness.judge(work), harness.commands) == ([None], [])


# Failures


@pytest.mark.slow
@pytest.mark.parametrize(
    ("age", "ages"), [(2, [2]), (LONGEST.auditable_rounds - 4, [LONGEST.auditable_rounds - 4, 1])]
)
async def test_failure_is_accused_and_a_stale_one_leads_to_the_newest_round(
    age: int, ages: list[int]
) -> None:
    harness = Harness(closed=LONGEST.auditable_rounds)
    harness.result = 1.3, 0.2
    failed = [
        replace(work_of(THIRD, LONGEST.auditable_rounds - old), is_failed=True) for old in ages
    ]
    assert await harness.judge(work_of(THIRD, LONGEST.auditable_rounds - age)) == failed


async def test_accusation_waits_for_one_earlier_audit_and_not_for_a_last_one(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """If the earlier round fails too, accusing it would leave the judges less time."""
    harness = Harness(share=0.15)
    harness.replay_s = ROUND_S
    harness.result = 1.3, 0.2
    earlier = [work_of(SECOND, 1)]  # an audit that the accusation must wait for
    monkeypatch.setattr(
        harness.auditor, "_draw_earlier", lambda _: earlier.pop() if earlier else None
    )
    async with harness.running():
        while not harness.audits:
            await harness.pass_turns(1)
        harness.request_last(THIRD, [0])
        await harness.pass_turns(8)
    assert [audit.round for audit in harness.audits] == [5, 1, 0]
    assert [verdict.round for verdict in harness.verdicts if verdict] == [5, 0]


async def test_member_hears_of_a_suspicion_until_it_has_the_verdict() -> None:
    harness = Harness()
    work = work_of(THIRD)
    await harness.judge(work)
    told = [each for each in harness.dispatched if isinstance(each, AuditHurried | AuditEnded)]
    ended = AuditEnded(work, AuditAtOnce(THIRD, work))
    assert told == [AuditHurried(work), ended, AuditHurried(None)]


async def test_failed_work_that_is_not_in_the_weights_is_accused_too() -> None:
    """A trainer that only copies others may never have had an update accepted."""
    harness = Harness()
    harness.result = 1.3, 0.2
    harness.change_account(THIRD, first_round=None)
    assert replace(work_of(THIRD), is_failed=True) in await harness.judge(work_of(THIRD))


async def test_failure_that_too_few_can_confirm_ends_the_auditor() -> None:
    harness = Harness(tiers=(0, 0))
    harness.result = 1.3, 0.2
    harness.auditor.add(AuditAtOnce(SECOND, work_of(SECOND)))
    harness.auditor.turns.offer()
    found = await asyncio.wait_for(harness.auditor.run(), ROUND_S)
    assert found == replace(work_of(SECOND), is_failed=True)


# Teachers


def make_suspect(harness: Harness, peer: PeerId, monkeypatch: pytest.MonkeyPatch) -> None:
    deviations = {peer: np.full(3, 2.0)}
    monkeypatch.setattr(harness, "store", None, raising=False)
    monkeypatch.setattr("psyche_p2p.node.jobs.auditor.measure_round", lambda *_: deviations)


async def test_alarm_during_a_decoys_audit_still_audits_the_round_that_deviated(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    harness = Harness()
    make_suspect(harness, THIRD, monkeypatch)
    closed = harness.state.closed_rounds[-2]
    harness.auditor.add(AuditAtOnce(SECOND, work_of(SECOND, closed.round)))
    await harness.auditor.watch(closed)
    async with harness.running():
        await harness.pass_turns(2)
    assert harness.verdicts == [work_of(SECOND, closed.round), work_of(THIRD, closed.round)]


async def test_alarm_about_a_student_audits_its_teacher(monkeypatch: pytest.MonkeyPatch) -> None:
    harness = Harness(tiers=(0, 0, 1, 0), distillation={"enabled": True})
    make_suspect(harness, THIRD, monkeypatch)
    # Teachers are drawn for each round, and a peer does not audit its own targets.
    closed = next(
        each
        for each in reversed(harness.state.closed_rounds)
        if all(slot.teacher != ME for slot in harness.history.slots_of(each.round))
    )
    async with harness.running():
        await harness.auditor.watch(closed)
        await harness.pass_turns(2)
    assert not harness.auditor.is_hurried
    assert [audit.work for audit in harness.audits] == ["update", "targets"]


async def test_teacher_passes_its_last_audit_with_both_its_targets_and_its_update() -> None:
    harness = Harness(tiers=(0, 0, 1, 1), distillation={"enabled": True})
    async with harness.running():
        harness.request_last(SECOND, range(6))
        await harness.pass_turns(2)
    assert [audit.work for audit in harness.audits] == ["targets", "update"]
    assert harness.verdicts == [work_of(SECOND, harness.audits[-1].round)]
