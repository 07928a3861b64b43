"""Create a run directory, from a run file or from a pretrained model and a dataset."""

from __future__ import annotations

import shutil
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass, replace
from pathlib import Path

import numpy as np
import torch
from torch import Tensor

from psyche_p2p.config import ModelConfig, RunConfig, load_run_config
from psyche_p2p.data.load import Downloads, load_samples, pin_data
from psyche_p2p.data.manifest import encode_manifest
from psyche_p2p.data.prepare.documents import find_sources
from psyche_p2p.data.prepare.encoders import find_answer_end, find_bos_token, load_encoder
from psyche_p2p.data.prepare.shards import PREPARE_CHECKPOINT, Plan, plan_preparation, prepare
from psyche_p2p.data.samples import SampleSource, without_prediction
from psyche_p2p.data.tokens import TOKENIZER, DatasetInfo, read_dataset_info
from psyche_p2p.errors import ConfigError, DataError, ModelError, ResourceError
from psyche_p2p.files import write_atomically
from psyche_p2p.identity import Identity, load_key, save_key
from psyche_p2p.ids import BatchInterval, ParamRoot
from psyche_p2p.model.checkpoint.pretrained import (
    find_model,
    require_same_loss,
    sort_ffn_by_importance,
    take_first_layers,
)
from psyche_p2p.model.checkpoint.reader import Checkpoint, open_checkpoint
from psyche_p2p.model.checkpoint.writer import WriteOptions, write_checkpoint
from psyche_p2p.model.nn.lora import adapted_model
from psyche_p2p.model.nn.transformer import initial_state, model_from_state
from psyche_p2p.model.spec.init import initial_roots
from psyche_p2p.model.spec.schema import count_parameters
from psyche_p2p.model.spec.tokenizer_files import (
    TokenizerFiles,
    describe_tokenizer_files,
    make_tokenizer_files,
    read_tokenizer_files,
    with_eos_token,
)
from psyche_p2p.model.spec.tokenizer_settings import sanitize_settings
from psyche_p2p.node.options import CHECKPOINT_FOLDER, OWNER_KEY, TOKENS_FOLDER
from psyche_p2p.runs.defaults import (
    RunSpec,
    choose_chat_length,
    describe_defaults,
    make_default_config,
    measure_round_s,
    tune_timeouts,
)
from psyche_p2p.runs.folder import (
    RUN_FILE,
    add_owner,
    link_base,
    make_run_folder,
    pin_initial_weights,
    require_free_name,
    with_members,
    write_run_file,
)
from psyche_p2p.runs.lora_defaults import (
    DEFAULT_RANK,
    add_lora,
    describe_memory,
    estimate_min_lora_bytes,
    supports_lora,
    with_lora_learning_rate,
)
from psyche_p2p.runs.progress import SILENT, Progress
from psyche_p2p.text import is_printable, round_off
from psyche_p2p.train.devices.memory import available_bytes
from psyche_p2p.train.ipc.formats import require_possible_size

_MANIFEST = "manifest.txt"
_INTERRUPTED_CONTENT = frozenset({TOKENS_FOLDER, OWNER_KEY, _MANIFEST})
"""The most that an interrupted `create_run_from_data` leaves behind. Other files are the user's."""
_IMPORTANCE_TOKENS = 4096
_MODEL_COPIES = 2
"""The weights, and their gradient while a step is timed."""
_COMPARED_TOKENS = 128
_MAX_DESCRIPTION_LENGTH = 500


@dataclass(frozen=True, slots=True)
class CreatedRun:
    """A new run directory, ready for `psyche-peer start --run-file`."""

    config: RunConfig
    run_file: Path
    param_root: ParamRoot
    """The hash of the initial weights."""
    data_manifest: bytes
    """The hash of the data manifest."""
    notes: tuple[str, ...]
    """Human-readable notes on the chosen defaults and the resources that the run needs."""


def create_run(
    run_file: Path | str,
    out: Path,
    *,
    pretrained: str | None = None,
    lora_rank: int | None = None,
    data_dir: Path | None = None,
    allowed_hosts: tuple[str, ...] = (),
    trainers: int | None = None,
    is_open: bool = False,
    with_checkpoint: bool = True,
    progress: Progress = SILENT,
) -> CreatedRun:
    """Create a run from a configuration: pin its data, and write its initial weights.

    Args:
        run_file: A TOML file, or the name of a built-in configuration such as `nano`.
        out: The run directory to create.
        pretrained: A directory or Hugging Face hub name. It replaces the file's `[model]`.
        lora_rank: Train LoRA adapters of this rank on `pretrained`.
        data_dir: The directory that the file's `data.files` are relative to.
        allowed_hosts: Private or redirected hosts that data may be downloaded from.
        trainers: Overrides `members.init_min_members`.
        is_open: Admit peers without an invitation.
        with_checkpoint: Write the initial weights. Required with `pretrained`.
        progress: Progress callbacks.

    Returns:
        The pinned configuration and the path of its file.

    Raises:
        ConfigError: The configuration or a combination of arguments is invalid.
        DataError: The data is invalid, or differs from the pinned manifest.
        ModelError: The model is unsupported or cannot be found.
        ResourceError: The model does not fit in this machine's memory.
        StorageError: `out` exists, or a file cannot be read or written.
    """
    if pretrained is None and lora_rank is not None:
        raise ConfigError("LoRA needs a base model", "pass `pretrained`")
    if pretrained is not None and not with_checkpoint:
        raise ConfigError("peers cannot compute pretrained weights", "omit `with_checkpoint`")
    _require_usable(out)
    base = None if pretrained is None else _open_pretrained(pretrained, lora_rank)
    config = load_run_config(Path(run_file), None if base is None else base.config)
    config = with_members(config, trainers, is_open=is_open)
    draft = _draft_from_config(
        config, data_dir, allowed_hosts, base, lora_rank, progress, has_state=with_checkpoint
    )
    make_run_folder(out)
    return _write_run(out, draft, None if lora_rank is None else base)


def create_run_from_data(
    pretrained: str,
    data: str,
    out: Path,
    *,
    lora_rank: int | None = None,
    trainers: int | None = None,
    is_open: bool = False,
    private_data: bool = False,
    progress: Progress = SILENT,
) -> CreatedRun:
    """Create a fine-tuning run: tokenize a dataset and choose default hyperparameters for it.

    If it is interrupted, the same call resumes tokenization.

    Args:
        pretrained: The model's directory or Hugging Face hub name.
        data: A file, directory or `hf://datasets/OWNER/NAME` URL of text or chats.
        out: The run directory to create.
        lora_rank: Train LoRA adapters of this rank in place of full fine-tuning.
        trainers: The number of trainers required to start. Default: 2, or 1 in an open run.
        is_open: Admit peers without an invitation.
        private_data: Do not let peers serve the data and base model to each other.
        progress: Progress callbacks.

    Returns:
        The chosen configuration and the path of its file.

    Raises:
        DataError: The dataset is invalid or too small.
        ModelError: The model is unsupported or cannot be found.
        ResourceError: The model does not fit in this machine's memory.
        StorageError: `out` exists, or a file cannot be read or written.
    """
    _require_usable(out)
    find_sources([data])  # fail on a wrong path before the model is downloaded
    base = _open_pretrained(pretrained, lora_rank)
    key = out / OWNER_KEY  # left by an interrupted call
    owner = load_key(key) if key.exists() else Identity.generate()
    description = "" if private_data else _describe_run(base, data)
    trainers = trainers or (1 if is_open else 2)
    spec = RunSpec(out.name, description, owner, trainers, not private_data, is_open)
    draft = _draft_from_data(base, data, out, spec, lora_rank, progress)
    return _write_run(out, draft, None if lora_rank is None else base)


@dataclass(frozen=True, slots=True)
class _Draft:
    """A run's content before it is written to its directory."""

    config: RunConfig
    samples: SampleSource
    state: Mapping[str, Tensor]
    """The initial weights. Empty if no checkpoint is to be written."""
    tokenizer_files: TokenizerFiles
    is_computable: bool = False
    """True if every peer can compute the whole initial checkpoint from the seed."""
    notes: tuple[str, ...] = ()


def _write_run(out: Path, draft: _Draft, lora_base: Checkpoint | None) -> CreatedRun:
    manifest = draft.samples.manifest
    write_atomically(out / _MANIFEST, encode_manifest(manifest))
    root, config = _write_initial_weights(out, draft)
    config = add_owner(config, out)
    run_file = write_run_file(out, config)
    if lora_base is not None:
        link_base(out, lora_base.folder)
    return CreatedRun(config, run_file, root, manifest.digest, draft.notes)


def _require_usable(out: Path) -> None:
    if not _is_interrupted(out):
        require_free_name(out)


def _open_pretrained(source: str, rank: int | None) -> Checkpoint:
    """Open a pretrained model, downloading it if needed, and record its hub name in its config."""
    base = open_checkpoint(find_model(source))
    _require_memory(base, rank)
    name = "" if Path(source).expanduser().is_dir() else source
    pretrained = base.config.pretrained.model_copy(update={"name": name})
    return replace(base, config=base.config.model_copy(update={"pretrained": pretrained}))


def _describe_run(base: Checkpoint, data: str) -> str:
    """Return a run description that names model and dataset but reveals no local path."""
    model = base.config.pretrained.name or base.folder.resolve().name
    text = data if "://" in data else Path(data).resolve().name
    description = f"{model}, fine-tuned on {text}"
    return (
        description
        if is_printable(description) and len(description) <= _MAX_DESCRIPTION_LENGTH
        else ""
    )


def _draft_from_data(
    base: Checkpoint, data: str, out: Path, spec: RunSpec, rank: int | None, progress: Progress
) -> _Draft:
    """Tokenize a dataset into the run directory and draft a run with default hyperparameters."""
    if rank is None:
        require_possible_size(base.config)
    path = base.folder / TOKENIZER
    plan = plan_preparation([data], load_encoder(path, None))
    length = choose_chat_length(base.config, plan.size_bytes) if plan.has_chats else 0
    with _open_run_folder(out):
        dataset = _prepare_tokens(
            replace(plan, sample_tokens=length), out / TOKENS_FOLDER, progress
        )
        bos_id = 0 if length else find_bos_token(path)  # chat templates add BOS themselves
        defaults = make_default_config(
            base.config, dataset, spec, chat_length=length, bos_token_id=bos_id
        )
        config, samples = _pin_data(defaults, out / TOKENS_FOLDER, progress)
        if rank is None:
            state = _make_initial_weights(config, base, samples, progress)
            round_s = measure_round_s(config, model_from_state(config.model, state))
        else:
            config = with_lora_learning_rate(
                _make_lora_config(config, base, samples, rank, progress)
            )
            state = {}
            progress.on_message("measuring the round time")
            round_s = _measure_lora_round_s(config, base)
    config = tune_timeouts(config, round_s)
    tokenizer_files: TokenizerFiles = sanitize_settings(read_tokenizer_files(base.folder))
    if rank is None:
        eos_id = find_answer_end(path) if length else None
        tokenizer_files = (
            tokenizer_files if eos_id is None else with_eos_token(tokenizer_files, eos_id)
        )
        config = _with_tokenizer_files(config, tokenizer_files)
    if not (out / OWNER_KEY).exists():
        save_key(spec.owner, out / OWNER_KEY)
    notes = (
        describe_defaults(config, dataset, round_s),
        f"all of this can be changed in {out / RUN_FILE} before the run begins",
    )
    return _Draft(config, samples, state, tokenizer_files, notes=notes)


def _draft_from_config(
    config: RunConfig,
    data_dir: Path | None,
    allowed_hosts: tuple[str, ...],
    base: Checkpoint | None,
    rank: int | None,
    progress: Progress,
    *,
    has_state: bool,
) -> _Draft:
    """Draft a run from an explicit configuration."""
    if rank is None:
        require_possible_size(config.model)
    config, samples = _pin_data(config, data_dir, progress, allowed_hosts)
    if base is not None and rank is not None:
        config = _make_lora_config(config, base, samples, rank, progress)
        notes = (f"a trainer needs {describe_memory(config)}",)
        return _Draft(config, samples, {}, read_tokenizer_files(base.folder), notes=notes)
    state = _make_initial_weights(config, base, samples, progress) if has_state else {}
    if base is None:
        tokenizer_files = _find_tokenizer(config, data_dir) if state else {}
        if not tokenizer_files:
            return _Draft(config, samples, state, {}, is_computable=True)
        return _Draft(
            _with_tokenizer_files(config, tokenizer_files), samples, state, tokenizer_files
        )
    tokenizer_files = sanitize_settings(read_tokenizer_files(base.folder))
    return _Draft(_with_tokenizer_files(config, tokenizer_files), samples, state, tokenizer_files)


def _require_memory(base: Checkpoint, rank: int | None) -> None:
    """Raise ResourceError if the model does not fit in host memory, before tokenizing any data."""
    available, part = available_bytes(torch.device("cpu")), take_first_layers(base).config
    whole_need = _MODEL_COPIES * 4 * count_parameters(base.config)
    output_need = 2 * part.vocab_size * part.hidden_size  # a bf16 copy of the LM head
    part_need = 4 * count_parameters(part) + output_need
    need = whole_need if rank is None else part_need
    if need <= available:
        return
    cure = "choose a smaller model, or create the run on another machine and copy its directory"
    if part_need <= available and supports_lora(base):
        trainer_need = estimate_min_lora_bytes(base.config)
        cure = (
            f"use LoRA: --lora-rank {DEFAULT_RANK} takes {round_off(part_need / 1e9)} GB here, and "
            f"{round_off(trainer_need / 1e9)} GB on each trainer with --base-precision nf4, "
            f"or {cure}"
        )
    raise ResourceError(
        f"this model takes {round_off(need / 1e9)} GB of memory here, "
        f"{round_off(available / 1e9)} are free",
        cure,
    )


def _with_tokenizer_files(config: RunConfig, tokenizer_files: TokenizerFiles) -> RunConfig:
    """Pin the hashes of the tokenizer files in the configuration."""
    files = {"files": describe_tokenizer_files(tokenizer_files)}
    pretrained = config.model.pretrained.model_copy(update=files)
    model = config.model.model_copy(update={"pretrained": pretrained})
    return config.model_copy(update={"model": model})


def _is_interrupted(out: Path) -> bool:
    """Return whether `out` holds an interrupted `create_run_from_data`."""
    is_prepared = (out / TOKENS_FOLDER).is_dir()
    return is_prepared and {path.name for path in out.iterdir()} <= _INTERRUPTED_CONTENT


@contextmanager
def _open_run_folder(out: Path) -> Iterator[None]:
    """Create the run directory or reuse an interrupted one. Remove a new one on unusable input."""
    is_resumed = _is_interrupted(out)
    if not is_resumed:
        make_run_folder(out)
    try:
        yield
    except (DataError, ModelError):
        if not is_resumed and not (out / TOKENS_FOLDER / PREPARE_CHECKPOINT).exists():
            shutil.rmtree(out, ignore_errors=True)
        raise


def _prepare_tokens(plan: Plan, folder: Path, progress: Progress) -> DatasetInfo:
    """Tokenize the plan's sources into `folder`."""
    progress.report_skipped(plan.left_out)
    with progress.track_bytes("preparing", plan.size_bytes) as on_done:
        prepare(plan, folder, on_done=on_done)
    return read_dataset_info(folder)


def _pin_data(
    config: RunConfig,
    data_dir: Path | None,
    progress: Progress,
    allowed_hosts: tuple[str, ...] = (),
) -> tuple[RunConfig, SampleSource]:
    """Load the run's samples, and pin their manifest hash in the configuration."""
    with progress.track_reading() as on_progress:
        samples = load_samples(
            config, data_dir, on_progress, Downloads(allowed_hosts=allowed_hosts)
        )
    return pin_data(config, samples), samples


def _find_tokenizer(config: RunConfig, data_dir: Path | None) -> TokenizerFiles:
    """Return the tokenizer files of locally prepared data, for a model trained from scratch."""
    if data_dir is None or config.data.provider != "tokens" or not (data_dir / TOKENIZER).exists():
        return {}
    return make_tokenizer_files(
        (data_dir / TOKENIZER).read_bytes(), read_dataset_info(data_dir).separator
    )


def _make_initial_weights(
    config: RunConfig, base: Checkpoint | None, samples: SampleSource, progress: Progress
) -> dict[str, Tensor]:
    """Return the initial weights: random, or pretrained with FFN neurons sorted for the tiers."""
    if base is None:
        progress.on_message("initializing weights")
        return initial_state(config.model, config.run.seed)
    progress.on_message("checking the model and sorting its FFN neurons by importance")
    model = model_from_state(config.model, base.read_state())
    tokens_bt = _read_unmasked(samples, -(-_IMPORTANCE_TOKENS // config.data.sequence_length))
    require_same_loss(model, tokens_bt[:1, :_COMPARED_TOKENS])
    sort_ffn_by_importance(model, tokens_bt)
    return dict(model.named_parameters())


def _make_lora_config(
    config: RunConfig, base: Checkpoint, samples: SampleSource, rank: int, progress: Progress
) -> RunConfig:
    """Turn the run into a LoRA run, after checking that the base model's loss is reproduced.

    Reads only the first layers: trainers may quantize a model that does not fit here in fp32.
    """
    progress.on_message("checking the model")
    adapted = add_lora(config, base, rank)
    part = take_first_layers(base)
    model = model_from_state(part.config, part.read_state())
    require_same_loss(model, _read_unmasked(samples, 1)[:, :_COMPARED_TOKENS])
    return adapted


def _measure_lora_round_s(config: RunConfig, base: Checkpoint) -> float:
    """Estimate this machine's time per LoRA round by extrapolating from the first layers."""
    part = take_first_layers(base)
    adapted = part.config.model_copy(update={"lora": config.model.lora})
    model = adapted_model(adapted, initial_state(adapted, config.run.seed), part.read_tensor)
    seconds = measure_round_s(config.model_copy(update={"model": part.config}), model)
    return seconds * _count_matmul_parameters(base.config) / _count_matmul_parameters(part.config)


def _count_matmul_parameters(model: ModelConfig) -> int:
    """Count the parameters in matrix multiplications, which excludes an untied embedding."""
    looked_up = 0 if model.tie_word_embeddings else model.vocab_size * model.hidden_size
    return count_parameters(model) - looked_up


def _read_unmasked(samples: SampleSource, count: int) -> Tensor:
    """Read the first samples, with the loss mask removed so that every token is predicted."""
    read = samples.train_samples(BatchInterval(0, count))
    return torch.as_tensor(np.where(read < 0, without_prediction(read), read))


def _write_initial_weights(out: Path, draft: _Draft) -> tuple[ParamRoot, RunConfig]:
    """Write the initial checkpoint, if any. Return its root and the configuration that pins it."""
    config, folder = draft.config, out / CHECKPOINT_FOLDER
    if not draft.state:
        return initial_roots(config.model, config.run.seed)[-1], config
    options = WriteOptions(tokenizer_files=draft.tokenizer_files)
    root = write_checkpoint(folder, config.model, draft.state, options=options).param_root
    if not draft.is_computable:
        config = pin_initial_weights(config, open_checkpoint(folder))
    return root, config
