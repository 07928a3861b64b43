"""What an audited round began from: its command, and the weights that the log gives it."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace

from psyche_p2p.blobs import read_dense, read_layout
from psyche_p2p.common.errors import StorageError
from psyche_p2p.optim.optimizer import Tensors
from psyche_p2p.optim.replica import Replica
from psyche_p2p.training.ipc.messages import Previous, Train, Work
from psyche_p2p.training.state import ReplicaState
from psyche_p2p.training.step import apply_round, find_start
from psyche_p2p.wire import BlobHeader


class PastWeights:
    """The weights at which some work was computed, rebuilt on the host a round at a time.

    Of the peer's own state, only the store is used, so its rounds can go on meanwhile.
    """

    def __init__(self, own: ReplicaState, work: Work) -> None:
        self.work = work
        self.header = read_header(own, work)
        self._own = own
        self._past: ReplicaState | None = None
        """The state with a replica of its own, which is large, and dropped as soon as possible."""
        self._weights: Tensors | None = None

    @property
    def is_rebuilt(self) -> bool:
        return self._weights is not None

    def advance(self, pause: Callable[[], None] = lambda: None) -> None:
        """Take the next step of the rebuilding. `pause` is called before a round is applied."""
        past = self._past
        rounds = self.header.param_round
        if past is None:
            self._past = self._load_snapshot()
        elif past.replica.rounds == rounds:
            if self.work.is_targets:  # a teacher does not look ahead
                self._weights = past.masters
            else:
                self._weights = find_start(past, recall_command(past, self.work, self.header))
            self._past = None
        else:
            due = (each for each in self.work.earlier if each.round == past.replica.rounds < rounds)
            if (closed := next(due, None)) is None:
                raise StorageError(f"the state after {rounds} rounds cannot be rebuilt here")
            pause()
            apply_round(past, closed)

    def read(self, pause: Callable[[], None]) -> Tensors:
        """Finish the rebuilding, and return the weights."""
        while (weights := self._weights) is None:
            self.advance(pause)
        if self._own.config.optimizer.traits.has_local_steps:
            self._weights = None  # a suspended replay of local steps needs their memory
        return weights

    def _load_snapshot(self) -> ReplicaState:
        config = self._own.config
        view = read_layout(self._own.store.read(self.work.snapshot))
        replica = Replica(config.optimizer, config.model, self.header.tier)
        replica.load(read_dense(view), view.header.tier, view.header.round)
        return replace(self._own, tier=self.header.tier, replica=replica)


def read_header(state: ReplicaState, work: Work) -> BlobHeader:
    """Return the header of the update to replay, or of its targets."""
    header = read_layout(state.store.read(work.update.blob_hash)).header
    if not work.is_targets:
        return header
    if header.targets_commitment is None:
        raise StorageError(f"the update of round {work.round} had no targets")
    return read_layout(state.store.read(header.targets_commitment.commitment.blob_hash)).header


def recall_command(state: ReplicaState, work: Work, header: BlobHeader) -> Train:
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
    return Train(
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
