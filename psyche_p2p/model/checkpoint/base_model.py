"""The model that a run's adapters are for: every trainer has it, and it is the same for all."""

from __future__ import annotations

import shlex
from pathlib import Path

from psyche_p2p.config import ModelConfig
from psyche_p2p.errors import ModelError
from psyche_p2p.model.checkpoint.manifest import digest_file
from psyche_p2p.model.checkpoint.peft import is_adapter, merge_lora, read_base_name
from psyche_p2p.model.checkpoint.reader import Checkpoint, open_checkpoint
from psyche_p2p.model.nn.hf_config import CONFIG_FILE
from psyche_p2p.model.nn.transformer import Transformer, model_from_state
from psyche_p2p.model.spec.tokenizer_files import TOKENIZER_FILE


def describe_base(base: Checkpoint) -> tuple[str, ...]:
    """A model's files, as a run's configuration names them (`model.lora.files`)."""
    names = {CONFIG_FILE, *(tensor.path.name for tensor in base.tensors.values())}
    found = {name: digest_file(base.folder / name) for name in sorted(names)}
    return tuple(f"{name} {one.size_bytes} {one.digest.hex()}" for name, one in found.items())


def locate_base(source: str) -> Path:
    """Find a base model in a directory or in the local Hugging Face cache, without any download."""
    if (folder := Path(source).expanduser()).is_dir():
        return folder
    from huggingface_hub import snapshot_download

    try:
        return Path(snapshot_download(source, local_files_only=True, allow_patterns=CONFIG_FILE))
    except (OSError, ValueError) as error:
        raise ModelError(
            f"the base model {source!r} is neither a directory nor in the Hugging Face cache",
            f"correct the path, or download the model first: hf download {shlex.quote(source)}",
        ) from error


def open_base(config: ModelConfig, folder: Path) -> Checkpoint:
    """Open the base model in a directory. Raises ModelError unless it has the pinned files."""
    wanted = config.lora.files
    base = open_checkpoint(folder, verify_hashes=False)
    found = describe_base(base)
    if found != wanted:
        differing = sorted(set(found) ^ set(wanted))[0].partition(" ")[0]
        known = config.pretrained.name or "its peers know which it is"
        raise ModelError(
            f"the model in {str(base.folder)!r} is not the one that this run adapts: {differing} "
            "differs",
            f"give the run's own with --base: {known}",
        )
    return base


def load_folded(folder: Path) -> Transformer:
    """The model that adapters are for, with these in it."""
    base = open_checkpoint(_find_base_of(folder))
    return model_from_state(base.config, merge_lora(folder, base.read_state()))


def find_tokenizer(folder: Path) -> Path | None:
    """The tokenizer's file of a checkpoint, or of the model that adapters are for."""
    path = (_find_base_of(folder) if is_adapter(folder) else folder) / TOKENIZER_FILE
    return path if path.exists() else None


def _find_base_of(adapters: Path) -> Path:
    """Prefer the copy that a peer downloaded: `RUN/base`, for `RUN/checkpoints/round-N`.

    The name in the checkpoint was chosen by the run's founder, so it starts no download.
    """
    checkpoints = adapters.resolve().parent
    downloaded = checkpoints.parent / "base"
    if checkpoints.name == "checkpoints" and (downloaded / CONFIG_FILE).exists():
        return downloaded
    return locate_base(read_base_name(adapters))
