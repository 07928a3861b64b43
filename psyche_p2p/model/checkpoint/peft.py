"""Adapters on disk, as the peft library has them, and their way into the model they are for.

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
_OTHER_KINDS = ("use_dora", "use_rslora", "rank_pattern", "alpha_pattern", "fan_in_fan_out")
"""Keys of adapters that count in another way than ours."""


def is_adapter(folder: Path) -> bool:
    """Whether a folder holds adapters instead of a model."""
    return (folder / ADAPTER_CONFIG).is_file()


def write_adapter(
    folder: Path, config: ModelConfig, state: Mapping[str, Tensor], base: str, files: TokenizerFiles
) -> CheckpointManifest:
    """Write a run's adapters for the model `base`, a folder or a name, with a tokenizer's files."""
    stored = {name: tensor.detach().cpu().contiguous() for name, tensor in sorted(state.items())}
    with new_folder(folder, replace=True) as partial:
        text = json.dumps(_describe(config, state, base), indent=2) + "\n"
        (partial / ADAPTER_CONFIG).write_text(text)
        named = {_PREFIX + name: tensor for name, tensor in stored.items()}
        save_file(named, partial / _TENSORS, metadata={"format": "pt"})
        (partial / _TENSORS).chmod(0o644)  # safetensors makes it readable by its owner alone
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
    """Where the model is that these adapters are for."""
    return str(read_json_object(folder / ADAPTER_CONFIG, _MAX_BYTES).get("base_model_name_or_path"))


def find_adapters(folder: Path) -> dict[str, StoredTensor]:
    """The adapters of a folder by the names that a run has for them."""
    tensors = read_header(folder / _TENSORS)
    return {name.removeprefix(_PREFIX): tensor for name, tensor in tensors.items()}


def merge_lora(folder: Path, state: Mapping[str, Tensor]) -> dict[str, Tensor]:
    """The parameters of a model with what adapters add to them; the rest is shared."""
    factor, adapters, folded = _read_factor(folder), find_adapters(folder), dict(state)
    for name in adapters:
        target = name.removesuffix(_A) + ".weight"
        if name.endswith(_B):
            continue
        shape = (adapters[name.removesuffix(_A) + _B].shape[0], adapters[name].shape[1])
        if target not in state or state[target].shape != shape:
            raise ModelError(
                f"{str(folder)!r} adapts {target!r}, {shape[0]} by {shape[1]}, which this model "
                "does not have",
                f"give the model that {ADAPTER_CONFIG} names",
            )
        a, b = (read_tensor(adapters[target.removesuffix(".weight") + one]) for one in (_A, _B))
        folded[target] = state[target] + factor * (b.float() @ a.float())
    return folded


def _read_factor(folder: Path) -> float:
    """What the product of two matrices counts."""
    values = read_json_object(folder / ADAPTER_CONFIG, _MAX_BYTES)
    odd = next((key for key in _OTHER_KINDS if values.get(key)), None)
    if values.get("peft_type") != "LORA" or odd is not None:
        raise ModelError(
            f"{str(folder)!r} holds adapters of another kind: {odd or values.get('peft_type')}",
            "merge them with the peft library",
        )
    return float(values["lora_alpha"]) / int(values["r"])
