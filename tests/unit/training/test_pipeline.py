"""An update is stored beside the next round's passes, and is announced only once it is durable."""

import queue
import threading
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from psyche_p2p.blobs import BlobStore, SealedBlob, check_blob
from psyche_p2p.codec import Quantized
from psyche_p2p.common.errors import StorageError
from psyche_p2p.common.ids import BlobHash
from psyche_p2p.config import RunConfig
from psyche_p2p.training import replicator, step
from psyche_p2p.training.audits.replay import AuditExecutor
from psyche_p2p.training.dispatcher import CommandDispatcher
from psyche_p2p.training.ipc.messages import (
    Computed,
    Failed,
    Paused,
    Previous,
    RoundApplied,
    Snapshot,
    UpdateStored,
)
from tests.support.blobs.store import list_blobs
from tests.support.training.messages import close_round
from tests.unit.training.test_distillation import BITS
from tests.unit.training.test_step import make_command, make_config, open_trainer

CONFIG = make_config("adamw")
FIRST = make_command(CONFIG, 0)
SECOND = make_command(CONFIG, 1, previous=Previous(None, BITS))


class SlowDisk:
    """A trainer behind its dispatcher, whose first write waits for `release`."""

    def __init__(
        self,
        folder: Path,
        monkeypatch: pytest.MonkeyPatch,
        *,
        is_full: bool,
        config: RunConfig = CONFIG,
    ) -> None:
        trainer = open_trainer(folder, config)
        self.store = trainer._state.store
        self.release = threading.Event()
        self._is_full = is_full
        self._events = queue.SimpleQueue[Any]()
        monkeypatch.setattr(self.store, "add", self._add)
        audits = AuditExecutor(trainer._state)
        self.submit = CommandDispatcher(trainer, audits, self._events.put).submit

    def receive(self) -> Any:
        return self._events.get(timeout=60)

    def _add(self, sealed: SealedBlob) -> BlobHash:
        assert self.release.wait(60)
        if self._is_full:
            self._is_full = False
            raise StorageError("no room")
        return BlobStore.add(self.store, sealed)


def test_next_update_is_computed_from_memory_before_the_last_is_stored(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    trainer = SlowDisk(tmp_path, monkeypatch, is_full=False)
    with monkeypatch.context() as patch:
        patch.delattr(step, "read_update")
        for command, needs_previous in ((FIRST, False), (SECOND, True)):
            trainer.submit(command)
            assert trainer.receive() == Computed(needs_previous)
    assert list_blobs(trainer.store) == []
    trainer.release.set()
    first, second = trainer.receive(), trainer.receive()
    assert second.previous == first.commitment.blob_hash
    # An auditor has only the blob, and must get the same weights from it.
    from_blob = replace(SECOND, previous=Previous(second.previous, BITS))
    assert open_trainer(tmp_path, CONFIG).train(from_blob).commitment == second.commitment


@pytest.mark.parametrize("is_full", [False, True])
def test_early_steps_begin_before_the_last_update_is_stored_and_its_loss_costs_no_round(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, is_full: bool
) -> None:
    config = make_config("muloco")
    first = make_command(config, 0)
    second = make_command(config, 1, previous=Previous(None, BITS))
    trainer = SlowDisk(tmp_path, monkeypatch, is_full=is_full, config=config)
    trainer.submit(first)
    assert isinstance(trainer.receive(), Computed)
    trainer.submit(second)
    trainer.release.set()
    stored = trainer.receive()
    assert (type(stored), trainer.receive()) == (Failed if is_full else UpdateStored, Paused())

    published = None if is_full else stored.commitment.blob_hash
    trainer.submit(close_round(first) if is_full else close_round(first, stored))
    trainer.submit(replace(second, previous=published and Previous(published, BITS)))
    responses = [trainer.receive() for _ in range(3)]
    assert [type(each) for each in responses] == [RoundApplied, Computed, UpdateStored]
    assert responses[-1].previous == published


def test_full_disk_drops_an_update_and_the_one_that_looked_ahead_by_it(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    trainer = SlowDisk(tmp_path, monkeypatch, is_full=True)
    for command in (FIRST, SECOND):
        trainer.submit(command)
        assert isinstance(trainer.receive(), Computed)
    trainer.release.set()
    assert [type(trainer.receive()) for _ in range(2)] == [Failed, Failed]
    assert list_blobs(trainer.store) == []
    trainer.submit(replace(SECOND, previous=None))
    assert [type(trainer.receive()) for _ in range(2)] == [Computed, UpdateStored]


def test_restarted_trainer_does_not_look_ahead_by_an_update_that_it_has_lost(
    tmp_path: Path,
) -> None:
    assert not open_trainer(tmp_path, CONFIG).train(SECOND).commitment.needs_previous


def test_steps_that_were_slowed_are_never_stated(tmp_path: Path) -> None:
    pipeline = open_trainer(tmp_path, CONFIG).pipeline
    stated_s = [pipeline.estimate_step_s(SECOND, seconds) for seconds in (0.3, 0.1, *[0.25] * 99)]
    assert stated_s == [0.3, *[0.1] * 100]
    assert pipeline.estimate_step_s(FIRST, 0.25) == 0.25, "no round was applied beside it"


def test_snapshot_keeps_its_round_while_later_ones_are_applied_and_trained(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    trainer = SlowDisk(tmp_path, monkeypatch, is_full=False)
    other = open_trainer(tmp_path, CONFIG)
    trainer.submit(Snapshot(0, 0, in_background=True))
    trainer.submit(close_round(FIRST, other.train(FIRST)))
    assert isinstance(trainer.receive(), RoundApplied)
    trainer.submit(SECOND)
    assert isinstance(trainer.receive(), Computed)
    trainer.release.set()
    responses = [trainer.receive(), trainer.receive()]
    (offer,) = (each.offer for each in responses if not isinstance(each, UpdateStored))
    assert check_blob(trainer.store, offer.blob_hash)
    assert offer == other.snapshot(Snapshot(0, 0)).offer


def test_snapshot_without_memory_for_a_copy_ends_before_the_next_command(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    trainer = open_trainer(tmp_path, CONFIG)
    monkeypatch.setattr(replicator, "has_spare_ram", lambda _: False)
    assert trainer.start_snapshot(Snapshot(0, 0, in_background=True), lambda _: None).done()


def test_full_disk_fails_a_snapshot_in_the_background(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    trainer = SlowDisk(tmp_path, monkeypatch, is_full=True)
    trainer.release.set()
    trainer.submit(Snapshot(0, 0, in_background=True))
    assert trainer.receive() == Failed.by("Snapshot", StorageError("no room"))


@pytest.mark.parametrize("bits", [1, 2, 4, 8])
@pytest.mark.slow
def test_own_update_gives_the_same_step_without_a_second_hash_or_decoding(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, bits: int
) -> None:
    trainer = open_trainer(tmp_path, CONFIG)
    monkeypatch.delattr("psyche_p2p.blobs.partial.is_chunk")
    first = replace(FIRST, bits=bits)
    closed = close_round(first, trainer.train(first))
    trainer.train(SECOND)
    from_blob = open_trainer(tmp_path, CONFIG).apply(closed).roots
    monkeypatch.delattr(Quantized, "decode")
    assert trainer.apply(closed).roots == from_blob
