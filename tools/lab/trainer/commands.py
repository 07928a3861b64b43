"""Builders of trainer commands, for programs that drive a trainer without a block log."""

from collections.abc import Iterable
from typing import Any

from psyche_p2p.common.ids import BatchInterval, BlobHash, EpochIndex, PeerId, RoundIndex
from psyche_p2p.training.ipc.messages import Apply, ComputeUpdate, Work
from psyche_p2p.wire import AttestedBlob
from psyche_p2p.wire.records import ClosedRound


def make_train(index: int, start: int, end: int, rate_bits: int, **fields: Any) -> ComputeUpdate:
    """Build the command to train the samples from `start` to `end` in a round of epoch 0."""
    return ComputeUpdate(
        EpochIndex(0), RoundIndex(index), BatchInterval(start, end), rate_bits, **fields
    )


def make_apply(index: int, blobs: Iterable[BlobHash], rate_bits: int, **fields: Any) -> Apply:
    """Build the command to apply 4-bit updates of one step; `fields` are those of `ClosedRound`."""
    accepted = tuple(_attest(blob, BatchInterval(0, 1)) for blob in blobs)
    return Apply(ClosedRound(RoundIndex(index), rate_bits, 1, 4, accepted, **fields))


def make_work(settled: Apply, start: int, end: int, blob: BlobHash, snapshot: BlobHash) -> Work:
    """Describe an update of epoch 0 to its auditor."""
    return Work(EpochIndex(0), settled.closed, _attest(blob, BatchInterval(start, end)), snapshot)


def _attest(blob: BlobHash, batch: BatchInterval) -> AttestedBlob:
    """Name no trainer: aggregation reads an update's producer and weight from its header."""
    return AttestedBlob(batch, PeerId(""), blob, blob)
