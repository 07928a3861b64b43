"""What an audited round began from: its command, and the weights that the log gives it.

The replicated step is elementwise, so the weights are rebuilt a few tensors at a time, through all
rounds since the snapshot. Only that section of a second replica is ever in memory.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from dataclasses import replace

import torch

from psyche_p2p.blobs import BlobView, read_dense, read_layout
from psyche_p2p.codec import Stripe
from psyche_p2p.common.errors import StorageError
from psyche_p2p.model.spec.memory import list_sections
from psyche_p2p.model.spec.schema import parameter_shapes
from psyche_p2p.optim.optimizer import Tensors
from psyche_p2p.optim.replica import Replica
from psyche_p2p.training.audits.spill import allocate_like
from psyche_p2p.training.ipc.messages import ComputeUpdate, Previous, Work
from psyche_p2p.training.ipc.rounds import read_update
from psyche_p2p.training.state import ReplicaState
from psyche_p2p.training.step import apply_round, find_start
from psyche_p2p.wire import BlobHeader


class PastWeights:
    """The weights at which some work was computed, rebuilt on the host in short steps.

    Of the peer's own state, only the store is used, so its rounds can go on meanwhile.
    """

    def __init__(self, own: ReplicaState, work: Work) -> None:
        self.work = work
        self.header = read_header(own, work)
        self._steps = _rebuild(own, work, self.header)
        self._weights: Tensors | None = None

    def advance(self) -> Tensors | None:
        """Take the next step, if any is left; return the weights once they are complete."""
        if self._weights is None:
            self._weights = next(self._steps)
        return self._weights

    def read(self, pause: Callable[[], None]) -> Tensors:
        """Finish the rebuilding, with `pause` between its steps, and return the weights."""
        while (weights := self.advance()) is None:
            pause()
        return weights


class HeldWeights:
    """Like `PastWeights`, for an auditor that holds the full state from which the work began.

    `own` is a state like the producer's, whose replica is overwritten.
    """

    def __init__(self, own: ReplicaState, held: Replica, work: Work) -> None:
        self.work = work
        self.header = read_header(own, work)
        self._own = own
        self._held = held

    def read(self, _pause: Callable[[], None]) -> Tensors:
        """Return the weights. Raises StorageError if the work began from another state."""
        own = self._own
        rounds = self.header.param_round
        if rounds != self._held.rounds:
            raise StorageError(f"the state after {rounds} rounds cannot be rebuilt here")
        own.replica.load(self._held.to_arrays(own.tier), own.tier, rounds)
        if self.work.is_targets:  # a teacher does not look ahead
            return own.masters
        return find_start(own, recall_command(own, self.work, self.header))


def _rebuild(own: ReplicaState, work: Work, header: BlobHeader) -> Iterator[Tensors | None]:
    """Yield None before each step, and at last the weights."""
    assert work.snapshot is not None, "the auditor has chosen one"
    snapshot = read_layout(own.store.read(work.snapshot))
    shapes = parameter_shapes(own.config.model, header.tier).items()
    weights = allocate_like(own.store, {name: torch.empty(s, device="meta") for name, s in shapes})
    for names in list_sections(own.config.model, header.tier):
        section = {name: weights[name] for name in names}
        yield from _fill_section(own, work, header, snapshot, section)
    yield weights


def _fill_section(
    own: ReplicaState, work: Work, header: BlobHeader, snapshot: BlobView, section: Tensors
) -> Iterator[None]:
    """Overwrite some tensors with their past weights, and yield before each round is applied."""

    def is_wanted(stripe: Stripe) -> bool:
        # A round's stripes depend on its shards. What they add beyond the section is ignored.
        return any(name in section for name in stripe.rows)

    length = own.config.data.sequence_length
    replica = Replica(own.config.optimizer, own.config.model, header.tier, sequence_length=length)
    replica.load(read_dense(snapshot), snapshot.header.tier, snapshot.header.round, section)
    past = replace(own, tier=header.tier, replica=replica)
    rounds = header.param_round
    while replica.rounds != rounds:
        due = (each for each in work.earlier if each.round == replica.rounds < rounds)
        if (closed := next(due, None)) is None:
            raise StorageError(f"the state after {rounds} rounds cannot be rebuilt here")
        yield
        apply_round(past, closed, is_wanted=is_wanted)
    start: Tensors = past.masters
    if not work.is_targets:  # a teacher does not look ahead
        command = recall_command(past, work, header)
        if command.previous is not None and command.previous.blob is not None:
            parts = read_update(own.config, own.store, command.previous.blob)
            start = find_start(past, command, (part for part in parts if is_wanted(part[0])))
    for name, weight in section.items():
        weight.copy_(start[name])


def read_header(state: ReplicaState, work: Work) -> BlobHeader:
    """Return the header of the update to replay, or of its targets."""
    header = read_layout(state.store.read(work.update.blob_hash)).header
    if not work.is_targets:
        return header
    if header.targets_commitment is None:
        raise StorageError(f"the update of round {work.round} had no targets")
    return read_layout(state.store.read(header.targets_commitment.commitment.blob_hash)).header


def recall_command(state: ReplicaState, work: Work, header: BlobHeader) -> ComputeUpdate:
    """Return the command that the trainer had, with the teacher targets that its header names."""
    closed = work.closed
    signed = header.targets_commitment
    teacher = None
    if signed is not None:
        teacher = read_layout(state.store.read(signed.commitment.blob_hash)).header.producer
    previous = None
    if header.previous is not None:
        # From the log, not from the header: the trainer must not choose what it looked ahead by.
        before = next((past for past in work.earlier if past.round == closed.round - 1), None)
        if before is None:
            raise StorageError(f"round {closed.round - 1} is no longer in the local history")
        own = (blob.blob_hash for blob in before.work if blob.trainer == header.producer)
        previous = next((Previous(blob, before.learning_rate_bits) for blob in own), None)
    return ComputeUpdate(
        work.epoch,
        closed.round,
        work.update.batch,
        closed.learning_rate_bits,
        teacher,
        signed,
        local_steps=closed.local_steps,
        bits=closed.bits,
        previous=previous,
        is_untaught=signed is None,  # witnesses refuse a student's update that names no targets
    )
