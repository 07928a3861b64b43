"""What an audited round began from: its command, and the weights that the log gives it.

The replicated step is elementwise, so the weights are rebuilt a few tensors at a time, through all
rounds since the snapshot. Only that section of a second replica is ever in memory.

An update that was rebased needs two sets of weights: the predicted ones, and the true ones.
"""

from collections.abc import Callable, Collection, Iterator
from dataclasses import dataclass, replace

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
from psyche_p2p.training.state import ReplicaState
from psyche_p2p.training.step import apply_round, find_start, is_rebased
from psyche_p2p.wire import BlobHeader
from psyche_p2p.wire.records import ClosedRound


@dataclass(frozen=True, slots=True)
class _Weights:
    start: Tensors
    true: Tensors | None
    """After the previous round's step; None unless the work was rebased."""


class PastWeights:
    """The weights at which some work was computed, rebuilt on the host in short steps.

    Of the peer's own state, only the store is used, so its rounds can go on meanwhile.
    """

    def __init__(self, own: ReplicaState, work: Work) -> None:
        self.work = work
        self.header = read_header(own, work)
        self._steps = _rebuild(own, work, self.header)
        self._weights: _Weights | None = None

    def advance(self) -> Tensors | None:
        """Take the next step, if any is left; return the weights once they are complete."""
        if self._weights is None:
            self._weights = next(self._steps)
        return None if self._weights is None else self._weights.start

    def read(self, pause: Callable[[], None]) -> Tensors:
        """Finish the rebuilding, with `pause` between its steps, and return the weights."""
        while (weights := self.advance()) is None:
            pause()
        return weights

    def read_true(self) -> Tensors:
        """After `read`, return the weights onto which the early steps were rebased."""
        assert self._weights is not None, "`read` comes first"
        assert self._weights.true is not None, "the work was rebased"
        return self._weights.true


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

    def read_true(self) -> Tensors:
        """After each `read`, return the weights onto which the early steps were rebased."""
        apply_round(self._own, _get_earlier(self.work, self.header.param_round))
        return self._own.masters


def _rebuild(own: ReplicaState, work: Work, header: BlobHeader) -> Iterator[_Weights | None]:
    """Yield None before each step, and at last the weights."""
    assert work.snapshot is not None, "the auditor has chosen one"
    snapshot = read_layout(own.store.read(work.snapshot))
    if snapshot.header.round > header.param_round:
        raise StorageError(f"the state after {header.param_round} rounds cannot be rebuilt here")
    shapes = parameter_shapes(own.config.model, header.tier).items()
    dtype = getattr(torch, own.config.optimizer.state_dtype)
    like = {name: torch.empty(shape, dtype=dtype, device="meta") for name, shape in shapes}
    true = None
    if not work.is_targets and is_rebased(recall_command(own, work, header), header.param_round):
        true = allocate_like(own.store, like)
    weights = _Weights(allocate_like(own.store, like), true)
    for names in list_sections(own.config.model, header.tier):
        yield from _fill_section(own, work, header, snapshot, weights, names)
    del snapshot  # the replay takes many rounds, in which the store may need its room
    yield weights


def _fill_section(
    own: ReplicaState,
    work: Work,
    header: BlobHeader,
    snapshot: BlobView,
    weights: _Weights,
    section: Collection[str],
) -> Iterator[None]:
    """Overwrite some tensors with their past weights, and yield before each round is applied."""

    def is_wanted(stripe: Stripe) -> bool:
        # A round's stripes depend on its shards. What they add beyond the section is ignored.
        return any(name in section for name in stripe.rows)

    def copy(source: Tensors, target: Tensors) -> None:
        for name in section:
            target[name].copy_(source[name])

    length = own.config.data.sequence_length
    replica = Replica(own.config.optimizer, own.config.model, header.tier, sequence_length=length)
    replica.load(read_dense(snapshot), snapshot.header.tier, snapshot.header.round, section)
    past = replace(own, tier=header.tier, replica=replica)
    while replica.rounds < header.param_round:
        closed = _get_earlier(work, replica.rounds)
        yield
        apply_round(past, closed, is_wanted=is_wanted)
    if work.is_targets:  # a teacher does not look ahead
        copy(past.masters, weights.start)
        return
    copy(find_start(past, recall_command(past, work, header), is_wanted=is_wanted), weights.start)
    if weights.true is not None:
        closed = _get_earlier(work, replica.rounds)
        yield
        apply_round(past, closed, is_wanted=is_wanted)
        copy(past.masters, weights.true)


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
        before = _get_earlier(work, closed.round - 1)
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
        shard_count=closed.shard_count,
        is_untaught=signed is None,  # witnesses refuse a student's update that names no targets
        lookahead=closed.lookahead,
        surplus_steps=closed.surplus_steps,
    )


def _get_earlier(work: Work, index: int) -> ClosedRound:
    closed = next((each for each in work.earlier if each.round == index), None)
    if closed is None:
        raise StorageError(f"the state after round {index} cannot be rebuilt here")
    return closed
