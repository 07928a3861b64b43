"""LoRA adapters in peft's checkpoint format: writing, reading and merging.

(https://huggingface.co/docs/peft/developer_guides/checkpoint)
"""

from __future__ import annotations

import json
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from safetensors.torch import save_file
from torch import Tensor

from psyche_p2p.config import ModelConfig
from psyche_p2p.errors import ModelError
from psyche_p2p.files import new_folder, write_atomically
from psyche_p2p.model.checkpoint.manifest import MANIFEST_FILE, CheckpointManifest, digest_file
from psyche_p2p.model.checkpoint.safetensors import StoredTensor, read_header, read_tensor
from psyche_p2p.model.spec.json_file import read_json_object
from psyche_p2p.model.spec.param_root import param_root
from psyche_p2p.model.spec.schema import model_schema, schema_hash
from psyche_p2p.model.spec.tokenizer_files import TokenizerFiles
from psyche_p2p.model.spec.tokenizer_settings import sanitize_settings

ADAPTER_CONFIG = "adapter_config.json"
_TENSORS = "adapter_model.safetensors"
_PREFIX = "base_model.model."
_MAX_BYTES = 1 << 20
_A, _B = ".lora_A.weight", ".lora_B.weight"
_VARIANT_KEYS = ("use_dora", "use_rslora", "rank_pattern", "alpha_pattern", "fan_in_fan_out")
"""Config keys of LoRA variants whose update is not alpha / r * B A."""


def is_adapter(folder: Path) -> bool:
    """Return True if a directory holds an adapter rather than a full model."""
    return (folder / ADAPTER_CONFIG).is_file()


def write_adapter(
    folder: Path, config: ModelConfig, state: Mapping[str, Tensor], base: str, files: TokenizerFiles
) -> CheckpointManifest:
    """Write a run's LoRA weights and tokenizer files; `base` is a directory or a hub name."""
    stored = {name: tensor.detach().cpu().contiguous() for name, tensor in sorted(state.items())}
    with new_folder(folder, replace=True) as partial:
        text = json.dumps(_describe(config, state, base), indent=2) + "\n"
        (partial / ADAPTER_CONFIG).write_text(text)
        named = {_PREFIX + name: tensor for name, tensor in stored.items()}
        save_file(named, partial / _TENSORS, metadata={"format": "pt"})
        (partial / _TENSORS).chmod(0o644)  # safetensors makes it readable only by its owner
        for name, data in sanitize_settings(files).items():
            (partial / name).write_bytes(data)
        manifest = CheckpointManifest(
            schema_hash(model_schema(config)),
            param_root(config, stored),
            (),
            {path.name: digest_file(path) for path in partial.iterdir()},
        )
        write_atomically(partial / MANIFEST_FILE, manifest.to_json())
    return manifest


def _describe(config: ModelConfig, state: Mapping[str, Tensor], base: str) -> dict[str, Any]:
    layers = {name.removesuffix(_A).rpartition(".")[2] for name in state if name.endswith(_A)}
    return {
        "peft_type": "LORA",
        "task_type": "CAUSAL_LM",
        "base_model_name_or_path": base,
        "r": config.lora.rank,
        "lora_alpha": config.lora.alpha,
        "target_modules": sorted(layers),
        "lora_dropout": 0.0,
        "bias": "none",
        "inference_mode": True,
    }


def read_base_name(folder: Path) -> str:
    """Return the directory or hub name of an adapter's base model."""
    return str(read_json_object(folder / ADAPTER_CONFIG, _MAX_BYTES).get("base_model_name_or_path"))


def find_adapters(folder: Path) -> dict[str, StoredTensor]:
    """Return an adapter's tensors under their canonical names."""
    tensors = read_header(folder / _TENSORS)
    return {name.removeprefix(_PREFIX): tensor for name, tensor in tensors.items()}


def merge_lora(folder: Path, state: Mapping[str, Tensor]) -> dict[str, Tensor]:
    """Merge an adapter into a base model's weights, like peft's `merge_and_unload`.

    Tensors that the adapter stores in full (`modules_to_save`, trained biases) replace the base
    model's. Then every adapted matrix becomes W + alpha / r * B A. Other tensors are not copied.

    Raises:
        ModelError: The adapter is not plain LoRA, or has a tensor that does not fit the model.
    """
    scale, stored, merged = _read_scale(folder), find_adapters(folder), dict(state)
    layers = [name.removesuffix(_A) for name in stored if name.endswith(_A)]
    pairs = {
        f"{layer}.weight": (stored.pop(layer + _A), stored.pop(layer + _B))
        for layer in layers
        if layer + _B in stored
    }
    for name, tensor in stored.items():
        target = name.replace(".base_layer.", ".")  # peft's name for a layer that it wraps
        if target not in state or state[target].shape != tensor.shape:
            raise _mismatch(folder, target, f"shape {list(tensor.shape)}")
        merged[target] = read_tensor(tensor).float()
    for target, (a, b) in pairs.items():
        are_factors = len(a.shape) == len(b.shape) == 2 and a.shape[0] == b.shape[1]
        if (
            not are_factors
            or target not in state
            or state[target].shape != (b.shape[0], a.shape[1])
        ):
            raise _mismatch(folder, target, f"shape {list(b.shape)} x {list(a.shape)}")
        merged[target] = merged[target] + scale * (read_tensor(b).float() @ read_tensor(a).float())
    return merged


def _mismatch(folder: Path, name: str, shape: str) -> ModelError:
    return ModelError(
        f"{str(folder)!r} adapts {name[:200]!r} with {shape}, which this model does not have",
        f"give the base model that {ADAPTER_CONFIG} names, or merge with the peft library",
    )


def _read_scale(folder: Path) -> float:
    """Return the LoRA scale, alpha / r. Raises ModelError for other adapter types."""
    values = read_json_object(folder / ADAPTER_CONFIG, _MAX_BYTES)
    variant = next((key for key in _VARIANT_KEYS if values.get(key)), None)
    if values.get("peft_type") != "LORA" or variant is not None:
        raise ModelError(
            f"{str(folder)!r} is not a plain LoRA adapter: {variant or values.get('peft_type')}",
            "merge it with the peft library",
        )
    return float(values["lora_alpha"]) / int(values["r"])
