"""Comparing a published model with recomputed weights.

The model is written again, by the code that peers use, and the files are compared byte for byte.
Comparing parsed values would miss whatever another library parses differently.
"""

from pathlib import Path
from typing import Any

import torch

from psyche_p2p.common.errors import ModelError, StorageError
from psyche_p2p.config import ModelConfig
from psyche_p2p.model.checkpoint.base_model import (
    locate_base,
    merge_adapter,
    open_pinned,
    write_merged,
)
from psyche_p2p.model.checkpoint.manifest import MANIFEST_FILE, digest_file
from psyche_p2p.model.checkpoint.peft import is_adapter, read_base_name, write_adapter
from psyche_p2p.model.checkpoint.pretrained import find_model
from psyche_p2p.model.checkpoint.reader import Checkpoint, open_checkpoint
from psyche_p2p.model.checkpoint.writer import WriteOptions, write_checkpoint, write_tier
from psyche_p2p.model.nn.feed_forward import SuffixGate, compute_gate
from psyche_p2p.model.nn.hf_config import (
    CONFIG_FILE,
    read_values,
    to_hugging_face,
    without_own_keys,
)
from psyche_p2p.model.spec.lora import without_adapter
from psyche_p2p.model.spec.pinned import PinnedModel
from psyche_p2p.model.spec.tiers import UNIVERSAL
from psyche_p2p.model.spec.tokenizer_files import (
    TokenizerFiles,
    describe_tokenizer_files,
    read_tokenizer_files,
)
from psyche_p2p.model.spec.tokenizer_settings import (
    GENERATION_FILE,
    SPECIAL_TOKENS,
    TOKENIZER_SETTINGS,
    read_settings,
)
from psyche_p2p.training.state import ReplicaState

_INERT = (
    *(MANIFEST_FILE, "result.json", "eval_results.json"),
    *("*.md", "LICENSE", "LICENSE.txt", ".git", ".gitattributes", ".cache", ".DS_Store"),
)
"""The entries that say nothing about a model's outputs. A loader may prefer any other file."""
_SETTINGS = (GENERATION_FILE, SPECIAL_TOKENS, TOKENIZER_SETTINGS)
_MERGE_ERROR = 2**-20
"""The error of a merge in float32, relative to the matrix's largest value: 8 units of rounding."""


def open_given_base(model: ModelConfig, source: str) -> Checkpoint | None:
    """Open the model that the verifier has given as `--base`, if any."""
    if not source:
        if model.lora.rank:
            raise StorageError("this run trains LoRA adapters", "give their base model as --base")
        return None
    # The adapter and the model card send their users to the model of the run's name.
    name = model.pretrained.name
    if name and source != name and not Path(source).expanduser().is_dir():
        cause = f"the run names {name} as its base model, and not {source}"
        raise StorageError(cause, "give that name as --base only if you trust it")
    try:
        folder = _find_base(model, source)
        if not model.lora.rank:
            return open_checkpoint(folder)
        _read_tokenizer(folder, model)
        return open_pinned(PinnedModel.of_base(model), folder)
    except ModelError as error:  # the verifier's mistake, which refutes nothing
        raise StorageError(f"--base: {error.cause}", error.remedy) from error


def _find_base(model: ModelConfig, source: str) -> Path:
    revision = model.pretrained.revision or None
    try:
        return locate_base(source, revision)
    except ModelError:
        if source != model.pretrained.name:  # such as a mistyped directory
            raise
    # The verifier has named this model, so the download is not the archive's choice.
    return find_model(source, revision)


def list_unchecked_files(folder: Path) -> list[str]:
    """Name the entries of a model's directory that `compare_model` allows, but does not compare."""
    return sorted(path.name for path in folder.iterdir() if _is_inert(path))


def list_changed_files(folder: Path, state: ReplicaState, base: Checkpoint) -> dict[str, list[str]]:
    """Return the files, besides the weights, in which a model differs from its base.

    Each comes with the keys that differ, if it holds settings. Both sides are read as a run would
    write them, so that a file is not named for its formatting, or for a key that all runs drop.
    """
    gate = compute_gate(state.config, state.replica.rounds)
    ours = _describe_files(folder, without_adapter(state.config.model), gate)
    theirs = _describe_files(base.folder, base.config, base.suffix_gate)
    changed = {}
    for name in sorted(ours.keys() | theirs.keys()):
        match ours.get(name), theirs.get(name):
            case own, other if own == other:
                pass
            case dict(own), dict(other):
                keys = sorted(own.keys() | other.keys())
                changed[name] = [key for key in keys if own.get(key, ...) != other.get(key, ...)]
            case _:
                changed[name] = []
    return changed


def _describe_files(
    folder: Path, model: ModelConfig, gate: SuffixGate | None
) -> dict[str, bytes | dict[str, Any]]:
    """Return the values of each file of settings, and the bytes of the tokenizer's other files."""
    files = read_tokenizer_files(folder)
    settings = {name: read_settings(files, name) for name in _SETTINGS if name in files}
    # Tiers change nothing that the full model computes.
    untiered = model.model_copy(update={"max_tier": 0})
    config = to_hugging_face(untiered, UNIVERSAL, "float32", gate)
    return {**files, **settings, CONFIG_FILE: config}


def _is_inert(path: Path) -> bool:
    return any(map(path.match, _INERT))


def compare_model(folder: Path, state: ReplicaState, base: Checkpoint | None, scratch: Path) -> str:
    """Raise an error unless a directory holds this state's model; return what was compared."""
    if base is not None and state.config.model.lora.rank:
        ours, form = _write_adapted(folder, state, base, scratch)
    else:
        ours, form = _write_full(folder, state, scratch)
    expected = {path.name for path in ours.iterdir()} - {MANIFEST_FILE}
    for name in sorted(expected):
        path = folder / name
        if not path.is_file():
            raise ModelError(f"{path} is missing")
        is_same_size = path.stat().st_size == (ours / name).stat().st_size
        if not is_same_size or digest_file(path) != digest_file(ours / name):
            raise ModelError(f"{path} is not the run's result after {state.replica.rounds} rounds")
    for path in sorted(folder.iterdir()):
        if path.name not in expected and not _is_inert(path):
            raise StorageError(f"{path} is not from the run, and may be loaded", "remove it")
    return form


def _write_full(folder: Path, state: ReplicaState, scratch: Path) -> tuple[Path, str]:
    """Write the weights at the tier and in the dtype of the published model."""
    model = state.config.model
    theirs = open_checkpoint(folder, base_width=model.intermediate_size, verify_hashes=False)
    tier = theirs.held_tier
    gate = compute_gate(state.config, state.replica.rounds)
    files = _read_tokenizer(folder, model)
    dtype = state.config.optimizer.state_dtype
    options = WriteOptions(dtype, tokenizer_files=files, suffix_gate=gate)
    write_checkpoint(scratch / "full", model, state.masters, options=options)
    values = read_values(folder)
    is_export = values == without_own_keys(values)
    if (tier, theirs.dtype, is_export) == (UNIVERSAL, dtype, False):
        return scratch / "full", "the weights"
    full = open_checkpoint(scratch / "full", verify_hashes=False)
    write_tier(scratch / "model", full, tier, WriteOptions(theirs.dtype, plain=is_export))
    return scratch / "model", f"the weights of tier {tier} in {theirs.dtype}"


def _write_adapted(
    folder: Path, state: ReplicaState, base: Checkpoint, scratch: Path
) -> tuple[Path, str]:
    """Write the adapter, or its merge if that is what was published."""
    model = state.config.model
    name = model.pretrained.name
    if not name and is_adapter(folder):
        # The peer wrote its own path. A name on the hub would make peft load a stranger's model.
        name = str(Path("/", read_base_name(folder)))
        if Path(name).exists() and not base.folder.samefile(name):
            cause = f"the adapter would be loaded onto the model in {name}"
            raise StorageError(cause, "give that model as --base")
    adapter = scratch / "adapter"
    write_adapter(adapter, model, state.masters, name, _read_tokenizer(base.folder, model))
    if is_adapter(folder):
        return adapter, "the adapter"
    theirs = open_checkpoint(folder, verify_hashes=False)
    config, merge = merge_adapter(adapter, base)

    def read(name: str) -> torch.Tensor:
        is_adapted = name.removesuffix("weight") + "lora_A.weight" in state.masters
        return _take_if_close(theirs, name, merge(name)) if is_adapted else merge(name)

    write_merged(scratch / "model", config, read, base, replace=False, adapter=adapter)
    return scratch / "model", "the merged weights (within rounding)"


def _take_if_close(theirs: Checkpoint, name: str, ours: torch.Tensor) -> torch.Tensor:
    """Return the published matrix if another machine may have rounded ours to it; else ours."""
    if name not in theirs.tensors or theirs.tensors[name].shape != ours.shape:
        return ours
    stated = theirs.read_tensor(name)
    error = _MERGE_ERROR * ours.abs().max()
    # The bounds are rounded, not widened: one unit of bf16 can exceed all that an adapter adds.
    lowest = (ours - error).to(stated.dtype)
    highest = (ours + error).to(stated.dtype)
    return stated if ((lowest <= stated) & (stated <= highest)).all() else ours


def _read_tokenizer(folder: Path, model: ModelConfig) -> TokenizerFiles:
    files = read_tokenizer_files(folder)
    if differing := set(describe_tokenizer_files(files)) ^ set(model.pretrained.files):
        raise ModelError(f"{folder / min(differing).split()[0]} is not the file that the run pins")
    return files
