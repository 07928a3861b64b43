"""The trainer's scheduler keeps the weights in step with the log without delaying training."""

import asyncio
from collections.abc import Iterable
from dataclasses import replace
from itertools import groupby
from pathlib import Path
from typing import Any

import pytest

from psyche_p2p.common import events
from psyche_p2p.common.errors import ExitCode, StorageError, Unavailable
from psyche_p2p.common.ids import BlobHash, PeerId, RoundIndex, Signature, Tier
from psyche_p2p.coordinator.state.intervals import LONGEST
from psyche_p2p.member.effects import (
    ApplyRounds,
    AuditAtOnce,
    Evaluate,
    MakeTargets,
    ReplaceParameters,
    StoreParameters,
    Train,
)
from psyche_p2p.member.inputs import (
    Input,
    ParametersChanged,
    Speed,
    TargetsMade,
    UpdateTrained,
)
from psyche_p2p.node.jobs.trainer_client import TrainerFailed, TrainerLost
from psyche_p2p.training.ipc import messages
from psyche_p2p.wire import Commitment, SignedCommitment, Verdict
from psyche_p2p.wire.requests import ParameterOffer
from tests.support.coordinator.closing import head
from tests.support.coordinator.world import param_roots
from tests.support.node.scheduler import (
    BLOB,
    PAYLOAD,
    Harness,
    commit,
    train,
)


def changes(dispatched: Iterable[Input | events.Event]) -> list[tuple[int, bool]]:
    """List each reported round count, and whether roots came with it."""
    found = [message for message in dispatched if isinstance(message, ParametersChanged)]
    return [(change.applied, bool(change.roots)) for change in found]


# In step with the log


def test_closed_rounds_are_applied_first_and_roots_are_reported(
    tmp_path: Path,
) -> None:
    harness = Harness(tmp_path, closed=2)
    harness.work(Evaluate(is_last=False))
    assert harness.command_types()[:3] == [messages.Apply, messages.Apply, messages.Save]
    last = [message for message in harness.dispatched if isinstance(message, ParametersChanged)][-1]
    assert last.applied == 2
    assert last.roots == {index: param_roots(index) for index in range(3)}


def test_apply_overlaps_training_and_training_jobs_are_serial(
    tmp_path: Path,
) -> None:
    harness = Harness(tmp_path)
    harness.is_slow = True

    async def act() -> None:
        harness.scheduler.perform(train(harness))
        await harness.trains.wait()
        harness.close_rounds(1)
        harness.scheduler.perform(ApplyRounds())
        harness.scheduler.perform(train(harness))

    harness.play(act)
    assert harness.command_types() == [
        messages.ComputeUpdate,
        messages.Apply,
        messages.ComputeUpdate,
    ]
    kinds = [
        type(message)
        for message in harness.dispatched
        if isinstance(message, events.Applied | UpdateTrained)
    ]
    assert kinds == [events.Applied, UpdateTrained, UpdateTrained]


def test_diverged_weights_are_replaced_from_peers(tmp_path: Path) -> None:
    harness = Harness(tmp_path, closed=2, fetched=2)
    harness.work(ReplaceParameters(), ApplyRounds())
    assert harness.command_types() == [messages.Apply, messages.Apply, messages.Load]
    assert changes(harness.dispatched)[-1] == (2, True)


def test_crashed_trainer_is_restored_and_its_batch_retried(tmp_path: Path) -> None:
    harness = Harness(tmp_path, closed=1)

    async def act() -> None:
        harness.errors = [TrainerLost("signal 9")]
        harness.commands.clear()
        harness.dispatched.clear()
        harness.scheduler.perform(train(harness))

    harness.play(act)
    assert harness.command_types() == [
        messages.ComputeUpdate,
        messages.Apply,
        messages.ComputeUpdate,
    ]
    assert (1, False) in changes(harness.dispatched), "no roots are reported during recovery"
    assert changes(harness.dispatched)[-1] == (1, True)
    assert sum(isinstance(message, UpdateTrained) for message in harness.dispatched) == 1


def test_second_crash_is_also_restored_before_training(tmp_path: Path) -> None:
    harness = Harness(tmp_path, closed=1)

    async def act() -> None:
        harness.errors = [TrainerLost("signal 9"), None, TrainerLost("signal 9")]
        harness.commands.clear()
        harness.scheduler.perform(train(harness))
        harness.scheduler.perform(train(harness))

    harness.play(act)
    again = [messages.Apply, messages.ComputeUpdate]
    assert harness.command_types() == [
        messages.ComputeUpdate,
        *again,
        *again,
        messages.ComputeUpdate,
    ]


def test_round_is_not_applied_to_a_restarted_trainer_without_weights(
    tmp_path: Path,
) -> None:
    """Only the training job saw the crash."""
    harness = Harness(tmp_path, closed=1)

    async def act() -> None:
        harness.updates_come.clear()
        harness.wants_updates.clear()
        harness.close_rounds(1)
        harness.commands.clear()
        harness.scheduler.perform(ApplyRounds())
        await harness.wants_updates.wait()
        harness.restarts += 1
        harness.updates_come.set()

    harness.play(act)
    assert [
        command.closed.round for command in harness.commands if isinstance(command, messages.Apply)
    ] == [0, 1]


@pytest.mark.parametrize("failure", ["failed", "unavailable"])
def test_failed_job_does_not_end_later_jobs(tmp_path: Path, failure: str) -> None:
    harness = Harness(tmp_path)
    failed = messages.Failed("ComputeUpdate", "the targets are no good", "", int(ExitCode.INVALID))
    error = TrainerFailed(failed) if failure == "failed" else Unavailable("no peer has it")

    async def act() -> None:
        harness.errors = [error]
        harness.scheduler.perform(train(harness))
        harness.scheduler.perform(train(harness))

    harness.play(act)
    assert sum(isinstance(message, UpdateTrained) for message in harness.dispatched) == (
        1 if failure == "failed" else 2
    )


def test_wait_for_weights_is_logged_once_per_cause(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    """A peer may try again each second for hours."""
    caplog.set_level("DEBUG", "psyche_p2p")
    monkeypatch.setattr("psyche_p2p.node.jobs.weights._RETRY_S", 0.0)
    harness = Harness(tmp_path, closed=2, fetched=2)
    harness.errors = [None, None, *[Unavailable("no peer has any")] * 3, StorageError("no room")]
    harness.work(ReplaceParameters(), ApplyRounds())
    assert changes(harness.dispatched)[-1] == (2, True)
    dispatched = [
        record for record in caplog.records if record.message == "waiting for the parameters"
    ]
    assert [vars(record)["fields"]["cause"] for record in dispatched] == [
        "no peer has any",
        "no room",
    ]


# Updates and targets


def predict_accepted(folder: Path, index: int, trainer: PeerId) -> BlobHash:
    """Return the hash of the update that the log will have of a trainer."""
    twin = Harness(folder, closed=index + 1)
    closed = twin.history.round(RoundIndex(index))
    assert closed is not None
    return next(blob.blob_hash for blob in closed.accepted if blob.trainer == trainer)


@pytest.mark.parametrize("is_accepted", [True, False])
def test_trainer_looks_ahead_with_its_last_update_unless_the_log_omits_that(
    tmp_path: Path, is_accepted: bool
) -> None:
    harness = Harness(tmp_path)
    slot = head(harness.world).slots[0]
    harness.blob = predict_accepted(tmp_path / "twin", 1, slot.trainer)
    if not is_accepted:
        slot = replace(slot, trainer=PeerId("of whom no round has any work"))

    async def act() -> None:
        for opened in harness.world.state.open_rounds:
            harness.scheduler.perform(replace(train(harness), opened=opened, slot=slot))
        await harness.scheduler.drain()
        harness.close_rounds(2)
        harness.scheduler.perform(replace(train(harness), slot=slot))

    harness.play(act)
    asked = [command for command in harness.commands if isinstance(command, messages.ComputeUpdate)]
    assert [command.previous is not None for command in asked] == [False, True, is_accepted]


@pytest.mark.parametrize("is_first_lost", [False, True])
def test_next_round_trains_while_an_update_is_stored_and_is_dropped_with_it(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, is_first_lost: bool
) -> None:
    """A full disk refuses the first update's pin, so it is computed again, with another hash."""
    harness = Harness(tmp_path)
    has_second_begun = asyncio.Event()
    blobs = (BlobHash(bytes([number]) * 32) for number in range(9))
    first_blob = next(blobs)

    async def ask(command: messages.ComputeUpdate, on_computed: Any) -> messages.UpdateStored:
        is_first = not harness.commands
        harness.commands.append(command)
        on_computed(messages.Computed(needs_previous=command.previous is not None))
        if is_first:
            await has_second_begun.wait()
        else:
            has_second_begun.set()
            await asyncio.sleep(0)  # responses keep their order
        made = replace(commit(command), blob_hash=first_blob if is_first else next(blobs))
        previous = None if command.previous is None else first_blob
        return messages.UpdateStored(
            made, 2.5, 600, 2.0, messages.Measured(1, 1), previous=previous
        )

    def keep_own(commitment: Commitment) -> None:
        if is_first_lost and commitment.blob_hash == first_blob:
            raise StorageError("no room")

    async def act() -> None:
        monkeypatch.setattr(harness, "ask", ask)
        monkeypatch.setattr(harness, "keep_own", keep_own)
        for opened in harness.world.state.open_rounds:
            harness.scheduler.perform(replace(train(harness), opened=opened))
        await asyncio.wait_for(has_second_begun.wait(), 60)

    harness.play(act)
    second = harness.commands[1]
    assert isinstance(second, messages.ComputeUpdate)
    assert second.previous == messages.Previous(None, head(harness.world).learning_rate_bits)
    sent = [each.commitment for each in harness.dispatched if isinstance(each, UpdateTrained)]
    assert [each.round for each in sent] == ([0] if is_first_lost else [0, 1])
    assert (sent[0].blob_hash != first_blob) == is_first_lost


def rebasing(harness: Harness) -> Train:
    """Return the training of the second open round, as if it had further steps after its early."""
    opened = replace(harness.world.state.open_rounds[1], local_steps=4)
    assert opened.lookahead is not None
    return replace(train(harness), opened=opened)


@pytest.mark.parametrize("is_own_accepted", [True, False])
def test_round_is_sent_again_after_its_predecessor_with_the_update_that_the_log_has(
    tmp_path: Path, is_own_accepted: bool
) -> None:
    """The log always has an update of this trainer, but perhaps one from before a restart."""
    harness = Harness(tmp_path)
    first = train(harness)
    if is_own_accepted:
        harness.blob = predict_accepted(tmp_path / "twin", 0, first.slot.trainer)

    async def act() -> None:
        harness.scheduler.perform(first)
        harness.scheduler.perform(rebasing(harness))
        await harness.scheduler.drain()
        harness.close_rounds(1)
        for _ in range(2):
            harness.scheduler.perform(ApplyRounds())

    harness.play(act)
    _, early, applied, late = harness.commands
    assert isinstance(applied, messages.Apply)
    assert isinstance(early, messages.ComputeUpdate)
    assert isinstance(late, messages.ComputeUpdate)
    assert early.previous == messages.Previous(harness.blob, first.opened.learning_rate_bits)
    assert (late.round, late.previous) == (1, early.previous if is_own_accepted else None)
    sent = [each.commitment for each in harness.dispatched if isinstance(each, UpdateTrained)]
    assert [each.round for each in sent] == [0, 1]


def test_early_steps_are_skipped_if_the_predecessor_closes_before_their_turn(
    tmp_path: Path,
) -> None:
    harness = Harness(tmp_path)

    async def act() -> None:
        harness.scheduler.perform(rebasing(harness))
        harness.close_rounds(1)
        harness.scheduler.perform(ApplyRounds())

    harness.play(act)
    assert harness.command_types() == [messages.Apply, messages.ComputeUpdate]


def test_trained_batch_is_committed_with_its_throughput(tmp_path: Path) -> None:
    harness = Harness(tmp_path)
    batch = head(harness.world).slots[0].batch
    declared = Commitment(harness.world.state.epoch, RoundIndex(0), batch, PAYLOAD, 9, PAYLOAD, 0)
    targets_commitment = SignedCommitment(declared, Signature(bytes(64)))
    asked = replace(
        train(harness),
        targets_commitment=targets_commitment,
        opened=replace(head(harness.world), local_steps=4, bits=3),
    )
    harness.work(asked)
    (command,) = harness.commands
    assert isinstance(command, messages.ComputeUpdate)
    assert command == messages.ComputeUpdate(
        epoch=asked.epoch,
        round=asked.opened.round,
        batch=batch,
        learning_rate_bits=asked.opened.learning_rate_bits,
        teacher=asked.slot.teacher,
        targets_commitment=targets_commitment,
        local_steps=4,
        bits=3,
        upcoming=command.upcoming,  # tests/scenarios/test_speeds.py checks it
    )
    commitment = Commitment(asked.epoch, RoundIndex(0), batch, BLOB, 1000, PAYLOAD, 400)
    assert harness.dispatched[-3:] == [
        events.Trained(0, batch.start, batch.size, 2.5, 600, 2.0),
        Speed(400, 500),
        UpdateTrained(commitment),
    ]


def test_benchmark_goes_to_the_member_and_is_never_zero(tmp_path: Path) -> None:
    harness = Harness(tmp_path)

    async def measure() -> None:
        harness.scheduler.measure()

    harness.play(measure)
    assert harness.dispatched[-1] == Speed(1, 3000)


def test_targets_are_committed(tmp_path: Path) -> None:
    harness = Harness(tmp_path)
    batch = head(harness.world).slots[0].batch
    harness.work(MakeTargets(harness.world.state.epoch, RoundIndex(0), batch))
    commitment = Commitment(harness.world.state.epoch, RoundIndex(0), batch, BLOB, 1000, PAYLOAD, 0)
    assert harness.dispatched[-1] == TargetsMade(commitment)


def test_urgent_audit_alternates_with_own_work(tmp_path: Path) -> None:
    """The fake trainer never finishes the replay."""
    harness = Harness(tmp_path, closed=2)
    peer = min(member.peer for member in harness.world.state.members)
    opened = harness.world.state.open_rounds

    async def act() -> None:
        harness.own = (ParameterOffer(Tier(0), RoundIndex(0), BLOB, 1),)
        harness.scheduler.perform(AuditAtOnce(peer, Verdict(peer, RoundIndex(0), Tier(0))))
        for own in opened:
            harness.replays.clear()
            harness.scheduler.perform(Train(harness.world.state.epoch, own, own.slots[0], None))
            await asyncio.wait_for(harness.replays.wait(), 60)

    harness.play(act)
    turns = [messages.ComputeUpdate, messages.Reexecute]
    assert [kind for kind in harness.command_types() if kind in turns] == 2 * turns


def test_nothing_is_computed_for_a_closed_round(tmp_path: Path) -> None:
    harness = Harness(tmp_path)
    asked = train(harness)
    teach = MakeTargets(asked.epoch, asked.opened.round, asked.slot.batch)
    harness.close_rounds(1)
    harness.work(asked, teach)
    assert harness.command_types() == [messages.Apply]


# Work that is skipped to keep up with the run


@pytest.mark.slow
@pytest.mark.parametrize(
    ("lag", "is_last", "is_done"), [(0, False, True), (3, False, False), (3, True, True)]
)
def test_lagging_peer_saves_and_evaluates_only_at_the_runs_end(
    tmp_path: Path, lag: int, is_last: bool, is_done: bool
) -> None:
    harness = Harness(tmp_path, closed=2, heldout=1)

    async def act() -> None:
        harness.close_rounds(lag)
        harness.commands.clear()
        harness.scheduler.perform(Evaluate(is_last))

    harness.play(act)
    kinds = [kind for kind, _ in groupby(harness.command_types())]
    assert kinds == ([messages.Save, messages.Evaluate] if is_done else [])


def test_stopping_peer_saves_its_weights_while_a_round_is_in_training(tmp_path: Path) -> None:
    harness = Harness(tmp_path, closed=2)
    harness.is_slow = True

    async def act() -> None:
        harness.has_applied.clear()
        harness.scheduler.perform(train(harness))
        await harness.trains.wait()
        assert await harness.scheduler.results.save_now() == (2, tmp_path / ".stopped")
        harness.has_applied.set()

    harness.play(act)


def test_result_stays_in_place_when_the_log_reaches_its_round_afterwards(tmp_path: Path) -> None:
    """A stopping peer follows the log for a moment longer, and exports its result only then."""
    harness = Harness(tmp_path, closed=2)
    results = harness.scheduler.results

    async def act() -> None:
        harness.close_rounds(1, is_disputed=True)
        harness.scheduler.perform(ApplyRounds())
        await harness.scheduler.drain()
        await results.save_checkpoint()
        place = results.checkpoints.unproven_place(RoundIndex(3))
        place.mkdir()
        assert await results.save_now(freezes=True) == (3, place)
        harness.close_rounds(2)
        await results.checkpoints.settle()
        assert place.is_dir()

    harness.play(act)


def test_untrained_weights_are_no_result(tmp_path: Path) -> None:
    harness = Harness(tmp_path)

    async def act() -> None:
        assert await harness.scheduler.results.save_now() is None

    harness.play(act)


def test_initial_weights_are_evaluated_once_the_first_round_opens(tmp_path: Path) -> None:
    """Until then, nothing delays the snapshot that a joining peer waits for."""
    harness = Harness(tmp_path, heldout=1)
    harness.has_initial = False
    harness.work(StoreParameters(frozenset()), train(harness), train(harness))
    kinds = [kind for kind, _ in groupby(harness.command_types())]
    assert kinds == [messages.Snapshot, messages.Evaluate, messages.ComputeUpdate]


def test_text_is_generated_only_on_request(tmp_path: Path) -> None:
    harness = Harness(tmp_path, closed=3, heldout=1)

    async def act() -> None:
        harness.scheduler.perform(Evaluate(is_last=False))
        await harness.scheduler.drain()
        assert messages.Generate not in harness.command_types()
        harness.scheduler.request_sample()
        harness.scheduler.request_sample()

    harness.play(act)
    samples = [event for event in harness.dispatched if isinstance(event, events.Sampled)]
    assert samples == [events.Sampled(3, harness.world.state.trained_tokens, "a", "b")]


@pytest.mark.slow
def test_requested_snapshots_are_limited_to_a_share_of_the_time(
    tmp_path: Path,
) -> None:
    harness = Harness(tmp_path, closed=11)
    harness.snapshot_s, harness.wanted = 3600.0, frozenset({Tier(0), Tier(1)})
    harness.work(ApplyRounds())
    made = [
        (command.param_round, command.tier)
        for command in harness.commands
        if isinstance(command, messages.Snapshot)
    ]
    assert sorted(made) == [(1, 0), (1, 1)], "of both tiers at once, and then no more"


@pytest.mark.slow
@pytest.mark.parametrize(("apply_s", "rounds"), [(1.0, []), (25.0, [3, 6])])
def test_snapshot_between_points_is_taken_only_if_a_restart_would_be_long(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, apply_s: float, rounds: list[int]
) -> None:
    harness = Harness(tmp_path, closed=8)
    harness.apply_s = apply_s
    monkeypatch.setattr(harness.store, "has", lambda _: True)  # so it skips no round
    harness.work(ApplyRounds(), StoreParameters(frozenset()))
    assert [offer.param_round for offer in harness.snapshots] == rounds


@pytest.mark.slow
def test_every_rewind_point_gets_a_snapshot_however_slow_that_is(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    harness = Harness(tmp_path)
    harness.snapshot_s, harness.has_initial = 3600.0, False
    monkeypatch.setattr(harness.store, "has", lambda _: True)  # so it skips no round

    async def act() -> None:
        harness.close_rounds(LONGEST.point_rounds)
        harness.scheduler.perform(ApplyRounds())

    harness.play(act)
    assert [offer.param_round for offer in harness.snapshots] == [0, LONGEST.point_rounds]


@pytest.mark.slow
def test_snapshot_is_kept_until_the_log_agrees_on_the_next(tmp_path: Path) -> None:
    """If holders disagree on later weights, a recount starts from it."""
    harness = Harness(tmp_path)
    harness.wanted = frozenset({Tier(1)})

    kept: list[list[int]] = []

    async def act() -> None:
        for rounds, is_disputed in ((5, False), (9, True), (2, False)):
            harness.close_rounds(rounds, is_disputed=is_disputed)
            harness.scheduler.perform(ApplyRounds())
            await harness.scheduler.drain()
            kept.append([offer.param_round for offer in harness.snapshots])

    harness.play(act)
    assert kept == [[1, 2, 4], [1, 2, 4, 6], [1, 2, 4, 16]], "round 6 can never be verified"


@pytest.mark.slow
def test_rounds_go_on_beside_a_snapshot_but_a_search_for_it_waits(tmp_path: Path) -> None:
    """Rewinds and audits search with `find_own`."""
    harness = Harness(tmp_path, closed=LONGEST.point_rounds - 1)
    point = ParameterOffer(Tier(0), RoundIndex(LONGEST.point_rounds), BLOB, 1)

    async def act() -> None:
        harness.disk_is_free.clear()
        harness.commands.clear()
        harness.close_rounds(2)
        harness.scheduler.perform(ApplyRounds())
        harness.scheduler.perform(train(harness))
        await asyncio.wait_for(harness.trains.wait(), 60)
        assert point not in harness.snapshots, "it is offered only once it is stored"
        search = asyncio.create_task(harness.scheduler._snapshots.find_own(lambda _: True))
        await asyncio.sleep(0)
        harness.own = (point,)
        harness.disk_is_free.set()
        assert await search == point

    harness.play(act)
    in_order = [messages.Apply, messages.Snapshot, messages.Apply, messages.ComputeUpdate]
    assert harness.command_types() == in_order
    assert point in harness.snapshots


def test_crash_that_only_a_snapshot_saw_is_restored_before_training(tmp_path: Path) -> None:
    harness = Harness(tmp_path)

    async def act() -> None:
        harness.wanted = frozenset({Tier(1)})
        harness.errors = [None, TrainerLost("signal 9")]
        harness.close_rounds(1)
        harness.scheduler.perform(ApplyRounds())
        harness.scheduler.perform(train(harness))

    harness.play(act)
    assert harness.command_types() == [
        *2 * [messages.Apply, messages.Snapshot],
        messages.ComputeUpdate,
    ]
