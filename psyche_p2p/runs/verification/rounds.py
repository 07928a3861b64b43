"""Repeating a run's rounds: every check of its witnesses and reducers, and every step."""

from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import replace
from functools import partial

import torch

from psyche_p2p.blobs import BlobError, Origin, read_layout, validate_blob
from psyche_p2p.blobs.shards import HEADER_BYTES, check_piece, read_index, seal_sum
from psyche_p2p.common.errors import PsycheError, RemoteError, StorageError
from psyche_p2p.common.threads import map_in_threads
from psyche_p2p.coordinator import UNHELD
from psyche_p2p.crypto.hashing import hash_bytes
from psyche_p2p.model.checkpoint.reader import Checkpoint
from psyche_p2p.model.checkpoint.writer import ReadTensor
from psyche_p2p.model.spec.init import initial_values
from psyche_p2p.model.spec.schema import parameter_shapes
from psyche_p2p.model.spec.tiers import UNIVERSAL, matformer_prefix_dim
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

SEED = "the seed"
"""The origin of random initial weights, and of a new adapter."""


def open_start(
    run: ArchivedRun, setup: Setup, earlier: ReplicaState | None, base: Checkpoint | None
) -> tuple[ReplicaState, str | None]:
    """Return a run's initial state and its origin, which is None if only the archive has it."""
    config = run.config
    state = replace(open_replica_state(setup), store=ArchiveStore(run.archive))
    if earlier is not None:
        _inherit(run, state, earlier)
        return state, "the previous run"
    shapes = parameter_shapes(config.model)
    for name, shape in shapes.items():
        state.replica.set_weight(name, initial_values(config.model, config.run.seed, name, shape))
    if _has_logged_roots(run, state):
        return state, SEED
    if base is not None and {name: each.shape for name, each in base.tensors.items()} != shapes:
        base = None
    if base is not None:
        for name in shapes:
            state.replica.set_weight(name, base.read_tensor(name).float().numpy())
        if _has_logged_roots(run, state):
            return state, f"the model in {base.folder}"
    if (snapshot := run.archive.find_initial()) is None:
        cause = "the run's initial weights are not those of its seed or of --base"
        raise StorageError(cause, f"give {config.model.pretrained.name or 'them'} as --base")
    load_parameters(state, snapshot, config.resume.round)
    if not _has_logged_roots(run, state):
        path = run.archive.locate("initial", snapshot)
        raise RemoteError(f"{path} does not hold the weights that the run began with")
    if base is not None and _is_reordered_base(state, base):
        return state, f"the model in {base.folder}, with its FFN neurons in another order"
    return state, None


def _is_reordered_base(state: ReplicaState, base: Checkpoint) -> bool:
    """Return True if a state is the base with its neurons in another order, and nothing else.

    For tiers, `run create` sorts a base's neurons by their activations, which is not exact.
    """
    model = state.config.model
    # Only a model with tiers has no further tensor that follows the order, as Phi-3's fused one
    # does. A learned gate scales neurons by their position.
    if not model.max_tier or model.learned_gate_tier:
        return False
    # A planted momentum would carry the weights anywhere, with none but honest updates.
    _, optimizer_roots = state.replica.compute_roots(torch.get_num_threads())
    if optimizer_roots:
        return False
    names = parameter_shapes(model)
    return _hash_neurons(names, state.masters.__getitem__) == _hash_neurons(names, base.read_tensor)


def _inherit(run: ArchivedRun, state: ReplicaState, earlier: ReplicaState) -> None:
    has_same_shapes = parameter_shapes(earlier.config.model) == parameter_shapes(run.config.model)
    if has_same_shapes:
        state.replica.load(earlier.replica.to_arrays(UNIVERSAL), UNIVERSAL, run.config.resume.round)
    if not has_same_shapes or not _has_logged_roots(run, state):
        raise RemoteError(f"{run.archive.log} does not begin where the previous run has ended")


def _hash_neurons(names: Iterable[str], read: ReadTensor) -> list[tuple[str, bytes]]:
    """Return a model's digests, which do not depend on the order of the neurons in each FFN."""
    digests = defaultdict[tuple[str, int], bytes](bytes)
    for name in names:
        tensor = read(name).float()
        module = name
        parts: Sequence[torch.Tensor] = [tensor]
        if (dimension := matformer_prefix_dim(name)) is not None:
            module = name.rsplit(".", 2)[0]  # a neuron spans the three matrices of its FFN
            parts = tensor.unbind(dimension)
        for index, part in enumerate(parts):
            digests[module, index] = hash_bytes(digests[module, index] + part.numpy().tobytes())
    return sorted((module, digest) for (module, _), digest in digests.items())


def check_round(state: ReplicaState, logged: LoggedRound) -> None:
    """Validate a round's updates as its witnesses had to, and recompute its sums."""
    model = state.config.model
    closed = logged.closed
    origin = Origin(state.run_id, logged.before.epoch, closed.round, UNIVERSAL, state.schema_hash)
    with _naming_round(closed):
        # A trainer may look ahead by a copy, so that must really have its original's payload.
        for blob, slot in logged.list_updates(with_copies=True):
            _check_update(state, logged, blob, slot, replace(origin, tier=slot.tier))
        for named in closed.sums:
            shard = list_shards(model, closed.shard_count)[named.shard]
            updates = open_contributions(state.config, state.store, closed, [shard.index])
            reduce = partial(WeightedMean(model, updates).reduce, bits=closed.bits)
            parts = map_in_threads(reduce, shard.stripes, torch.get_num_threads())
            ours = seal_sum(origin, shard, [part.encode() for part in parts])
            if ours.blob_hash != named.blob_hash:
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


def _check_update(
    state: ReplicaState, logged: LoggedRound, blob: AttestedBlob, slot: Slot, origin: Origin
) -> None:
    config = state.config
    opened = logged.opened
    data = state.store.read(blob.blob_hash)
    expected = expect_update(config, origin.epoch, opened, slot, blob.payload_hash)
    if reasons := validate_blob(data, expected):
        raise BlobError(f"update {blob.blob_hash.hex()} is invalid: {reasons[0]}")
    view = read_layout(data)
    header = view.header
    check_update(config, opened, view, blob.samples)
    if fault := find_targets_fault(config, logged.before.genesis, header, opened, slot):
        raise BlobError(f"update {blob.blob_hash.hex()} is invalid: {fault}")
    if header.targets_commitment is not None:
        state.store.read(header.targets_commitment.commitment.blob_hash)  # it must be there
    if header.shard_count:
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
