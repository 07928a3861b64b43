"""Trainers with several processes, the first of which is the test's own."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from lab.trainer.commands import make_apply

from psyche_p2p.blobs import read_layout
from psyche_p2p.config import RunConfig, canonical_bytes
from psyche_p2p.data.manifest import Manifest
from psyche_p2p.data.samples import Samples, SampleSource, without_prediction
from psyche_p2p.identity import Identity
from psyche_p2p.ids import BatchInterval
from psyche_p2p.train.audit import AuditExecutor
from psyche_p2p.train.ipc.messages import (
    Reexecute,
    Reexecuted,
    Setup,
    Snapshot,
    Train,
    Trained,
    Work,
)
from psyche_p2p.train.ipc.rounds import read_update
from psyche_p2p.train.ranks.leader import launch_ranks
from psyche_p2p.train.state import open_training_state
from psyche_p2p.train.trainer import Trainer
from psyche_p2p.wire import AttestedBlob
from psyche_p2p.wire.records import ClosedRound

PEER = Identity.from_seed(b"s" * 32).peer_id
SAME_SIGNS = 0.999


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
    team: Trainer, single: Trainer, commands: Sequence[Train]
) -> list[tuple[Trained, Trained]]:
    """Assert that ranks train like one process, one round stale, and that it passes their audit."""
    state: Any = team._state
    owned = state.model.team.rank.optimizer
    held = sum(len(each._momentum) + len(each._residual) for each in (state.optimizer, owned))
    print(f"rank 0 holds {held / 2 / state.optimizer.layout.size:.3f} of the optimizer state")  # noqa: T201
    assert held <= 1.2 / len(state.devices) * 2 * state.optimizer.layout.size
    results: list[tuple[Trained, Trained]] = []
    for command in commands:
        ours, theirs = team.train(command), single.train(command)
        assert ours.loss == pytest.approx(theirs.loss, rel=1e-4)
        assert compare_signs(single, ours, theirs) >= SAME_SIGNS, command.round
        if results:
            settled = make_apply(
                command.round - 1,
                (results[-1][0].commitment.blob_hash,),
                command.learning_rate_bits,
            )
            assert team.apply(settled).roots == single.apply(settled).roots
        else:
            assert audit_round(single, command, ours).is_same
        results.append((ours, theirs))
    return results


def audit_round(auditor: Trainer, command: Train, trained: Trained) -> Reexecuted:
    """Re-execute a run's first round, which the auditor has not applied."""
    snapshot = auditor.snapshot(Snapshot(0, auditor._state.tier)).offer.blob_hash
    blob, rate_bits = trained.commitment.blob_hash, command.learning_rate_bits
    update = AttestedBlob(command.batch, PEER, blob, blob)
    closed = ClosedRound(command.round, rate_bits, command.local_steps, command.bits, (update,))
    work = Work(command.epoch, closed, update, snapshot)
    return AuditExecutor(auditor._state).reexecute(Reexecute(work))


def compare_signs(reader: Trainer, *updates: Trained) -> float:
    """Return the signs that all updates have, as a fraction of those that any has."""
    blobs = (reader._state.store.read(each.commitment.blob_hash) for each in updates)
    signs = (read_update(read_layout(blob)).signs for blob in blobs)
    sets = [set((2 * each.positions + each.down).tolist()) for each in signs]
    same, union = len(set.intersection(*sets)), len(set.union(*sets))
    print(f"{same} of {union} signs are equal")  # noqa: T201
    return same / union
