"""Repeating a run's rounds: every check of its witnesses and reducers, and every step."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace
from functools import partial
from pathlib import Path

import torch

from psyche_p2p.blobs import BlobError, Origin, read_layout, validate_blob
from psyche_p2p.blobs.shards import HEADER_BYTES, check_piece, map_stripes, read_index
from psyche_p2p.codec import Stripe
from psyche_p2p.common.errors import PsycheError, RemoteError, StorageError
from psyche_p2p.common.threads import map_in_threads
from psyche_p2p.coordinator import UNHELD
from psyche_p2p.model.checkpoint.reader import open_checkpoint
from psyche_p2p.model.spec.init import initial_values
from psyche_p2p.model.spec.schema import parameter_shapes
from psyche_p2p.model.spec.tiers import UNIVERSAL
from psyche_p2p.node.jobs.contributions import find_targets_fault
from psyche_p2p.optim.aggregation import WeightedMean
from psyche_p2p.runs.verification.history import ArchivedRun, ArchiveStore, LoggedRound
from psyche_p2p.training.ipc.formats import expect_update
from psyche_p2p.training.ipc.messages import Setup
from psyche_p2p.training.ipc.rounds import check_update, list_shards, open_contributions
from psyche_p2p.training.state import ReplicaState, load_parameters, open_replica_state
from psyche_p2p.training.step import apply_round
from psyche_p2p.wire import AttestedBlob, Slot
from psyche_p2p.wire.records import ClosedRound


def open_start(
    run: ArchivedRun, setup: Setup, earlier: ReplicaState | None, base: Path | None
) -> tuple[ReplicaState, str | None]:
    """Return a run's initial state and its origin, which is None if only the archive has it."""
    config = run.config
    state = replace(open_replica_state(setup), store=ArchiveStore(run.archive))
    replica = state.replica
    shapes = parameter_shapes(config.model)
    if earlier is not None:
        if parameter_shapes(earlier.config.model) == shapes:
            replica.load(earlier.replica.to_arrays(UNIVERSAL), UNIVERSAL, config.resume.round)
        if not _has_logged_roots(run, state):
            raise RemoteError(f"{run.archive.log} does not begin where the previous run has ended")
        return state, "the previous run"
    for name, weight in replica.weights.items():
        weight[...] = initial_values(config.model, config.run.seed, name, weight.shape)
    if _has_logged_roots(run, state):
        return state, "the seed"
    if base is not None:
        checkpoint = open_checkpoint(base)
        if {name: tensor.shape for name, tensor in checkpoint.tensors.items()} == shapes:
            for name, master in state.masters.items():
                master.copy_(checkpoint.read_tensor(name))
        if _has_logged_roots(run, state):
            return state, f"the model in {base}"
    if (snapshot := run.archive.find_initial()) is None:
        cause = "neither the seed, --base nor the archive has the run's initial weights"
        raise StorageError(cause, f"give {config.model.pretrained.name or 'them'} as --base")
    load_parameters(state, snapshot, config.resume.round)
    if not _has_logged_roots(run, state):
        path = run.archive.locate("initial", snapshot)
        raise RemoteError(f"{path} does not hold the weights that the run began with")
    return state, None


def check_round(state: ReplicaState, logged: LoggedRound) -> None:
    """Validate a round's updates as its witnesses had to, and recompute its sums."""
    config = state.config
    closed = logged.closed
    with _naming_round(closed):
        for blob, slot in logged.list_updates():
            _check_update(state, logged, blob, slot)
        for named in closed.sums:
            shard = list_shards(config.model, closed.shard_count)[named.shard]
            updates = open_contributions(config, state.store, closed, [shard.index])
            stated = map_stripes(read_layout(state.store.read(named.blob_hash)), shard)
            is_true = partial(
                _is_true_sum, WeightedMean(config.model, updates), closed.bits, stated
            )
            if not all(map_in_threads(is_true, shard.stripes, torch.get_num_threads())):
                raise BlobError(f"the sum of shard {shard.index} does not follow from its updates")


def take_step(run: ArchivedRun, state: ReplicaState, closed: ClosedRound) -> None:
    """Apply a round, and compare the result with the log."""
    with _naming_round(closed):
        apply_round(state, closed)
        if not _has_logged_roots(run, state):
            raise RemoteError("the log's root is not that of the weights after this round")


@contextmanager
def _naming_round(closed: ClosedRound) -> Iterator[None]:
    """Begin the message of any error with a round's number."""
    try:
        yield
    except PsycheError as error:
        error.cause = f"round {closed.round}: {error.cause}"
        raise


def _is_true_sum(
    mean: WeightedMean, bits: float, stated: dict[int, memoryview], stripe: Stripe
) -> bool:
    return mean.reduce(stripe, bits).encode() == bytes(stated[stripe.index])


def _check_update(state: ReplicaState, logged: LoggedRound, blob: AttestedBlob, slot: Slot) -> None:
    config = state.config
    opened = logged.opened
    epoch = logged.before.epoch
    data = state.store.read(blob.blob_hash)
    if reasons := validate_blob(
        data, expect_update(config, epoch, opened, slot, blob.payload_hash)
    ):
        raise BlobError(f"update {blob.blob_hash.hex()} is invalid: {reasons[0]}")
    view = read_layout(data)
    header = view.header
    check_update(config, opened, view)
    if fault := find_targets_fault(config, logged.before.genesis, header, opened, slot):
        raise BlobError(f"update {blob.blob_hash.hex()} is invalid: {fault}")
    if header.targets_commitment is not None:
        state.store.read(header.targets_commitment.commitment.blob_hash)  # it must be there
    if header.shard_count:
        origin = Origin(state.run_id, epoch, header.round, header.tier, state.schema_hash)
        shards = list_shards(config.model, header.shard_count)
        for shard, entry in zip(shards, read_index(view), strict=True):
            piece = read_layout(state.store.read(entry.blob_hash), HEADER_BYTES)
            check_piece(piece, origin, shard, entry, opened.bits)


def _has_logged_roots(run: ArchivedRun, state: ReplicaState) -> bool:
    """Return False if the log states another root for the state's round."""
    ours, _ = state.replica.compute_roots(torch.get_num_threads())
    is_initial = state.replica.rounds == run.config.resume.round
    logged = run.roots.get(state.replica.rounds, set())
    # A later root may leave out a tier that nobody held. The genesis must pin all of the weights.
    if is_initial and ours not in logged:
        return False
    pairs = (pair for roots in logged for pair in zip(roots, ours, strict=True))
    return all(theirs in (own, UNHELD) for theirs, own in pairs)
