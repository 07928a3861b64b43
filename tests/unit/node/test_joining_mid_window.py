"""A peer that joins or restarts between two optimizer resets reaches the run's parameter root.

Schedulers, trainers, snapshots and their verification are real; consensus and transfers are not.
"""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

import pytest
from lab.trainer.commands import make_train

from psyche_p2p.blobs import BlobStore
from psyche_p2p.coordinator.state.schedule import learning_rate_to_bits
from psyche_p2p.ids import BatchInterval, RoundIndex, Tier
from psyche_p2p.member.inputs import ParametersChanged, Roots
from psyche_p2p.node.training.snapshots import find_parameters_fault
from psyche_p2p.train.ipc import messages
from psyche_p2p.train.state import open_training_state
from psyche_p2p.train.trainer import Trainer
from psyche_p2p.wire import AttestedBlob
from psyche_p2p.wire.records import ClosedRound
from psyche_p2p.wire.requests import ParameterOffer
from tests.support.coordinator.world import identity
from tests.support.train.teams import make_setup
from tests.unit.node.test_scheduler import Harness
from tests.unit.train.test_distillation import config_with

CONFIG = config_with(distillation={"enabled": False}, optimizer={"local_steps": 2})
BITS = learning_rate_to_bits(1.2e-2)
SAMPLES = (9, 4, 1)
STRETCHES = (2, 2, 2, 2, 2, 1, 1)
JOIN_ROUND = RoundIndex(4)
Log = list[tuple[ClosedRound, Roots]]


def open_trainer(folder: Path, number: int, tier: int) -> Trainer:
    setup = make_setup(folder, CONFIG, tier, peer=identity(number).peer_id)
    return Trainer(open_training_state(setup), lambda _: None)


def train_run(folder: Path) -> Log:
    """Train with unequal batches; in odd rounds a fourth trainer misses its slot."""
    trainers, log = [open_trainer(folder, number, 0) for number in range(len(SAMPLES))], Log()
    for index, stretch in enumerate(STRETCHES):
        accepted, missing = [], index % 2 * 5
        for number, (trainer, size) in enumerate(zip(trainers, SAMPLES, strict=True)):
            start = 100 * index + 10 * number
            command = make_train(index, start, start + size, BITS, stretch=stretch)
            blob = trainer.train(command).commitment.blob_hash
            batch = BatchInterval(start, start + size)
            accepted.append(AttestedBlob(batch, identity(number).peer_id, blob, blob))
        closed = ClosedRound(
            RoundIndex(index), BITS, stretch, tuple(accepted), missing_samples=missing
        )
        (roots,) = {trainer.apply(messages.Apply(closed)).roots for trainer in trainers}
        log.append((closed, roots))
    return log


class Peer(Harness):
    """A scheduler with a real trainer, which has not trained in any of the log's rounds."""

    def __init__(self, folder: Path, tier: int, log: Log, offered: ParameterOffer | None) -> None:
        self.tier, self._offered = Tier(tier), offered
        super().__init__(folder)
        self._trainer = open_trainer(folder, 9, tier)
        self._store = BlobStore.open(folder / "store", 1 << 30)
        for closed, roots in log:
            while self.world.state.closed_count <= closed.round:
                assert self.world.step()
            state = replace(self.world.state, closed_rounds=(closed,), param_roots=roots)
            self.history.on_state(replace(state, param_round=RoundIndex(closed.round + 1)))

    def catch_up(self) -> Roots:
        self.work()
        *_, last = (change for change in self.dispatched if isinstance(change, ParametersChanged))
        return last.roots[last.applied]

    async def ask(self, command: messages.Command) -> messages.Event:
        self.commands.append(command)
        if isinstance(command, messages.Apply):
            return self._trainer.apply(command)
        if isinstance(command, messages.Load):
            return self._trainer.load(command)
        assert isinstance(command, messages.Snapshot)
        return self._trainer.snapshot(command)

    async def fetch(self) -> ParameterOffer:
        assert self._offered is not None
        assert self.find_fault(self._offered) is None
        return self._offered

    def find_fault(self, offer: ParameterOffer) -> str | None:
        return find_parameters_fault(self._store, CONFIG, offer, self.history.agreed_roots)


@pytest.mark.slow
def test_snapshot_in_mid_window_and_the_later_rounds_give_the_runs_root(tmp_path: Path) -> None:
    assert len(STRETCHES) < CONFIG.optimizer.reset_interval_rounds
    log = train_run(tmp_path)
    _, expected = log[-1]
    member = Peer(tmp_path, 0, log, None)
    member.wanted = frozenset({Tier(0), Tier(1)})
    assert member.catch_up() == expected
    assert {offer.tier for offer in member.snapshots} == member.wanted
    for offer in member.snapshots:
        joiner = Peer(tmp_path, offer.tier, log, offer)
        joiner.history.forget_before(JOIN_ROUND)
        assert joiner.catch_up() == expected[: len(expected) - offer.tier]
        later = [messages.Apply] * (len(STRETCHES) - JOIN_ROUND)
        assert joiner.command_types() == [messages.Load, *later]
