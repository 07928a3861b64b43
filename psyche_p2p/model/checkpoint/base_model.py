"""The frozen base model of a LoRA run: locating it, verifying it and merging adapters into it."""

import dataclasses
import shlex
from collections.abc import Callable
from pathlib import Path

import torch
from torch import Tensor

from psyche_p2p.common.errors import ModelError
from psyche_p2p.common.files import stamp_file
from psyche_p2p.common.ids import ParamRoot
from psyche_p2p.config import LoRAConfig, ModelConfig
from psyche_p2p.config.pretrained import EMBEDDING, HEAD
from psyche_p2p.model.checkpoint.manifest import MANIFEST_FILE, digest_file
from psyche_p2p.model.checkpoint.peft import (
    is_adapter,
    open_adapter,
    read_base_name,
    read_base_revision,
    read_lora,
)
from psyche_p2p.model.checkpoint.reader import Checkpoint, open_checkpoint
from psyche_p2p.model.checkpoint.safetensors import find_tensors
from psyche_p2p.model.checkpoint.writer import ReadTensor, WriteOptions, stream_checkpoint
from psyche_p2p.model.nn.hf_config import CONFIG_FILE, check_config, read_values
from psyche_p2p.model.nn.transformer import Transformer, initial_state, model_from_state
from psyche_p2p.model.spec.pinned import PinnedModel
from psyche_p2p.model.spec.schema import parameter_shapes
from psyche_p2p.model.spec.tokenizer_files import (
    TOKENIZER_FILE,
    read_tokenizer_files,
    with_chat_format_of,
)


def describe_base(base: Checkpoint) -> tuple[str, ...]:
    """Return name, size and hash of a base model's files, as in `model.lora.files`."""
    digests = {path.name: digest_file(path) for path in _list_files(base.folder)}
    return tuple(f"{name} {file.size_bytes} {file.digest.hex()}" for name, file in digests.items())


def _list_files(folder: Path) -> list[Path]:
    names = {CONFIG_FILE, *(tensor.path.name for tensor in find_tensors(folder).values())}
    return [folder / name for name in sorted(names)]


def locate_base(source: str, revision: str | None = None) -> Path:
    """Find a base model in a directory or in the local Hugging Face cache, without any download."""
    if (folder := Path(source).expanduser()).is_dir():
        return folder
    from huggingface_hub import snapshot_download

    try:
        snapshot = snapshot_download(
            source, revision=revision, local_files_only=True, allow_patterns=CONFIG_FILE
        )
    except (OSError, ValueError) as error:
        download = f"hf download {shlex.quote(source)}"
        if revision is not None:
            raise ModelError(
                f"the adapter was trained on revision {revision} of {source!r}, which is not in "
                "the Hugging Face cache",
                f"download it first: {download} --revision {revision}",
            ) from error
        raise ModelError(
            f"the base model {source!r} is neither a directory nor in the Hugging Face cache",
            f"correct the path, or download the model first: {download}",
        ) from error
    return Path(snapshot)


def open_pinned(model: PinnedModel, folder: Path) -> Checkpoint:
    """Open a pinned model in a directory. Raises ModelError unless it has the pinned files."""
    wanted = model.files
    base = open_checkpoint(folder, verify_hashes=False)  # the run's pins decide, not a manifest
    stamps = tuple(map(stamp_file, _list_files(folder)))
    actual = describe_base(base)
    if actual != wanted:
        differing = sorted(set(actual) ^ set(wanted))[0].partition(" ")[0]
        known = model.name or "ask the run's owner which model that is"
        raise ModelError(
            f"the model in {str(base.folder)!r} is not this run's {model.title}: {differing} "
            "differs",
            f"pass the run's {model.title} with --{model.role}: {known}",
        )
    return dataclasses.replace(base, stamps=stamps)


def merge_adapter(folder: Path, base: Checkpoint) -> tuple[ModelConfig, ReadTensor]:
    """Return the config of `base` with the adapter in `folder` merged in, and a reader of weights.

    Each tensor is merged when it is read. Tied embeddings are untied if the adapter makes the input
    and output embeddings differ, as peft's `modules_to_save` does.

    Raises:
        ModelError: The adapter is not plain LoRA, or does not fit the model.
    """
    config = base.config
    if config.lora.rank:
        raise ModelError(f"{str(base.folder)!r} is an adapter too", "give its base model")
    shapes = {name: tensor.shape for name, tensor in base.tensors.items()}
    is_tied = config.tie_word_embeddings and EMBEDDING in shapes
    if is_tied:
        shapes[HEAD] = shapes[EMBEDDING]

    def read_base(name: str) -> Tensor:
        return base.read_tensor(EMBEDDING if is_tied and name == HEAD else name)

    def read(name: str) -> Tensor:
        return adapter.merge(name, read_base)

    adapter = open_adapter(folder, config, shapes)
    may_differ = is_tied and (adapter.changes(HEAD) or adapter.changes(EMBEDDING))
    if not may_differ or torch.equal(read(HEAD), read(EMBEDDING)):
        return config, read
    untie = {"tie_word_embeddings": False}
    pretrained = check_config(read_values(base.folder) | untie, base.folder).model.pretrained
    return config.model_copy(update={**untie, "pretrained": pretrained}), read


def write_merged(
    out: Path,
    config: ModelConfig,
    read: ReadTensor,
    base: Checkpoint,
    *,
    replace: bool,
    adapter: Path | None = None,
    on_progress: Callable[[str], None] = lambda _: None,
) -> ParamRoot:
    """Write merged weights with the dtype, tier and tokenizer of `base`, and return their root.

    The chat template and the EOS tokens are those of the directory `adapter`, if it has any.
    """
    options = WriteOptions(
        base.dtype,
        replace=replace,
        tokenizer_files=with_chat_format_of(read_tokenizer_files(base.folder), adapter),
        suffix_gate=base.suffix_gate,
        towers=base.towers,
        on_progress=on_progress,
    )
    return stream_checkpoint(out, config, read, base.held_tier, options).param_root


def load_merged(folder: Path, base_folder: Path | None = None) -> Transformer:
    """Load the base model of the adapter in `folder`, with the adapter merged in."""
    base = open_checkpoint(base_folder or find_base_of(folder))
    config, read = merge_adapter(folder, base)
    state = {name: read(name).float() for name in parameter_shapes(config, base.held_tier)}
    return model_from_state(config, state, base.held_tier)


def can_freeze(base: Checkpoint) -> bool:
    """Return whether a model can be quantized and offloaded: it is whole, and has no gate."""
    return not (base.is_sliced or base.suffix_gate)


def read_adapters(folder: Path, base: Checkpoint) -> tuple[ModelConfig, dict[str, Tensor]]:
    """Return the LoRA model and adapters with which `base` computes like the model in `folder`.

    `folder` holds an adapter, or else `base` itself.
    """
    if not can_freeze(base):
        cause = f"{str(base.folder)!r} cannot be quantized: it is a slice, or has a suffix gate"
        raise ModelError(cause, "omit --base-precision")
    # Only an adapted model has a frozen base, so a plain one gets the smallest adapter.
    lora, stored = (
        read_lora(folder, base.config) if is_adapter(folder) else (LoRAConfig(rank=1), {})
    )
    config = base.config.model_copy(update={"lora": lora, "max_tier": 0})
    return config, initial_state(config, 0) | stored  # an initial adapter changes nothing


def find_tokenizer(folder: Path) -> Path | None:
    """Return the tokenizer.json of a checkpoint or of an adapter's base model, or None."""
    path = (find_base_of(folder) if is_adapter(folder) else folder) / TOKENIZER_FILE
    return path if path.exists() else None


def find_base_of(adapters: Path) -> Path:
    """Locate an adapter's base model, without downloading it.

    An adapter that a peer saved in `RUN/adapter` or `RUN/checkpoints/round-N` uses `RUN/base`, if
    that exists. Otherwise the adapter's config names the base and its revision. The run's founder
    chose that name, so it is looked up only locally.
    """
    parent = adapters.resolve().parent
    is_of_a_round = parent.name == "checkpoints"
    beside = (parent.parent if is_of_a_round else parent) / "base"
    is_of_a_run = is_of_a_round or (adapters / MANIFEST_FILE).exists()
    if is_of_a_run and (beside / CONFIG_FILE).exists():
        return beside
    return locate_base(read_base_name(adapters), read_base_revision(adapters))
