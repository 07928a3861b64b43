"""LoRA adapters in peft's checkpoint format: writing, reading and merging.

(https://huggingface.co/docs/peft/developer_guides/checkpoint)
"""

import json
import re
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Literal

import torch
from pydantic import BaseModel, ConfigDict, FiniteFloat, PositiveInt, ValidationError
from safetensors.torch import save_file
from torch import Tensor

from psyche_p2p.common.errors import ModelError
from psyche_p2p.common.files import new_folder, write_atomically
from psyche_p2p.config import LoRAConfig, ModelConfig
from psyche_p2p.config.pretrained import EMBEDDING, LAYERS, Role
from psyche_p2p.model.checkpoint.layouts import name_in_text_tower
from psyche_p2p.model.checkpoint.manifest import MANIFEST_FILE, CheckpointManifest, digest_file
from psyche_p2p.model.checkpoint.safetensors import StoredTensor, read_header, read_tensor
from psyche_p2p.model.spec.json_file import read_json_object
from psyche_p2p.model.spec.lora import find_role
from psyche_p2p.model.spec.param_root import param_root
from psyche_p2p.model.spec.schema import Shape, model_schema, schema_hash
from psyche_p2p.model.spec.tokenizer_files import TokenizerFiles, with_chat_format
from psyche_p2p.model.spec.tokenizer_settings import sanitize_settings

ADAPTER_CONFIG = "adapter_config.json"
_TENSORS = "adapter_model.safetensors"
_PREFIX = "base_model.model."
_MAX_BYTES = 1 << 20
_REVISION = re.compile(r"\w[\w.+-]{0,99}(/\w[\w.+-]{0,99}){0,3}", re.ASCII)
"""A commit, branch or tag. It becomes a path in the Hugging Face cache, so it must not climb."""
_A = ".lora_A.weight"
_B = ".lora_B.weight"
_PLAIN_KEYS = frozenset(
    {"auto_mapping", "base_model_name_or_path", "inference_mode", "peft_version", "revision"}
    | {"bias", "ensure_weight_tying", "exclude_modules", "layers_pattern", "layers_to_transform"}
    | {"lora_dropout", "megatron_core", "modules_to_save", "qalora_group_size", "target_modules"}
    | {"fan_in_fan_out", "task_type"}
)
"""Config keys that do not affect a merge. Any other key that is set selects a LoRA variant."""


class _PlainLoRA(BaseModel):
    """The keys of adapter_config.json that determine the update, alpha / r * B A."""

    model_config = ConfigDict(strict=True, extra="allow")

    peft_type: Literal["LORA"]
    r: PositiveInt
    lora_alpha: FiniteFloat
    init_lora_weights: bool | Literal["gaussian", "eva", "orthogonal"] = True
    """The other initializations, such as PiSSA, also change the base model."""


def is_adapter(folder: Path) -> bool:
    """Return True if a directory holds an adapter rather than a full model."""
    return (folder / ADAPTER_CONFIG).is_file()


def write_adapter(
    folder: Path, config: ModelConfig, state: Mapping[str, Tensor], base: str, files: TokenizerFiles
) -> CheckpointManifest:
    """Write a run's LoRA weights and tokenizer files; `base` is a directory or a hub name."""
    files = with_chat_format(files, config.lora.chat_template, config.lora.eos_tokens)
    stored = {name: tensor.detach().cpu().contiguous() for name, tensor in sorted(state.items())}
    with new_folder(folder, replace=True) as partial:
        text = json.dumps(_describe(config, state, base), indent=2) + "\n"
        (partial / ADAPTER_CONFIG).write_text(text)
        named = {_PREFIX + _to_published(config, name): stored[name] for name in stored}
        save_file(named, partial / _TENSORS, metadata={"format": "pt"})
        (partial / _TENSORS).chmod(0o644)  # safetensors makes it readable only by its owner
        for name, data in sanitize_settings(files).items():
            (partial / name).write_bytes(data)
        manifest = CheckpointManifest(
            schema_hash(model_schema(config)),
            param_root(config, stored),
            {path.name: digest_file(path) for path in partial.iterdir()},
        )
        write_atomically(partial / MANIFEST_FILE, manifest.to_json())
    return manifest


def _to_published(config: ModelConfig, name: str) -> str:
    """Return the name that a part of a decoder layer has in the published model."""
    return f"{config.pretrained.layers_path}.{name.removeprefix(LAYERS)}"


def _describe(config: ModelConfig, state: Mapping[str, Tensor], base: str) -> dict[str, Any]:
    adapted = [name.removesuffix(_A) for name in state if name.endswith(_A)]
    # Whole paths, since experts and other towers have modules of the same names.
    targets = sorted(_to_published(config, name) for name in adapted)
    roles = {find_role(config, f"{name}.weight") for name in adapted}
    return {
        "peft_type": "LORA",
        "task_type": "CAUSAL_LM",
        "base_model_name_or_path": base,
        "revision": config.pretrained.revision or None,
        "r": config.lora.rank,
        "lora_alpha": config.lora.alpha,
        "target_modules": targets,
        "fan_in_fan_out": Role.TRANSPOSED in roles,
        "lora_dropout": 0.0,
        "bias": "none",
        "inference_mode": True,
    }


def read_base_name(folder: Path) -> str:
    """Return the directory or hub name of an adapter's base model."""
    return str(read_json_object(folder / ADAPTER_CONFIG, _MAX_BYTES).get("base_model_name_or_path"))


def read_base_revision(folder: Path) -> str | None:
    """Return the hub's revision of an adapter's base model; None if the adapter records none."""
    revision = read_json_object(folder / ADAPTER_CONFIG, _MAX_BYTES).get("revision")
    if not revision:
        return None
    if not isinstance(revision, str) or not _REVISION.fullmatch(revision):
        cause = f"{str(folder / ADAPTER_CONFIG)!r}: revision is not a commit, branch or tag"
        raise ModelError(cause, "correct the file")
    return revision


def find_adapters(folder: Path, base: ModelConfig) -> dict[str, StoredTensor]:
    """Return an adapter's tensors under their canonical names."""
    layers = name_in_text_tower(f"{base.pretrained.layers_path}.")
    tensors = {}
    for stored, tensor in read_header(folder / _TENSORS).items():
        name = name_in_text_tower(stored.removeprefix(_PREFIX))
        tensors[LAYERS + name.removeprefix(layers) if name.startswith(layers) else name] = tensor
    return tensors


def read_lora(folder: Path, base: ModelConfig) -> tuple[LoRAConfig, dict[str, Tensor]]:
    """Read an adapter's rank, alpha and tensors. Raises ModelError unless it is plain LoRA."""
    settings = _read_settings(folder)
    stored = find_adapters(folder, base)
    tensors = {name: read_tensor(tensor).float() for name, tensor in stored.items()}
    try:
        return LoRAConfig(rank=settings.r, alpha=float(settings.lora_alpha)), tensors
    except ValidationError as error:
        raise _not_plain(folder, "its rank or alpha is out of range") from error


@dataclass(frozen=True, slots=True)
class StoredAdapter:
    """An adapter whose tensors fit a model. They are read when they are needed."""

    scale: float
    """alpha / rank."""
    tensors: Mapping[str, StoredTensor]
    base: ModelConfig

    def changes(self, name: str) -> bool:
        """Return True if merging changes the model's tensor of this name."""
        return name in self.tensors or _name_factor(name, _A) in self.tensors

    def merge(self, name: str, read_base: Callable[[str], Tensor]) -> Tensor:
        """Return a tensor of the model with the adapter merged in: W + alpha / rank * B A.

        A tensor that the adapter stores in full (`modules_to_save`, trained biases) first replaces
        the model's. The arithmetic is float32, with the bits of peft's `merge_and_unload`. A tensor
        without factors keeps its dtype, because a float32 embedding would double the peak memory.

        Raises:
            ModelError: A value is not finite.
        """
        weight = read_tensor(self.tensors[name]) if name in self.tensors else read_base(name)
        if _name_factor(name, _A) not in self.tensors:
            return weight
        a_ri = read_tensor(self.tensors[_name_factor(name, _A)]).float()
        b_or = read_tensor(self.tensors[_name_factor(name, _B)]).float()
        change = (b_or @ a_ri).mul_(self.scale)
        is_transposed = find_role(self.base, name) is Role.TRANSPOSED
        merged = (change.T.contiguous() if is_transposed else change).add_(weight)
        # The result is stored in the weight's dtype, and float16 ends at 65504.
        if not torch.stack(torch.aminmax(merged)).to(weight.dtype).isfinite().all():
            cause = "merging the adapter overflows: the weights would not be finite numbers"
            raise ModelError(cause, "use an earlier checkpoint")
        return merged


def open_adapter(folder: Path, base: ModelConfig, shapes: Mapping[str, Shape]) -> StoredAdapter:
    """Check an adapter against the tensors of a model, without reading any weight.

    The adapter is untrusted, so peft never reads its files: it would unpickle weights, and run the
    regular expressions and imports that a config names.

    Raises:
        ModelError: The adapter is not plain LoRA, or does not fit the model.
    """
    settings = _read_settings(folder)
    # `base_layer` is peft's name for a layer that it wraps
    found = find_adapters(folder, base)
    stored = {name.replace(".base_layer.", "."): tensor for name, tensor in found.items()}
    factors: dict[str, Shape] = {}
    for name, shape in shapes.items():
        if _name_factor(name, _A) in stored and len(shape) == 2 and name != EMBEDDING:
            outputs, inputs = shape[::-1] if find_role(base, name) is Role.TRANSPOSED else shape
            factors[_name_factor(name, _A)] = (settings.r, inputs)
            factors[_name_factor(name, _B)] = (outputs, settings.r)
    expected = {**shapes, **factors}
    for name, tensor in stored.items():
        if expected.get(name) != tensor.shape:
            raise _mismatch(folder, f"adapts {name[:200]!r} with shape {list(tensor.shape)}")
    if missing := sorted(factors.keys() - stored.keys()):
        raise _mismatch(folder, f"lacks {missing[0]!r}")
    return StoredAdapter(settings.lora_alpha / settings.r, stored, base)


def _name_factor(weight: str, factor: str) -> str:
    return weight.removesuffix(".weight") + factor


def _mismatch(folder: Path, problem: str) -> ModelError:
    return ModelError(
        f"{str(folder)!r} does not fit this model: it {problem}",
        f"give the base model that {ADAPTER_CONFIG} names, or merge with the peft library",
    )


def _read_settings(folder: Path) -> _PlainLoRA:
    """Read an adapter's config. Raises ModelError unless it describes plain LoRA."""
    try:
        settings = _PlainLoRA.model_validate(read_json_object(folder / ADAPTER_CONFIG, _MAX_BYTES))
    except ValidationError as error:
        detail = error.errors()[0]
        raise _not_plain(folder, f"{detail['loc'][0]}: {detail['msg']}") from error
    for key, value in (settings.model_extra or {}).items():
        if value and key not in _PLAIN_KEYS:
            raise _not_plain(folder, f"{key[:80]!r} is set")
    return settings


def _not_plain(folder: Path, problem: str) -> ModelError:
    return ModelError(
        f"{str(folder / ADAPTER_CONFIG)!r} does not describe plain LoRA: {problem}",
        "correct the file, or merge with the peft library",
    )
