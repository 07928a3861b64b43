"""Atomic writing of a checkpoint as a Hugging Face model directory."""

from __future__ import annotations

import json
from collections.abc import Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import torch
from safetensors import SafetensorError
from safetensors.torch import save_file
from torch import Tensor

from psyche_p2p.common.errors import StorageError
from psyche_p2p.common.files import new_folder, write_atomically
from psyche_p2p.common.ids import ParamRoot, Tier
from psyche_p2p.config import ModelConfig
from psyche_p2p.model.checkpoint.layouts import unstack_experts
from psyche_p2p.model.checkpoint.manifest import MANIFEST_FILE, CheckpointManifest, digest_file
from psyche_p2p.model.checkpoint.safetensors import (
    STORED_TYPES,
    StoredDtype,
    name_weights_file,
    write_index,
)
from psyche_p2p.model.nn.feed_forward import SuffixGate
from psyche_p2p.model.nn.hf_config import CONFIG_FILE, to_hugging_face, without_own_keys
from psyche_p2p.model.nn.transformer import require_state
from psyche_p2p.model.spec.hf_names import with_stored_names
from psyche_p2p.model.spec.param_root import ParamTree
from psyche_p2p.model.spec.schema import model_schema, parameter_shapes, schema_hash
from psyche_p2p.model.spec.tiers import UNIVERSAL
from psyche_p2p.model.spec.tokenizer_files import (
    OWN_GENERATION,
    TOKENIZER_FILE,
    TokenizerFiles,
    is_byte_level,
    make_byte_tokenizer_files,
)
from psyche_p2p.model.spec.tokenizer_settings import GENERATION_FILE, sanitize_settings

_TORCH_TYPES = {stored.name: stored.torch_type for stored in STORED_TYPES.values()}


@dataclass(frozen=True, slots=True)
class WriteOptions:
    """Options of `write_checkpoint`.

    `tokenizer_files` are copied, with only their allowlisted settings.
    `plain` omits the manifest and the tier metadata, leaving an ordinary transformers model.
    `suffix_gate` is the gate of the round that the weights belong to.
    """

    dtype: StoredDtype = "float32"
    max_file_bytes: int = 4 << 30
    replace: bool = False
    tokenizer_files: TokenizerFiles = field(default_factory=dict)
    suffix_roots: tuple[bytes, ...] = ()
    plain: bool = False
    suffix_gate: SuffixGate | None = None


_DEFAULTS = WriteOptions()


def write_checkpoint(
    folder: Path,
    config: ModelConfig,
    state: Mapping[str, Tensor],
    held_tier: Tier = UNIVERSAL,
    options: WriteOptions = _DEFAULTS,
) -> CheckpointManifest:
    """Write the weights of tier `held_tier`; `config` describes the tier-0 model."""
    require_state(parameter_shapes(config, held_tier), state)
    # Replacing deletes the directory, which a mistyped path must not do to any other.
    if options.replace and folder.exists() and not (folder / CONFIG_FILE).is_file():
        raise StorageError(f"{str(folder)!r} is not a checkpoint", "it will not be replaced")
    stored = {
        name: tensor.detach().to("cpu", _TORCH_TYPES[options.dtype]).contiguous()
        for name, tensor in sorted(state.items())
    }
    with new_folder(folder, replace=options.replace) as partial:
        values = to_hugging_face(config, held_tier, options.dtype, options.suffix_gate)
        _write_json(partial / CONFIG_FILE, without_own_keys(values) if options.plain else values)
        published = unstack_experts(with_stored_names(stored, values), values)
        _write_weights(partial, published, options.max_file_bytes)
        files = sanitize_settings(options.tokenizer_files)
        if TOKENIZER_FILE not in files and is_byte_level(config):
            files |= make_byte_tokenizer_files()
        for name, data in files.items():
            (partial / name).write_bytes(data)
        is_from_scratch = config.architecture != "custom" and not config.pretrained.config
        if is_from_scratch and GENERATION_FILE not in options.tokenizer_files:
            (partial / GENERATION_FILE).write_bytes(OWN_GENERATION)
        manifest = CheckpointManifest(
            schema_hash(model_schema(config, dict.fromkeys(stored, options.dtype))),
            _stored_root(config, stored, held_tier),
            options.suffix_roots,
            {path.name: digest_file(path) for path in partial.iterdir()},
        )
        if not options.plain:
            write_atomically(partial / MANIFEST_FILE, manifest.to_json())
    return manifest


def _stored_root(config: ModelConfig, stored: Mapping[str, Tensor], held_tier: Tier) -> ParamRoot:
    """Compute the root of the weights as a reader will see them, upcast to float32."""
    tree = ParamTree(config, held_tier)
    for name, tensor in stored.items():
        tree.update({name: tensor.to(torch.float32)})
    return tree.root()


def _write_weights(folder: Path, stored: Mapping[str, Tensor], max_file_bytes: int) -> None:
    files = _split(stored, max_file_bytes)
    names = [name_weights_file(number, len(files)) for number in range(1, len(files) + 1)]
    for name, tensors in zip(names, files, strict=True):
        _write_file(folder / name, tensors)
    if len(files) > 1:
        write_index(folder, names)


def _write_file(path: Path, tensors: dict[str, Tensor]) -> None:
    try:
        save_file(tensors, path, metadata={"format": "pt"})
        path.chmod(0o644)  # safetensors makes it readable only by its owner
    except SafetensorError as error:
        cure = "free some space on that disk"
        raise StorageError(f"cannot write {str(path)!r}: {error}", cure) from error


def _split(stored: Mapping[str, Tensor], max_file_bytes: int) -> list[dict[str, Tensor]]:
    files: list[dict[str, Tensor]] = [{}]
    used = 0
    for name, tensor in stored.items():
        if files[-1] and used + tensor.nbytes > max_file_bytes:
            files.append({})
            used = 0
        files[-1][name] = tensor
        used += tensor.nbytes
    return files


def _write_json(path: Path, values: Mapping[str, Any]) -> None:
    path.write_text(json.dumps(values, indent=2) + "\n")
