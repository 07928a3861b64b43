"""What updates and snapshots must look like. Imports no torch, so that the node can check them."""

from functools import lru_cache

from psyche_p2p.blobs import MAX_BLOB_BYTES, Expectation, list_tensors
from psyche_p2p.blobs.layout import estimate_header_bytes
from psyche_p2p.common.errors import ModelError
from psyche_p2p.common.ids import BlobHash, EpochIndex, RoundIndex, RunId, SchemaHash, Tier
from psyche_p2p.config import ModelConfig, RunConfig, run_id
from psyche_p2p.model.spec.schema import (
    count_parameters,
    model_schema,
    parameter_shapes,
    schema_hash,
)
from psyche_p2p.optim.replica import STATE_PREFIX, STEP_COUNT, make_optimizer
from psyche_p2p.wire import BlobHeader, BlobKind, OpenRound, Slot, TensorEntry, max_encoded_bytes

ANY_EPOCH = EpochIndex(0)
"""The epoch in weight blobs: weights are identified by their round count alone."""
_BESIDE_BYTES = 256 << 20
"""The bytes that a snapshot reserves for its header."""
_PARAMETER_BYTES = 3 * 4
"""The most bytes per parameter in a snapshot: a weight and AdamW's two moments, in fp32."""
MAX_PARAMETERS = (MAX_BLOB_BYTES - _BESIDE_BYTES) // _PARAMETER_BYTES
"""The most trained parameters whose snapshot fits into one blob."""


def require_possible_size(model: ModelConfig) -> None:
    """Raise ModelError if peers could not train these weights, or not exchange them in a blob."""
    if model.pretrained.probes.experts_per_token and not model.lora.rank:
        cause = "full fine-tuning of a mixture of experts is not supported"
        raise ModelError(cause, "train adapters: run create --lora-rank 8, without --full")
    count = count_parameters(model)
    if count > MAX_PARAMETERS:
        raise ModelError(
            f"this model has {count / 1e9:.2f} billion parameters, a run can train "
            f"{MAX_PARAMETERS / 1e9:.2f} billion at most",
            "choose a smaller model, or train adapters (run create --lora-rank 8, without --full)",
        )
    tensors = list_tensors(parameter_shapes(model))
    if estimate_header_bytes(tensors) > max_encoded_bytes(BlobHeader):
        raise ModelError(
            f"this model has {len(tensors)} tensors, more than a blob's header can list",
            "choose one with fewer layers or experts",
        )


def expect_update(
    config: RunConfig,
    epoch: EpochIndex,
    opened: OpenRound,
    slot: Slot,
    payload_hash: BlobHash,
    size_bytes: int | None = None,
) -> Expectation:
    """Describe a valid update for a slot, given the hash and size that its trainer has signed."""
    run, schema, tensors = _describe_tier(config, slot.tier)
    return Expectation(
        max_bytes=MAX_BLOB_BYTES if size_bytes is None else size_bytes,
        kind=BlobKind.UPDATE,
        run_id=run,
        epoch=epoch,
        round=opened.round,
        batch=slot.batch,
        producer=slot.trainer,
        tier=slot.tier,
        helper=slot.helper,
        schema_hash=schema,
        codec=None,
        tensors=tensors,
        tokens=None,
        payload_hash=payload_hash,
        shard_count=len(opened.groups),
    )


@lru_cache(maxsize=16)  # a witness needs these for every update
def _describe_tier(
    config: RunConfig, tier: Tier
) -> tuple[RunId, SchemaHash, tuple[TensorEntry, ...]]:
    tensors = list_tensors(parameter_shapes(config.model, tier))
    return run_id(config), schema_hash(model_schema(config.model)), tensors


def expect_parameters(
    config: RunConfig, tier: Tier, param_round: RoundIndex | None, size_bytes: int
) -> Expectation:
    """Describe a valid snapshot of a tier and round; of any but 0 if `param_round` is None.

    Before the first round the moments are zeros. They would triple an early joiner's download.
    """
    moments = (
        () if param_round == 0 else make_optimizer(config.optimizer, config.model).moment_names
    )
    flat = (count_parameters(config.model, tier),)
    moment_shapes = {STATE_PREFIX + name: flat for name in moments}
    shapes = {**parameter_shapes(config.model, tier), **moment_shapes}
    step_count = TensorEntry(STEP_COUNT, (1,), "uint32")
    dtype = config.optimizer.state_dtype
    entries = (*(TensorEntry(name, shape, dtype) for name, shape in shapes.items()), step_count)
    return Expectation(
        max_bytes=size_bytes,
        kind=BlobKind.PARAMETERS,
        run_id=run_id(config),
        epoch=ANY_EPOCH,
        round=param_round,
        batch=None,
        producer=None,
        tier=tier,
        schema_hash=schema_hash(model_schema(config.model)),
        codec=None,
        tensors=tuple(sorted(entries, key=lambda entry: entry.name)),
        tokens=None,
        payload_hash=None,
    )
