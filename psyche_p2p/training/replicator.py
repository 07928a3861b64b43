"""The commands that need only the replicated state, and no model that can compute."""

import time
from collections.abc import Callable, Sequence
from concurrent.futures import Future, ThreadPoolExecutor, wait
from dataclasses import replace
from pathlib import Path

import torch

from psyche_p2p.blobs import SealedBlob, list_tensors, seal_update
from psyche_p2p.blobs.layout import draft_header
from psyche_p2p.codec import Quantized
from psyche_p2p.common.errors import LocalError, PsycheError
from psyche_p2p.common.ids import BlobHash, RoundIndex, Tier
from psyche_p2p.model.checkpoint.writer import WriteOptions, write_checkpoint
from psyche_p2p.model.nn.feed_forward import compute_gate
from psyche_p2p.model.spec.memory import count_state_bytes
from psyche_p2p.model.spec.schema import parameter_shapes
from psyche_p2p.model.spec.tokenizer_files import read_pinned_tokenizer
from psyche_p2p.training.devices.memory import has_spare_ram
from psyche_p2p.training.ipc.messages import (
    Apply,
    ComputeUpdate,
    Failed,
    Load,
    Loaded,
    Ready,
    RoundApplied,
    Save,
    Saved,
    Snapshot,
    Snapshotted,
)
from psyche_p2p.training.ipc.rounds import OwnUpdate, list_shards
from psyche_p2p.training.lora_base import save_adapters
from psyche_p2p.training.state import (
    ReplicaState,
    load_parameters,
    make_origin,
    prepare_snapshot,
    seal_parameters,
)
from psyche_p2p.training.step import apply_round
from psyche_p2p.wire import BlobKind
from psyche_p2p.wire.messages import Arithmetic, Prefix
from psyche_p2p.wire.requests import ParameterOffer

_MAX_OWN_BYTES = 32 << 20
"""The largest update, at a byte a parameter, that stays in memory for its round's step."""


class Replicator:
    """Holds a peer's weights and optimizer state."""

    def __init__(self, state: ReplicaState) -> None:
        self._replicated = state
        self._tensor_entries = list_tensors(parameter_shapes(state.config.model, state.tier))
        self._own_updates: tuple[OwnUpdate, ...] = ()
        """The last two, since two rounds may be open. Replaced whole: another thread reads them."""
        self._snapshot_lane = ThreadPoolExecutor(1, "snapshot")
        self.roots, self._optimizer_roots = state.replica.compute_roots(torch.get_num_threads())
        """The current state's roots, smallest model first. Only `apply` and `load` change them."""

    def ready(self, seconds: float) -> Ready:
        state = self._replicated
        return Ready(
            device="cpu",
            precision="float32",
            parameters=sum(master.numel() for master in state.masters.values()),
            schema_hash=state.schema_hash,
            data_manifest=BlobHash(bytes(32)),  # it loads no data
            roots=self.roots,
            memory_bytes=count_state_bytes(state.config, state.tier),
            seconds=seconds,
            first_roots=state.first_roots,
        )

    def execute(self, command: object) -> RoundApplied | Saved | Snapshotted | Loaded:
        match command:
            case Apply():
                return self.apply(command)
            case Save():
                return self.save(command)
            case Snapshot():
                return self.snapshot(command)
            case Load():
                return self.load(command)
            case _:
                raise LocalError(f"{type(command).__name__} is not a command here")

    def store_update(
        self,
        command: ComputeUpdate,
        parts: Sequence[Quantized],
        tokens: int,
        loss: float,
        param_round: int,
        rollouts: bytes = b"",
        threads: int = 1,
        arithmetic: Arithmetic | None = None,
        prefix: Prefix | None = None,
    ) -> SealedBlob:
        """Put the quantized stripes of an update into the store, and return its blob.

        Without a `prefix`, the update is of the whole offer.
        """
        state = self._replicated
        model = state.config.model
        origin = make_origin(state, command, state.peer, state.tier)
        draft = draft_header(
            BlobKind.UPDATE,
            replace(origin, helper=state.helper, param_round=param_round, arithmetic=arithmetic),
            self._tensor_entries,
            tokens=tokens,
            loss=loss,
            targets_commitment=command.targets_commitment,
            previous=None if command.previous is None else command.previous.blob,
            max_tier=model.max_tier,
            prefix=prefix or Prefix(command.batch.size, command.offered_steps),
        )
        shards = list_shards(model, command.shard_count)
        sealed, pieces = seal_update(draft, shards, parts, threads, rollouts)
        for blob in (*pieces, sealed):  # an index goes in after the pieces that it names
            # Without a pin, a download into a full store would evict this blob first.
            state.store.pin(blob.blob_hash, command.round)
            state.store.add(blob)
        if not pieces and sum(part.integers_bk.nbytes for part in parts) <= _MAX_OWN_BYTES:
            self._own_updates = (*self._own_updates[-1:], (sealed.blob_hash, parts))
        return sealed

    def apply(self, command: Apply) -> RoundApplied:
        """Take a closed round's step."""
        began = time.monotonic()
        apply_round(self._replicated, command.closed, self._own_updates)
        self._hash_state()
        return RoundApplied(command.closed.round, self.roots, time.monotonic() - began)

    def save(self, command: Save) -> Saved:
        """Write the weights as a checkpoint, or as peft's adapter in a LoRA run."""
        state = self._replicated
        folder = Path(command.folder)
        # The last root belongs to this peer's own tier.
        saved = Saved(self.roots[-1], self._optimizer_roots)
        model = state.config.model
        if model.lora.rank:
            save_adapters(folder, model, state.masters, state.base, state.read_tokenizer_files())
            return saved
        # Checked each time, so that a damaged file does not spoil a checkpoint unnoticed.
        place = state.tokenizer_dir
        files = {} if place is None else read_pinned_tokenizer(place, model)
        options = WriteOptions(
            state.config.optimizer.state_dtype,
            replace=True,
            tokenizer_files=files,
            suffix_gate=compute_gate(state.config, state.replica.rounds),
        )
        write_checkpoint(folder, model, state.masters, state.tier, options)
        return saved

    def snapshot(self, command: Snapshot) -> Snapshotted:
        """Put the state at a tier into the store, as a blob that is identical on all peers."""
        began = time.monotonic()
        rounds = RoundIndex(command.param_round)
        sealed = seal_parameters(self._replicated, rounds, Tier(command.tier))
        return self._store_snapshot(sealed, began)

    def start_snapshot(self, command: Snapshot, send: Callable[[object], None]) -> Future[None]:
        """Have a thread do `snapshot` and send the response; return once the state may change.

        That is after copying it or, if memory is short, after writing it.
        """
        began = time.monotonic()
        state = self._replicated
        tier = Tier(command.tier)
        copies = has_spare_ram(count_state_bytes(state.config, tier))
        seal = prepare_snapshot(state, RoundIndex(command.param_round), tier, copies=copies)

        def write() -> None:
            try:
                send(self._store_snapshot(seal(), began))
            except PsycheError as error:
                send(Failed.by("Snapshot", error))

        written = self._snapshot_lane.submit(write)
        if not copies:
            wait([written])
        return written

    def _store_snapshot(self, sealed: SealedBlob, began: float) -> Snapshotted:
        header = sealed.header
        blob = self._replicated.store.add(sealed)
        offer = ParameterOffer(header.tier, header.round, blob, sealed.manifest.size_bytes)
        return Snapshotted(offer, time.monotonic() - began)

    def load(self, command: Load) -> Loaded:
        """Load the replicated state from a blob."""
        load_parameters(self._replicated, command.blob, command.rounds)
        self._hash_state()
        return Loaded(RoundIndex(self._replicated.replica.rounds), self.roots)

    def _hash_state(self) -> None:
        threads = torch.get_num_threads()
        self.roots, self._optimizer_roots = self._replicated.replica.compute_roots(threads)
