"""Models of billions of parameters, tested without holding more than a part of one in memory."""

import math
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from psyche_p2p.blobs import (
    MAX_BLOB_BYTES,
    Origin,
    compute_blob_hash,
    decode_manifest,
    list_tensors,
)
from psyche_p2p.blobs.layout import draft_header
from psyche_p2p.blobs.manifest import count_chunks
from psyche_p2p.common.errors import ModelError
from psyche_p2p.common.ids import BlobHash, RoundIndex, Tier
from psyche_p2p.config import OptimizerConfig, RunConfig, canonical_bytes, load_run_config, run_id
from psyche_p2p.model.nn.transformer import empty_model
from psyche_p2p.model.spec.param_root import param_root
from psyche_p2p.model.spec.schema import model_schema, parameter_shapes, schema_hash
from psyche_p2p.node.jobs.snapshots import find_parameters_fault
from psyche_p2p.training.ipc.formats import ANY_EPOCH, expect_parameters, require_possible_size
from psyche_p2p.training.ipc.messages import Setup
from psyche_p2p.training.state import load_parameters, open_training_state, seal_parameters
from psyche_p2p.wire import BlobHeader, BlobKind, ChunkManifest, Section, decode, encode
from psyche_p2p.wire.requests import ParameterOffer
from tests.support.model.configs import LLAMA_8B
from tests.support.paths import ROOT
from tests.support.training.teams import make_setup

LARGEST = LLAMA_8B | {"num_layers": 34}
"""8.5B parameters, whose snapshot with AdamW's moments just fits into a blob."""


def of_shape(**shape: Any) -> RunConfig:
    config = load_run_config(ROOT / "configs" / "nano.toml")
    return config.model_copy(update={"model": config.model.model_copy(update=shape)})


def make_origin(config: RunConfig) -> Origin:
    schema = schema_hash(model_schema(config.model))
    return Origin(run_id(config), ANY_EPOCH, RoundIndex(16), Tier(0), schema)


def test_header_and_manifest_of_the_largest_snapshot_round_trip() -> None:
    config = of_shape(**LARGEST).model_copy(update={"optimizer": OptimizerConfig(name="adamw")})
    require_possible_size(config.model)
    shapes = {
        name: tuple(weight.shape) for name, weight in empty_model(config.model).named_parameters()
    }
    assert list_tensors(shapes) == list_tensors(parameter_shapes(config.model))
    tensors = expect_parameters(config, Tier(0), None, MAX_BLOB_BYTES).tensors
    assert tensors is not None
    sections = tuple(Section(tensor.name, 4 * math.prod(tensor.shape)) for tensor in tensors)
    draft = draft_header(BlobKind.PARAMETERS, make_origin(config), tensors)
    header = replace(draft, sections=sections)
    assert decode(BlobHeader, encode(header)) == header
    size_bytes = len(encode(header)) + sum(section.size_bytes for section in sections)
    manifest = ChunkManifest(size_bytes, (BlobHash(b"\xff" * 32),) * count_chunks(size_bytes))
    found = decode_manifest(encode(manifest), compute_blob_hash(manifest), MAX_BLOB_BYTES)
    assert found == manifest


def test_model_too_large_for_a_snapshot_is_refused(tmp_path: Path) -> None:
    setup = Setup(
        config=canonical_bytes(of_shape(**LARGEST | {"num_layers": 35})).decode(),
        store=str(tmp_path),
        store_bytes=1,
        peer="",
        tier=0,
        device="cpu",
        threads=1,
        micro_batch=1,
        compile=False,
    )
    with pytest.raises(ModelError, match=r"8\.68 billion parameters, .* 8\.57 billion at most"):
        open_training_state(setup)


def test_moe_snapshot_with_thousands_of_tensors_round_trips(tmp_path: Path) -> None:
    """Its header exceeds the size limit of other runs' headers."""
    shape = {"num_layers": 12, "num_experts": 64, "hidden_size": 16, "intermediate_size": 16}
    config = of_shape(**shape, max_tier=0)
    state = open_training_state(make_setup(tmp_path, config, 0, micro_batch=1))
    sealed = seal_parameters(state, RoundIndex(16), Tier(0))
    assert len(sealed.header.tensors) > 2400
    assert len(encode(sealed.header)) > 256 << 10
    blob, size_bytes = state.store.add(sealed), sealed.manifest.size_bytes
    offer = ParameterOffer(Tier(0), RoundIndex(16), blob, size_bytes)
    roots = {RoundIndex(16): (param_root(config.model, state.masters),)}
    assert find_parameters_fault(state.store, config, offer, roots) is None
    load_parameters(state, blob)
    assert state.replica.rounds == 16


def test_model_with_too_many_tensors_is_refused() -> None:
    require_possible_size(of_shape(num_layers=48, num_experts=128).model)
    with pytest.raises(ModelError, match=r"this model has 77903 tensors, .*; choose"):
        require_possible_size(of_shape(num_layers=100, num_experts=256, hidden_size=16).model)
