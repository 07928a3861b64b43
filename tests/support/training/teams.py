"""Trainers with several processes, the first of which is the test's own."""

from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from lab.trainer.audited_run import replay_in_turns

from psyche_p2p.blobs import read_layout
from psyche_p2p.codec import VectorLayout
from psyche_p2p.common.ids import BatchInterval
from psyche_p2p.config import RunConfig, canonical_bytes
from psyche_p2p.crypto.identity import Identity
from psyche_p2p.data.manifest import Manifest
from psyche_p2p.data.samples import Samples, SampleSource, without_prediction
from psyche_p2p.model.spec.schema import parameter_shapes
from psyche_p2p.optim.optimizer import Vector
from psyche_p2p.training.audits.replay import AuditExecutor
from psyche_p2p.training.ipc.messages import (
    ComputeUpdate,
    Reexecuted,
    Setup,
    Snapshot,
    UpdateStored,
    Work,
)
from psyche_p2p.training.ipc.rounds import read_update
from psyche_p2p.training.ranks.leader import launch_ranks
from psyche_p2p.training.state import open_training_state
from psyche_p2p.training.trainer import Trainer
from tests.support.training.messages import close_round

PEER = Identity.from_seed(b"s" * 32).peer_id
SAME_UPDATE = 0.01
"""The `measure_difference` of updates of 8 bits that differ in a few roundings."""


def make_setup(folder: Path, config: RunConfig, tier: int, **given: Any) -> Setup:
    """Build the setup of a trainer; all trainers in `folder` share one store."""
    return Setup(
        config=canonical_bytes(config).decode(),
        store=str(folder / "store"),
        store_bytes=1 << 30,
        tier=tier,
        **{"peer": PEER, "device": "cpu", "threads": 1, **given},
    )


class UnevenlyMasked:
    """A sample source with uneven loss masks, from no labels to all."""

    _KEPT = (32, 0, 20, 7, 31, 13)

    def __init__(self, samples: SampleSource) -> None:
        self._samples = samples

    @property
    def manifest(self) -> Manifest:
        return self._samples.manifest

    @property
    def heldout_count(self) -> int:
        return self._samples.heldout_count

    def train_samples(self, batch: BatchInterval) -> Samples:
        return self._masked(self._samples.train_samples(batch))

    def heldout_samples(self, start: int, count: int) -> Samples:
        return self._masked(self._samples.heldout_samples(start, count))

    def prefetch(self, batch: BatchInterval) -> None:
        self._samples.prefetch(batch)

    def _masked(self, samples: Samples) -> Samples:
        kept = np.resize(self._KEPT, len(samples))
        is_masked = np.arange(samples.shape[1]) > kept[:, None]
        return np.where(is_masked, without_prediction(samples), samples)


@contextmanager
def trainer_on(
    device: str,
    folder: Path,
    config: RunConfig,
    *,
    tier: int,
    micro_batch: int = 64,
    is_masked: bool = False,
    data_dir: Path | None = None,
) -> Iterator[Trainer]:
    """Yield a trainer, with further ranks if `device` names several."""
    given = {"device": device, "micro_batch": micro_batch, "data_dir": data_dir}
    setup = make_setup(folder, config, tier, **given)
    lost: list[str] = []
    with ExitStack() as stack:
        state = open_training_state(setup, launch=launch_ranks(setup, stack, lost.append))
        if is_masked:
            state = replace(state, samples=UnevenlyMasked(state.samples))
        yield Trainer(state, lambda _: None)
    assert not lost


def compare_rounds(
    team: Trainer, single: Trainer, commands: Sequence[ComputeUpdate]
) -> list[tuple[UpdateStored, UpdateStored]]:
    """Assert that ranks train like one process, and that their first round passes its audit."""
    results: list[tuple[UpdateStored, UpdateStored]] = []
    for command in commands:
        ours, theirs = team.train(command), single.train(command)
        assert ours.loss == pytest.approx(theirs.loss, rel=1e-4)
        assert measure_difference(single, ours, theirs) < SAME_UPDATE, command.round
        assert results or audit_round(single, command, ours).outcome != "fail"
        closed = close_round(command, ours)
        assert team.apply(closed).roots == single.apply(closed).roots
        results.append((ours, theirs))
    return results


def audit_round(auditor: Trainer, command: ComputeUpdate, trained: UpdateStored) -> Reexecuted:
    """Re-execute the round that the auditor would apply next."""
    snapshot = auditor.snapshot(Snapshot(command.round, auditor._state.tier)).offer.blob_hash
    closed = close_round(command, trained).closed
    work = Work(command.epoch, closed, closed.accepted[0], snapshot)
    return replay_in_turns(AuditExecutor(auditor._state), work, auditor.gradients.precision)


def read_values(reader: Trainer, trained: UpdateStored) -> dict[str, Vector]:
    """Decode an update in the reader's store."""
    config, store, blob = reader._state.config, reader._state.store, trained.commitment.blob_hash
    tier = read_layout(store.read(blob)).header.tier
    parts = [s.unpack(part.expand(), tier) for s, part in read_update(config, store, blob)]
    return VectorLayout.of(parameter_shapes(config.model, tier)).split(np.concatenate(parts))


def measure_difference(reader: Trainer, first: UpdateStored, second: UpdateStored) -> float:
    """Return the distance between two updates, relative to the length of the second."""
    first_n, second_n = (
        np.concatenate([*read_values(reader, trained).values()], axis=None)
        for trained in (first, second)
    )
    return float(np.linalg.norm(first_n - second_n) / np.linalg.norm(second_n))
