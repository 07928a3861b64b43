"""Create a run directory, from a run file or from a pretrained model and a dataset."""

from __future__ import annotations

import dataclasses
import shutil
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

import torch
from torch import Tensor

from psyche_p2p.config import RunConfig, load_run_config
from psyche_p2p.config.load import apply_changes, check_run_config, check_section, with_changes
from psyche_p2p.config.schema import ObjectiveConfig
from psyche_p2p.data.load import Downloads, load_samples, pin_data
from psyche_p2p.data.manifest import encode_manifest
from psyche_p2p.data.prepare.encoders import (
    ByteEncoder,
    find_answer_end,
    find_bos_token,
    load_encoder,
    render_sample,
)
from psyche_p2p.data.prepare.records import TEXT_FIELD, WHOLE_ROW
from psyche_p2p.data.prepare.shards import (
    PREPARE_CHECKPOINT,
    Plan,
    plan_preparation,
    prepare,
    require_objective,
)
from psyche_p2p.data.prepare.splits import Selection, find_hub_name
from psyche_p2p.data.samples import SampleSource
from psyche_p2p.data.tokens import TOKENIZER, DatasetInfo, read_dataset_info
from psyche_p2p.errors import ConfigError, DataError, ModelError, ResourceError
from psyche_p2p.files import write_atomically
from psyche_p2p.ids import BatchInterval, ParamRoot
from psyche_p2p.model.checkpoint.peft import is_adapter
from psyche_p2p.model.checkpoint.pretrained import (
    require_same_loss,
    sort_ffn_by_importance,
    take_first_layers,
)
from psyche_p2p.model.checkpoint.reader import Checkpoint, open_checkpoint
from psyche_p2p.model.checkpoint.writer import WriteOptions, write_checkpoint
from psyche_p2p.model.nn.transformer import initial_state, model_from_state
from psyche_p2p.model.spec.init import initial_roots
from psyche_p2p.model.spec.packing import to_ids
from psyche_p2p.model.spec.schema import count_parameters
from psyche_p2p.model.spec.tokenizer_files import (
    TokenizerFiles,
    describe_tokenizer_files,
    has_chat_template,
    make_tokenizer_files,
    read_tokenizer_files,
    with_eos_token,
)
from psyche_p2p.model.spec.tokenizer_settings import sanitize_settings
from psyche_p2p.node.options import BASE_FOLDER, CHECKPOINT_FOLDER, TOKENS_FOLDER
from psyche_p2p.node.run_directory import (
    link_beside,
    make_run_folder,
    require_free_name,
    write_run_file,
)
from psyche_p2p.node.storage.capacity import estimate_update_bytes
from psyche_p2p.runs.defaults import (
    LORA_OPTIMIZER,
    OBJECTIVE_KEY,
    OPTIMIZER_KEY,
    RunSpec,
    choose_chat_length,
    choose_text_length,
    make_default_config,
    with_optimizer,
)
from psyche_p2p.runs.infer import find_checkpoint
from psyche_p2p.runs.lora_defaults import (
    DEFAULT_RANK,
    add_lora,
    estimate_min_lora_bytes,
    supports_lora,
)
from psyche_p2p.runs.measure import measure_loss, measure_model
from psyche_p2p.runs.plan import LENGTH_KEY, NO_CHOICES, Choices, Planner
from psyche_p2p.runs.progress import SILENT, Progress
from psyche_p2p.runs.rewards import check_prompts, find_stop_tokens
from psyche_p2p.runs.summary import Summary, summarize
from psyche_p2p.text import is_printable, round_off
from psyche_p2p.training.devices.memory import available_bytes
from psyche_p2p.training.ipc.formats import require_possible_size
from psyche_p2p.training.scoring import open_scorer

_MANIFEST = "manifest.txt"
_INTERRUPTED_CONTENT = frozenset({TOKENS_FOLDER, _MANIFEST})
"""The most that an interrupted `create_run_from_data` leaves behind. Other files are the user's."""
_IMPORTANCE_TOKENS = 4096
_MODEL_COPIES = 2
"""The weights, and their gradient while a step is timed."""
_COMPARED_TOKENS = 128
_UPDATE_MARGIN = 2
"""A run allows updates of so many times the estimated size, which depends on their entropy."""
_MAX_DESCRIPTION_LENGTH = 500


@dataclass(frozen=True, slots=True)
class CreatedRun:
    """A new run directory, ready for `psyche-peer start`."""

    config: RunConfig
    run_file: Path
    param_root: ParamRoot
    """The hash of the initial weights."""
    data_manifest: bytes
    """The hash of the data manifest."""
    summary: Summary
    """The time and memory that the run will take, and its speedup."""


def create_run_from_file(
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
    choices: Choices = NO_CHOICES,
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
        choices: A budget, and values that override the file's.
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
    base = None if pretrained is None else _open_pretrained(pretrained, out, lora_rank, progress)
    config = load_run_config(Path(run_file), None if base is None else base.config)
    config = _with_members(config.as_template(), trainers, is_open=is_open)
    is_fine_tune = config.model.pretrained.config and config.resume.param_root
    if is_fine_tune and base is None and with_checkpoint and not config.model.lora.rank:
        cause = f"{str(run_file)!r} fine-tunes a model, whose weights would become random"
        raise ConfigError(cause, "name that model with --from")
    file_optimizer = config.optimizer.name
    is_later = {OBJECTIVE_KEY} if lora_rank else set()  # DPO is valid only with the adapters
    config = with_changes(config, {k: v for k, v in choices.changes.items() if k not in is_later})
    if lora_rank is None:
        require_possible_size(config.model)
    config, samples = _pin_data(config, data_dir, progress, allowed_hosts)
    if base is not None and lora_rank is not None:
        config = _make_lora_config(config, base, samples, lora_rank, progress)
        config = with_changes(config, {OPTIMIZER_KEY: LORA_OPTIMIZER, **choices.changes})
    if config.optimizer.name != file_optimizer:  # the file's rate is of another optimizer
        config = with_optimizer(
            config, config.optimizer.name, choices.changes, is_pretrained=base is not None
        )
    config, summary = _plan(config, samples, base, choices, Planner.plan_budget, progress)
    draft = _Draft(config, samples, summary)
    if lora_rank is None:
        draft = _add_weights(draft, base, data_dir, progress, has_state=with_checkpoint)
    make_run_folder(out)
    return _write_run(out, draft, None if lora_rank is None else base, progress)


def create_run_from_data(
    pretrained: str,
    data: str,
    out: Path,
    *,
    lora_rank: int | None = None,
    trainers: int | None = None,
    is_open: bool = False,
    private_data: bool = False,
    selection: Selection | None = None,
    field: str = TEXT_FIELD,
    choices: Choices = NO_CHOICES,
    progress: Progress = SILENT,
) -> CreatedRun:
    """Create a fine-tuning run: tokenize a dataset, measure the model, and plan the rounds.

    If it is interrupted, the same call resumes tokenization.

    Args:
        pretrained: The model's directory or Hugging Face hub name.
        data: A file, directory, URL or hub name of text, chats or preference pairs.
        out: The run directory to create.
        lora_rank: Train LoRA adapters of this rank in place of full fine-tuning.
        trainers: The number of trainers required to start. Default: 1.
        is_open: Admit peers without an invitation.
        private_data: Do not let peers serve the data and base model to each other.
        selection: The dataset's split and subset.
        field: The column of the text or chats, if it has no usual name.
        choices: The budget (default: three passes), and values that override the planned ones.
        progress: Progress callbacks.

    Returns:
        The chosen configuration and the path of its file.

    Raises:
        ConfigError: A choice is invalid, or the budget is too small for one round.
        DataError: The dataset is invalid or too small.
        ModelError: The model is unsupported or cannot be found.
        ResourceError: The model does not fit in this machine's memory.
        StorageError: `out` exists, or a file cannot be read or written.
    """
    _require_usable(out)
    progress.on_step(f"opening {data}")
    field = WHOLE_ROW if choices.changes.get(OBJECTIVE_KEY) == "grpo" else field
    plan = plan_preparation([data], ByteEncoder(), field, selection=selection)
    changes = {OBJECTIVE_KEY: plan.objective, **choices.changes}
    require_objective(plan, changes[OBJECTIVE_KEY], lora_rank or 0)  # before the model's download
    base = _open_pretrained(pretrained, out, lora_rank, progress)
    plan = replace(plan, encoder=load_encoder(base.folder / TOKENIZER, None))
    changes = _plan_prompts(plan, base, changes) if field == WHOLE_ROW else changes
    choices = replace(choices, changes=changes)
    description = "" if private_data else _describe_run(base, data)
    spec = RunSpec(out.name, description, trainers or 1, not private_data, is_open)
    draft = _draft_from_data(base, plan, out, spec, lora_rank, choices, progress)
    return _write_run(out, draft, None if lora_rank is None else base, progress)


@dataclass(frozen=True, slots=True)
class _Draft:
    """A run's content before it is written to its directory."""

    config: RunConfig
    samples: SampleSource
    summary: Summary
    state: Mapping[str, Tensor] = dataclasses.field(default_factory=dict)
    """The initial weights. Empty if no checkpoint is to be written."""
    tokenizer_files: TokenizerFiles = dataclasses.field(default_factory=dict)
    is_computable: bool = False
    """True if every peer can compute the whole initial checkpoint from the seed."""


def _write_run(
    out: Path, draft: _Draft, lora_base: Checkpoint | None, progress: Progress
) -> CreatedRun:
    progress.on_step("writing the run")
    manifest = draft.samples.manifest
    write_atomically(out / _MANIFEST, encode_manifest(manifest))
    root, config = _write_initial_weights(out, draft)
    run_file = write_run_file(out, config)
    if lora_base is not None:
        link_beside(out, BASE_FOLDER, lora_base.folder)
    return CreatedRun(config, run_file, root, manifest.digest, draft.summary)


def _require_usable(out: Path) -> None:
    if not _is_interrupted(out):
        require_free_name(out)


def _open_pretrained(source: str, out: Path, rank: int | None, progress: Progress) -> Checkpoint:
    """Open a model, an adapter or a run's result, and record a hub name in its config.

    An adapter is merged into its base model, as OUT-base.
    """
    progress.on_step(f"opening {source}")
    found = find_checkpoint(source)
    folder = found.folder
    if is_adapter(folder):
        folder = found.merge_into(out.with_name(f"{out.name}-base"))
        progress.on_message(f"the adapter is merged into its base model as {folder}")
    base = open_checkpoint(folder)
    _require_memory(base, rank)
    name = "" if Path(source).expanduser().is_dir() else source
    pretrained = base.config.pretrained.model_copy(update={"name": name})
    # A narrower peer adds nothing to a pretrained model, so it has tiers only if the owner asks for
    # them, or if its learned gate is defined by one.
    changes = {"pretrained": pretrained, "max_tier": base.config.learned_gate_tier}
    return replace(base, config=base.config.model_copy(update=changes))


def _describe_run(base: Checkpoint, data: str) -> str:
    """Return a run description that names model and dataset but reveals no local path."""
    model = base.config.pretrained.name or base.folder.resolve().name
    text = data if "://" in data or find_hub_name(data) else Path(data).resolve().name
    description = f"{model}, fine-tuned on {text}"
    return (
        description
        if is_printable(description) and len(description) <= _MAX_DESCRIPTION_LENGTH
        else ""
    )


def _draft_from_data(
    base: Checkpoint,
    plan: Plan,
    out: Path,
    spec: RunSpec,
    rank: int | None,
    choices: Choices,
    progress: Progress,
) -> _Draft:
    """Tokenize a dataset into the run directory and draft a run with default hyperparameters."""
    if rank is None:
        require_possible_size(base.config)
    path, changes = base.folder / TOKENIZER, dict(choices.changes)
    length = _get_length(choices)
    if plan.has_chats:
        length = length or choose_chat_length(base.config, plan.size_bytes)
        plan = replace(plan, sample_tokens=length)
    with _open_run_folder(out):
        dataset = _prepare_tokens(plan, out / TOKENS_FOLDER, progress)
        defaults = make_default_config(
            base.config,
            dataset,
            spec,
            changes | ({OBJECTIVE_KEY: "cross_entropy"} if plan.has_pairs else {}),  # until LoRA
            length=length or choose_text_length(base.config, dataset),
            bos_token_id=0 if plan.has_chats else find_bos_token(path),  # templates add their own
        )
        config, samples = _pin_data(defaults, out / TOKENS_FOLDER, progress)
        if plan.field != WHOLE_ROW:
            progress.on_message(render_sample(path, samples.train_samples(BatchInterval(0, 1))[0]))
        if rank is not None:
            config = _make_lora_config(config, base, samples, rank, progress)
            config = with_optimizer(config, LORA_OPTIMIZER, changes)
        config, summary = _plan(config, samples, base, choices, Planner.plan_fine_tuning, progress)
        draft = _Draft(config, samples, summary)
        if rank is None:
            has_template = has_chat_template(read_tokenizer_files(base.folder))
            eos_id = find_answer_end(path) if plan.has_chats and has_template else None
            draft = _add_weights(draft, base, None, progress, eos_id=eos_id)
    return draft


def _plan_prompts(plan: Plan, base: Checkpoint, changes: dict[str, Any]) -> dict[str, Any]:
    """Check the prompts of a GRPO run, and add the keys that follow from them and the model."""
    given = check_section(ObjectiveConfig, apply_changes({}, changes)["objective"], "objective")
    planned = {
        LENGTH_KEY: check_prompts(plan, given, base.config.max_seq_len),
        OPTIMIZER_KEY: LORA_OPTIMIZER,
        "objective.stop_tokens": find_stop_tokens(base.folder),
    }
    return planned | changes


def _get_length(choices: Choices) -> int:
    """Return the chosen sequence length, or 0. The schema reports an invalid one later."""
    length = choices.changes.get(LENGTH_KEY)
    return max(0, length) if isinstance(length, int) else 0


def _plan(
    config: RunConfig,
    samples: SampleSource,
    base: Checkpoint | None,
    choices: Choices,
    plan: Callable[[Planner], RunConfig],
    progress: Progress,
) -> tuple[RunConfig, Summary]:
    """Measure the model, and return the planned run with its estimates."""
    scorer = open_scorer(config, choices.reward_source)
    measured = measure_model(config, samples, base, progress, scorer)
    blob_bytes = max(config.network.max_blob_bytes, _UPDATE_MARGIN * estimate_update_bytes(config))
    config = with_changes(config, {"network.max_blob_bytes": blob_bytes, **choices.changes})
    planner = Planner(config, samples, measured, choices)
    planned = plan(planner)
    before = measure_loss(planned, samples, base, measured, progress)
    return planned, summarize(planned, planner, before)


def _add_weights(
    draft: _Draft,
    base: Checkpoint | None,
    data_dir: Path | None,
    progress: Progress,
    *,
    has_state: bool = True,
    eos_id: int | None = None,
) -> _Draft:
    """Add the initial weights and the tokenizer to the draft of a run that trains all weights."""
    config = draft.config
    state = _make_initial_weights(config, base, draft.samples, progress) if has_state else {}
    if base is None:
        files = _find_tokenizer(config, data_dir) if state else {}
        if not files:
            return replace(draft, state=state, is_computable=True)
    else:
        files = sanitize_settings(read_tokenizer_files(base.folder))
        files = files if TOKENIZER in files else {**files, **_find_tokenizer(config, data_dir)}
        files = files if eos_id is None else with_eos_token(files, eos_id)
    config = _with_tokenizer_files(config, files)
    return replace(draft, config=config, state=state, tokenizer_files=files)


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
    except (ConfigError, DataError, ModelError, ResourceError):
        if not is_resumed and not (out / TOKENS_FOLDER / PREPARE_CHECKPOINT).exists():
            shutil.rmtree(out, ignore_errors=True)
        raise


def _prepare_tokens(plan: Plan, folder: Path, progress: Progress) -> DatasetInfo:
    """Tokenize the plan's sources into `folder`."""
    progress.report_skipped(plan.left_out)
    with progress.track_bytes("preparing", plan.size_bytes) as on_done:
        prepare(plan, folder, on_done=on_done)
    dataset = read_dataset_info(folder)
    progress.report_lost_rows(dataset.skipped)
    return dataset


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
    """Return the tokenizer files of locally prepared data, for a model that has none."""
    if data_dir is None or config.data.provider != "tokens" or not (data_dir / TOKENIZER).exists():
        return {}
    return make_tokenizer_files(
        (data_dir / TOKENIZER).read_bytes(), read_dataset_info(data_dir).separator
    )


def _make_initial_weights(
    config: RunConfig, base: Checkpoint | None, samples: SampleSource, progress: Progress
) -> dict[str, Tensor]:
    """Return the initial weights: random, or pretrained with FFN neurons sorted for any tiers."""
    if base is None:
        progress.on_step("initializing weights")
        return initial_state(config.model, config.run.seed)
    progress.on_step("checking the model")
    model = model_from_state(config.model, base.read_state())
    tokens_bt = _read_unmasked(samples, -(-_IMPORTANCE_TOKENS // config.data.sequence_length))
    require_same_loss(model, tokens_bt[:1, :_COMPARED_TOKENS])
    # A learned gate scales neurons by their position, so they must keep it.
    if config.model.max_tier and not config.model.learned_gate_tier:
        progress.on_step("sorting FFN neurons by importance")
        sort_ffn_by_importance(model, tokens_bt[:, : config.model.max_seq_len + 1])
    return dict(model.named_parameters())


def _make_lora_config(
    config: RunConfig, base: Checkpoint, samples: SampleSource, rank: int, progress: Progress
) -> RunConfig:
    """Turn the run into a LoRA run, after checking that the base model's loss is reproduced.

    Reads only the first layers: trainers may quantize a model that does not fit here in fp32.
    """
    progress.on_step("checking the model")
    adapted = add_lora(config, base, rank)
    part = take_first_layers(base)
    model = model_from_state(part.config, part.read_state())
    require_same_loss(model, _read_unmasked(samples, 1)[:, :_COMPARED_TOKENS])
    return adapted


def _read_unmasked(samples: SampleSource, count: int) -> Tensor:
    """Read the first samples, with the loss mask removed so that every token is predicted."""
    return torch.as_tensor(to_ids(samples.train_samples(BatchInterval(0, count))))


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


def _with_members(config: RunConfig, trainers: int | None, *, is_open: bool) -> RunConfig:
    """Apply `--trainers` and `--open`. An open run begins alone: it awaits only invitees."""
    members = config.members.model_dump()
    if is_open:
        members |= {"open": True, "init_min_members": config.members.min_members}
    if trainers is not None:
        members["init_min_members"] = trainers
    return check_run_config(config.model_dump() | {"members": members}, "the new run")


def pin_initial_weights(config: RunConfig, checkpoint: Checkpoint) -> RunConfig:
    """Pin the checkpoint's param root in `[resume]`, so the run starts from these weights."""
    root = {"param_root": checkpoint.compute_roots(config.model)[-1].hex()}
    return config.model_copy(update={"resume": config.resume.model_copy(update=root)})
