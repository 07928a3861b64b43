"""Cheaters that work in a window's first round only, and try to end its audit without a verdict.

Each goes through the real trainer, auditor, audit runner and jury.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from pathlib import Path

import numpy as np
import pytest
from lab.trainer.commands import make_train

from psyche_p2p.blobs import read_layout, read_update
from psyche_p2p.codec import SignUpdate
from psyche_p2p.coordinator.audits import list_judges, make_judgements
from psyche_p2p.coordinator.state.require import require_account
from psyche_p2p.ids import BatchInterval, EpochIndex, RoundIndex, Tier
from psyche_p2p.member.effects import RepeatWork
from psyche_p2p.member.history import RoundHistory
from psyche_p2p.member.inputs import WorkRepeated
from psyche_p2p.model.nn import gradients
from psyche_p2p.node.training.audit_runner import AuditRunner, list_work
from psyche_p2p.node.training.audit_turns import AuditTurns
from psyche_p2p.train.audit import HONEST_DISTANCE, SAME, AuditExecutor
from psyche_p2p.train.ipc.messages import Reexecute, Reexecuted, ReplayStart, Snapshot
from psyche_p2p.train.state import TrainingState, open_training_state
from psyche_p2p.train.trainer import Trainer
from psyche_p2p.wire import AttestedBlob
from psyche_p2p.wire.records import ClosedRound
from psyche_p2p.wire.requests import ParameterOffer
from tests.support.train.teams import make_setup
from tests.unit.coordinator.test_audits import audit_of, audited
from tests.unit.train.test_audit import BITS, WINDOW
from tests.unit.train.test_distillation import config_with

SAMPLES = 2
FIRST = RoundIndex(0)


class Scene(RoundHistory):
    """A cheater's window, and the trainer process of its judges."""

    def __init__(self, folder: Path) -> None:
        super().__init__()
        self._folder, self._world = folder, audited(window=WINDOW)
        self._audit = audit_of(self._world)
        self._reset_interval_rounds = WINDOW
        self._epochs = {RoundIndex(index): EpochIndex(0) for index in range(WINDOW)}
        own = self.open_state(0)
        self._weights = Trainer(own, lambda _: None).snapshot(Snapshot(0, 0)).offer.blob_hash
        self._executor = AuditExecutor(own)
        self.restarts = 0
        self.results: list[Reexecuted] = []

    def open_state(self, tier: int) -> TrainingState:
        config = config_with(
            distillation={"enabled": False}, optimizer={"reset_interval_rounds": WINDOW}
        )
        return open_training_state(make_setup(self._folder, config, tier, peer=self._audit.peer))

    def submit(self, state: TrainingState, index: int, signs: SignUpdate) -> None:
        batch = BatchInterval(SAMPLES * index, SAMPLES * (index + 1))
        command = make_train(index, batch.start, batch.end, BITS)
        sealed = Trainer(state, lambda _: None).seal(command, signs, 1, 2.0)
        blob = state.store.add(sealed)
        work = AttestedBlob(batch, self._audit.peer, blob, sealed.header.payload_hash)
        self._rounds[RoundIndex(index)] = ClosedRound(RoundIndex(index), BITS, 1, (work,))

    def replay_first(self) -> Reexecuted:
        (work,) = list_work(self, self._audit.peer, FIRST, 1)
        return self._executor.reexecute(Reexecute(work, ReplayStart(self._weights, ())))

    async def ask(self, command: Reexecute) -> Reexecuted:
        self.results.append(self._executor.reexecute(command))
        return self.results[-1]

    def is_convicted(self) -> bool:
        """Audit the window, and give every judge's verdict to the log."""
        told: list[object] = []

        async def find(_first: RoundIndex) -> ParameterOffer:
            return ParameterOffer(Tier(0), FIRST, self._weights, 1)

        async def fetch(_closed: ClosedRound, _update: AttestedBlob) -> None:
            """Do nothing: there are no students."""

        async def run() -> None:
            turns = AuditTurns(lambda: None)
            runner = AuditRunner(self, self, find, fetch, lambda _: True, turns, told.append)
            runner.add(RepeatWork(self._audit, False, SAMPLES, due_round=100))
            running = asyncio.create_task(runner.run())
            await asyncio.sleep(0)  # enough, because nothing here waits
            assert running.cancel(), running.exception()

        asyncio.run(run())
        (verdict,) = (message.verdict for message in told if isinstance(message, WorkRepeated))
        world = self._world
        signed = [world.sign(judge, verdict) for judge in list_judges(world.state, self._audit)]
        world.decide(*make_judgements(world.state, signed))
        return require_account(world.state, self._audit.peer).failed_round is not None


def train_first(state: TrainingState) -> SignUpdate:
    made = Trainer(state, lambda _: None).train(make_train(0, 0, SAMPLES, BITS))
    return read_update(read_layout(state.store.read(made.commitment.blob_hash))).signs


def work_at_another_tier(scene: Scene) -> None:
    """The log forbids this, and the auditor does not rely on it."""
    state = scene.open_state(1)
    scene.submit(state, 0, train_first(state))


def work_into_doubt(scene: Scene) -> None:
    """Add the signs that nearly came about, until rounding neither explains nor excludes them."""
    state = scene.open_state(0)
    honest, residual = train_first(state), state.optimizer.state_dict().residual.numpy().copy()
    residual[honest.positions] = np.where(honest.down, -np.inf, np.inf)
    nearest, low, high = np.argsort(-np.abs(residual)), len(honest), 2 * len(honest) + 100
    while low < high:
        positions = np.sort(nearest[: (count := (low + high) // 2)])
        scene.submit(state, 0, SignUpdate(positions, residual[positions] < 0))
        result = scene.replay_first()
        distance = result.distance or 0.0
        if HONEST_DISTANCE < distance < 2 * HONEST_DISTANCE and result.differing > SAME:
            return
        low, high = (low, count) if distance > HONEST_DISTANCE else (count + 1, high)
    raise AssertionError("no update is doubtful")


@pytest.mark.parametrize("begin", [work_at_another_tier, work_into_doubt])
def test_noise_after_a_misleading_first_round_is_convicted(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, begin: Callable[[Scene], None]
) -> None:
    monkeypatch.setattr(gradients, "FLOAT32_PARAMETERS", 0)
    scene, rng = Scene(tmp_path), np.random.default_rng(0)
    begin(scene)
    state = scene.open_state(0)
    for index in range(1, WINDOW):
        positions = np.flatnonzero(rng.random(len(state.optimizer.state_dict().masters)) < 0.05)
        scene.submit(state, index, SignUpdate(positions, rng.random(len(positions)) < 0.5))
    assert scene.is_convicted()
    assert [result.is_same for result in scene.results] == [True, False]
