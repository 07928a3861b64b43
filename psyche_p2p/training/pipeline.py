"""Storing an update while the next one is computed.

    device:   passes r | quantize r | look ahead | passes r + 1 ...
    storing:                                     | compress, hash, write r | UpdateStored

Round r + 1 looks ahead by the integers of round r in memory, before they have a hash. Its header
must name that hash, so updates are stored in order, and one whose predecessor was not stored is
dropped. A commitment is made only from a durable blob, so a kill loses these two updates at most.
"""

import math
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import Future, ThreadPoolExecutor, wait
from dataclasses import dataclass, replace

import torch

from psyche_p2p.blobs import SealedBlob
from psyche_p2p.codec import Quantized, Stripe
from psyche_p2p.common.errors import PsycheError, StorageError
from psyche_p2p.common.ids import BlobHash
from psyche_p2p.optim.aggregation import list_stripes
from psyche_p2p.optim.optimizer import Tensors
from psyche_p2p.training.batches import BatchReport
from psyche_p2p.training.ipc.messages import Computed, ComputeUpdate, Failed, UpdateStored
from psyche_p2p.training.replicator import Replicator
from psyche_p2p.training.state import ReplicaState
from psyche_p2p.training.step import find_start, is_ahead
from psyche_p2p.wire.messages import Arithmetic, Prefix

_HANDOVER_S = 0.01
"""The seconds in which the node answers `Computed` with the next round, if that is open."""


@dataclass(frozen=True, slots=True)
class _Held:
    """An update in memory, for the next round's look-ahead."""

    round: int
    parts: Iterator[tuple[Stripe, Quantized]]
    """It is read once, which frees it before the passes need the memory."""
    blob: Future[BlobHash]
    """Done once the update is in the store, and never if that fails."""


@dataclass(frozen=True, slots=True)
class Start:
    """What a round begins from."""

    command: ComputeUpdate
    """Its `previous` is set only if the round looks ahead."""
    param_round: int
    held: _Held | None
    """The update to look ahead by; None if there is none, or it must be read from the store."""


@dataclass(frozen=True, slots=True)
class Unstored:
    """A round that has left the device."""

    start: Start
    store: Callable[[], UpdateStored]


class UpdatePipeline:
    """A trainer's updates between the device and the store."""

    def __init__(self, state: ReplicaState, replicator: Replicator) -> None:
        self._state = state
        self._replicator = replicator
        self._held: _Held | None = None
        self._looking_ahead = threading.Lock()
        self._lane = ThreadPoolExecutor(1, "storing")
        self._last: Future[UpdateStored] | None = None
        self._least_step_s = math.inf

    def begin(self, command: ComputeUpdate) -> Start:
        """Begin a round. The replica must not change until `find_weights` has been used."""
        param_round = self._state.replica.rounds
        held = self._held
        self._held = None
        previous = command.previous
        if previous is None or not is_ahead(command, param_round):
            return Start(replace(command, previous=None), param_round, held=None)
        if held is not None and held.round == param_round:
            is_named = held.blob.done() and held.blob.result() == previous.blob
            if is_named or previous.blob is None:
                return Start(command, param_round, held)
        if previous.blob is None:  # it was lost with an earlier process
            command = replace(command, previous=None)
        return Start(command, param_round, held=None)

    def can_resume(self, start: Start, command: ComputeUpdate) -> bool:
        """Return True if a round's early steps, which began at `start`, serve this command.

        An auditor predicts from the log's update. If ours was another, it could not repeat them.
        """
        begun = start.command
        is_same = replace(command, previous=begun.previous, upcoming=begun.upcoming) == begun
        if not is_same or self._state.replica.rounds != command.round:
            return False
        if begun.previous is None:
            return True
        is_stored = start.held is None or start.held.blob.done()
        return is_stored and _name_previous(start).previous == command.previous

    def find_weights(self, start: Start) -> Tensors:
        """Return the weights at which a round's update is computed. Call it once for a start."""
        with self._looking_ahead:
            own = None if start.held is None else start.held.parts
            return find_start(self._state, start.command, own)

    def hold(
        self,
        start: Start,
        parts: Sequence[Quantized],
        prefix: Prefix,
        tokens: int,
        report: BatchReport,
        arithmetic: Arithmetic,
    ) -> Callable[[], SealedBlob]:
        """Keep an update for the next look-ahead, and return the function that stores it."""
        blob = Future[BlobHash]()
        threads = torch.get_num_threads()  # another thread would use torch's default
        stripes = list_stripes(self._state.config.model, start.command.shard_count)
        self._held = _Held(start.command.round, zip(stripes, parts, strict=True), blob)

        def store() -> SealedBlob:
            sealed = self._replicator.store_update(
                _name_previous(start),
                parts,
                tokens,
                report.loss,
                start.param_round,
                report.attachment,
                threads,
                arithmetic,
                prefix,
            )
            blob.set_result(sealed.blob_hash)
            return sealed

        return store

    def estimate_step_s(self, command: ComputeUpdate, measured_s: float) -> float:
        """Return what a step costs this machine beside its passes, given the last round's time.

        If all steps are early, that is the least of all rounds. A trainer that is ahead of the
        others takes its step while it applies their round, which slows it for as long as it is
        ahead. If it stated that time, it would get fewer samples, and so stay ahead for good.
        """
        if command.lookahead is None or command.local_steps > 1:
            return measured_s
        self._least_step_s = min(self._least_step_s, measured_s)
        return self._least_step_s

    def publish(self, update: Unstored, send: Callable[[object], None]) -> Future[UpdateStored]:
        """Store an update in the background, and then send the response to its command."""
        send(Computed(needs_previous=update.start.command.previous is not None))
        self._last = self._lane.submit(self._store, update, send)
        return self._last

    def drain(self) -> None:
        """Wait until all published updates have had their responses, which keep their order."""
        if self._last is not None:
            wait([self._last])

    def _store(self, update: Unstored, send: Callable[[object], None]) -> UpdateStored:
        if update.start.command.lookahead is not None:  # the next round is likely to have one too
            # The next look-ahead goes first: the device waits for it, and it would have to share
            # the GIL, the memory's bandwidth and perhaps a core with this thread.
            time.sleep(_HANDOVER_S)
            with self._looking_ahead:
                pass
        try:
            trained = update.store()
        except PsycheError as error:
            send(Failed.by("ComputeUpdate", error))
            raise
        send(trained)
        return trained


def _name_previous(start: Start) -> ComputeUpdate:
    """Return a round's command with the hash of the very update that it has looked ahead by."""
    command = start.command
    if command.previous is None or start.held is None:
        return command
    if not start.held.blob.done():
        cause = f"the update of round {command.round} builds on one that could not be stored"
        raise StorageError(cause, "see the error before this one")
    return replace(command, previous=replace(command.previous, blob=start.held.blob.result()))
