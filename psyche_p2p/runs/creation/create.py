"""`run create`: make a run directory, from a run file or from a pretrained model and a dataset.

`make_run` shows the whole sequence. Its steps go from cheap to costly, so that most mistakes are
refused before the model is downloaded or the data is tokenized.

The creator's own values are applied once, in `_settle`. Every later step only fills in the keys
that the creator has not set, with `Choices.fill`.

To pin data or weights is to put their hash into the configuration. Tiers are nested sub-models:
tier 0 is the full model, and a higher tier is a smaller one (docs/concepts/glossary.md).
"""

import math
import shutil
from collections.abc import Iterator, Mapping
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path

import torch
from torch import Tensor

from psyche_p2p.common.errors import ConfigError, DataError, ModelError, ResourceError
from psyche_p2p.common.files import write_atomically
from psyche_p2p.common.ids import BatchInterval, ParamRoot
from psyche_p2p.common.text import round_off
from psyche_p2p.config import ModelConfig, Quantization, RunConfig
from psyche_p2p.config.load import apply_changes, check_run_config
from psyche_p2p.data.load import pin_data
from psyche_p2p.data.manifest import encode_manifest
from psyche_p2p.data.prepare.preparation import PREPARE_CHECKPOINT
from psyche_p2p.data.samples import SampleSource
from psyche_p2p.model.checkpoint.comparison import require_same_logits
from psyche_p2p.model.checkpoint.manifest import MANIFEST_FILE
from psyche_p2p.model.checkpoint.peft import is_adapter
from psyche_p2p.model.checkpoint.pretrained import (
    check_hub_config,
    find_files,
    find_revision,
    sort_ffn_by_importance,
)
from psyche_p2p.model.checkpoint.reader import Checkpoint, open_checkpoint
from psyche_p2p.model.checkpoint.writer import WriteOptions, stream_checkpoint
from psyche_p2p.model.nn.hf_config import CONFIG_FILE
from psyche_p2p.model.nn.transformer import initial_state, model_from_state
from psyche_p2p.model.spec.float16 import round_to
from psyche_p2p.model.spec.init import initial_roots
from psyche_p2p.model.spec.lora import without_adapter
from psyche_p2p.model.spec.memory import FLOAT_BYTES
from psyche_p2p.model.spec.packing import to_ids
from psyche_p2p.model.spec.schema import (
    count_parameters,
    describe_schema_difference,
    list_frozen_matrices,
    model_schema,
)
from psyche_p2p.model.spec.tiers import UNIVERSAL, tier_width
from psyche_p2p.model.spec.tokenizer_files import (
    TOKENIZER_FILE_NAMES,
    TokenizerFiles,
    describe_tokenizer_files,
    read_tokenizer_files,
)
from psyche_p2p.node.jobs.speed import record_created_speed
from psyche_p2p.node.options import (
    BASE_FOLDER,
    CHECKPOINT_FOLDER,
    RUN_FILE,
    SPEED_FILE,
    TEACHER_FOLDER,
    TOKENS_FOLDER,
)
from psyche_p2p.node.run_directory import (
    link_beside,
    make_run_folder,
    require_free_name,
    write_run_file,
)
from psyche_p2p.node.storage.capacity import estimate_update_bytes
from psyche_p2p.runs.creation.defaults import LORA_OPTIMIZER, with_default_rate
from psyche_p2p.runs.creation.lora_defaults import (
    LORA_OPTIONS,
    choose_quantization,
    describe_lora,
    estimate_min_lora_bytes,
    with_quantization,
)
from psyche_p2p.runs.creation.measure import Measurement, measure_model
from psyche_p2p.runs.creation.origins import Origin, Source, open_source
from psyche_p2p.runs.creation.plan import Planner
from psyche_p2p.runs.creation.request import QUANTIZATION_KEY, Dataset, Request
from psyche_p2p.runs.creation.rewards import REWARD_FILE
from psyche_p2p.runs.creation.summary import RunEstimates, summarize
from psyche_p2p.runs.creation.teacher import PinnedTeacher, pin_teacher
from psyche_p2p.runs.infer import find_checkpoint
from psyche_p2p.runs.progress import SILENT, Progress
from psyche_p2p.training.devices.memory import available_bytes
from psyche_p2p.training.devices.select import choose_device
from psyche_p2p.training.ipc.formats import require_possible_size
from psyche_p2p.training.ipc.messages import Measured
from psyche_p2p.training.scoring import open_scorer

_CPU = torch.device("cpu")
_MANIFEST = "manifest.txt"
_INTERRUPTED_CONTENT = frozenset({TOKENS_FOLDER, _MANIFEST})
"""The entries that an interrupted `run create` leaves in its directory. A directory that holds
anything else may be the user's, and is not resumed.
"""
_REFUSALS = (ConfigError, DataError, ModelError, ResourceError)
"""The errors after which the user has to change the command, and not just repeat it."""
_IMPORTANCE_TOKENS = 4096
"""The number of tokens on which the importance of FFN neurons is measured."""
_MODEL_COPIES = 2
"""The fp32 copies of the model in memory while a step is timed: weights and gradient."""
_UPDATE_MARGIN = 2
"""The least size limit for an update, as a multiple of its estimated size. The true size varies
with the update's entropy.
"""
_ANY_SPEED = Measurement(device="any", is_on_cpu=True, sample_s=1.0)


@dataclass(frozen=True, slots=True)
class CreatedRun:
    """A new run directory, ready for `psyche-peer start`."""

    config: RunConfig
    run_file: Path
    param_root: ParamRoot
    """The hash of the initial weights."""
    data_manifest: bytes
    """The hash of the data manifest."""
    summary: RunEstimates
    """The time and memory that the run will take, and its speedup."""


@dataclass(frozen=True, slots=True)
class _InitialCheckpoint:
    """The content of a run's `checkpoint/`."""

    state: Mapping[str, Tensor]
    tokenizer_files: TokenizerFiles


def make_run(request: Request, progress: Progress = SILENT) -> CreatedRun:
    """Create a run directory. If this is interrupted, the same request resumes tokenization.

    Raises:
        ConfigError: The configuration is invalid, or the budget is too small for one round.
        DataError: The data is invalid, too small, or differs from the pinned manifest.
        ModelError: The model is unsupported or cannot be found.
        ResourceError: The model does not fit in this machine's memory.
        StorageError: The directory exists, or a file cannot be read or written.
    """
    tokenizes = isinstance(request.source, Dataset)
    is_resumed = tokenizes and _is_interrupted(request.out)
    if not is_resumed:
        require_free_name(request.out)
    source = open_source(request, progress)
    _check_before_download(request.pretrained, source, progress)
    base = _open_pretrained(request, progress)
    origin = source.add_model(base)
    # From here on, a rank of None means that all weights of `base` are trained.
    request = replace(request, lora_rank=origin.method.lora_rank)
    if base is not None and request.lora_rank is None:
        _require_memory(base.config)
    config = _settle(request, origin, base, progress)
    if base is not None:
        _check_model(base, config, progress)
    with ExitStack() as stack:
        # The directory is made only when it is needed, since a killed process would leave it.
        directory = _open_directory(request.out, is_resumed=is_resumed)
        if tokenizes:
            stack.enter_context(directory)
        config, samples = origin.load_data(config, progress)
        config = pin_data(config, samples)
        teacher = None
        if request.teacher is not None:
            progress.on_step("checking the teacher")
            teacher = pin_teacher(request, config, origin.find_tokenizer(config))
            config = config.model_copy(update={"teacher": teacher.section})
        config, samples, summary = _plan(request, origin, config, samples, base, teacher, progress)
        checkpoint = None
        if request.lora_rank is None:
            state = _make_initial_weights(config, base, samples, progress)
            checkpoint = _InitialCheckpoint(state, origin.find_tokenizer(config))
        if not tokenizes:
            stack.enter_context(directory)
        progress.on_step("writing the run")
        config, param_root = _write_weights(request, config, base, checkpoint)
        if teacher is not None and teacher.folder is not None:
            link_beside(request.out, TEACHER_FOLDER, teacher.folder)
        _write_speed(request.out, config, summary.measured)
        run_file = _write_files(request, config, samples)
    return CreatedRun(config, run_file, param_root, samples.manifest.digest, summary)


def pin_initial_weights(config: RunConfig, checkpoint: Checkpoint) -> RunConfig:
    """Pin the checkpoint's param root in `[resume]`, so the run starts from these weights."""
    # Roots run from the smallest model to the full one, so the last is the full model's.
    root = {"param_root": checkpoint.compute_roots(config)[-1].hex()}
    return config.model_copy(update={"resume": config.resume.model_copy(update=root)})


def _check_before_download(name: str | None, source: Source, progress: Progress) -> None:
    """Refuse a model of the hub by its config.json and its tokenizer, and so spare its weights."""
    if name is None or Path(name).expanduser().is_dir():
        return
    progress.on_step(f"checking {name}")
    snapshot = find_files(name, (CONFIG_FILE, *TOKENIZER_FILE_NAMES))
    model = check_hub_config(name, snapshot)
    if source.preview(model, snapshot).lora_rank is None:
        require_possible_size(model)
        _require_memory(model)


def _open_pretrained(request: Request, progress: Progress) -> Checkpoint | None:
    """Open the requested model, adapter or run's result, and record a hub name in its config.

    An adapter is merged into its base model, and a slice becomes a model of its own, as OUT-base.
    """
    source = request.pretrained
    if source is None:
        return None
    progress.on_step(f"opening {source}")
    name = "" if Path(source).expanduser().is_dir() else source
    found = find_checkpoint(source)
    folder = found.folder
    converted = request.out.with_name(f"{request.out.name}-base")
    if is_adapter(folder):
        folder = found.merge_into(converted, progress)
        progress.on_message(f"the adapter is merged into its base model as {folder}")
    base = open_checkpoint(folder)
    if base.is_sliced:
        progress.on_message(f"the slice of tier {base.held_tier} becomes a full model: {converted}")
        base = _write_as_full_model(base, converted, progress)
        name = ""  # peers cannot download this model from the hub
    revision = find_revision(folder) if name else ""
    pretrained = base.config.pretrained.model_copy(update={"name": name, "revision": revision})
    # Helpers improve a pretrained model more than slices, which can harm it. So it has tiers only
    # if the owner asks for them, or if it has a learned gate, which is defined by a tier.
    changes = {"pretrained": pretrained, "max_tier": base.config.learned_gate_tier}
    return replace(base, config=base.config.model_copy(update=changes))


def _write_as_full_model(part: Checkpoint, out: Path, progress: Progress) -> Checkpoint:
    """Write a slice as a model whose full FFN width is the slice's, with any gates folded in."""
    width = tier_width(part.config, part.held_tier)
    changes = {"intermediate_size": width, "max_tier": 0, "learned_gate_tier": 0}
    options = WriteOptions(
        part.dtype,
        replace=(out / MANIFEST_FILE).exists(),  # from an earlier attempt
        tokenizer_files=read_tokenizer_files(part.folder),
        on_progress=progress.on_step,
    )
    read = partial(part.read_without_gates, tier=part.held_tier)
    stream_checkpoint(out, part.config.model_copy(update=changes), read, UNIVERSAL, options)
    return open_checkpoint(out)


def _require_memory(model: ModelConfig) -> None:
    """Raise ResourceError if the host cannot hold a model of which all weights are trained."""
    available = available_bytes(_CPU)
    need = _MODEL_COPIES * FLOAT_BYTES * count_parameters(model)
    if need <= available:
        return
    least_gb = round_off(estimate_min_lora_bytes(model) / 1e9)
    raise ResourceError(
        f"full fine-tuning needs {round_off(need / 1e9)} GB of memory, "
        f"but only {round_off(available / 1e9)} GB are free",
        f"use LoRA: with {LORA_OPTIONS} a trainer needs {least_gb} GB; or choose a smaller model, "
        "or create the run on another machine and copy its directory",
    )


def _settle(
    request: Request, origin: Origin, base: Checkpoint | None, progress: Progress
) -> RunConfig:
    """Decide model, objective, LoRA, optimizer and members, and validate them together."""
    values = origin.describe()
    if base is not None and request.lora_rank is not None:
        progress.on_step("checking the model")
        values["model"]["lora"] |= describe_lora(base, request.lora_rank)
        values["model"]["max_tier"] = 0
        values.setdefault("optimizer", {})["name"] = LORA_OPTIMIZER
    if base is not None:  # a preset's float16 suits only pre-training
        values.get("optimizer", {}).pop("state_dtype", None)
    members = values.setdefault("members", {})
    if request.trainers is not None:
        members["init_min_members"] = request.trainers
    config = check_run_config(apply_changes(values, request.choices.changes), origin.label)

    model = config.model
    if config.objective.traits.has_teacher and request.teacher is None:
        raise ConfigError("on-policy distillation needs a teacher", "name it with --teacher")
    if request.teacher is not None and not config.objective.traits.has_teacher:
        cause = f"the objective {config.objective.name} has no teacher"
        raise ConfigError(cause, "omit --teacher, or --objective")
    if request.full and model.lora.rank:
        raise ConfigError(f"--full: {origin.label} trains LoRA", "name its model with --from")
    is_fine_tuning = bool(model.pretrained.config and config.resume.param_root)
    if is_fine_tuning and base is None and not model.lora.rank:
        cause = f"{origin.label} fine-tunes a model, whose weights would become random"
        raise ConfigError(cause, "name that model with --from")
    if request.lora_rank is None:
        require_possible_size(model)
    if config.optimizer.name == origin.tuned_optimizer:
        return config
    return with_default_rate(config, request.choices, is_pretrained=base is not None)


def _plan(
    request: Request,
    origin: Origin,
    config: RunConfig,
    samples: SampleSource,
    base: Checkpoint | None,
    teacher: PinnedTeacher | None,
    progress: Progress,
) -> tuple[RunConfig, SampleSource, RunEstimates]:
    """Measure the model, and return the planned run with its final samples and its estimates."""
    blob_bytes = max(config.network.max_blob_bytes, _UPDATE_MARGIN * estimate_update_bytes(config))
    config = request.choices.fill(config, {"network.max_blob_bytes": blob_bytes})
    is_open = not request.choices.is_given(QUANTIZATION_KEY)
    if request.lora_rank and is_open and config.model.lora.quantization is Quantization.NONE:
        config = with_quantization(config, choose_quantization(config))
    if request.choices.tokens or request.choices.epochs:
        # Such a budget is too small at any speed, so a trial plan refuses it before the benchmark.
        origin.plan(Planner(config, samples, _ANY_SPEED, request.choices))
    scorer = open_scorer(config, request.reward_source)
    measured = measure_model(config, samples, base, progress, scorer, teacher)
    planner = origin.complete_data(Planner(config, samples, measured, request.choices), progress)
    planner = planner.limit_final_evaluation()
    # A planned value can contradict a given one: the budget may be shorter than the warm-up.
    planned = check_run_config(origin.plan(planner).model_dump(), origin.label)
    summary = summarize(planned, planner, dataset=origin.read_info(), why_full=origin.method.reason)
    return planned, planner.samples, summary


def _check_model(base: Checkpoint, config: RunConfig, progress: Progress) -> None:
    """Raise ModelError unless we compute what transformers does, and tell of any limits."""
    planned = model_schema(without_adapter(config.model))
    changed = describe_schema_difference(model_schema(base.config), planned)
    if changed and base.config.pretrained.config:
        cause = f"the run's [model] is not the pretrained model: {changed[:200]}"
        raise ConfigError(cause, "leave that key as it is")
    progress.on_step("checking the model")
    if reason := require_same_logits(base, available_bytes(_CPU)):
        progress.on_message(f"the model's logits were not compared with transformers': {reason}")
    is_mapped = all(base.tensors[name].can_be_mapped for name in list_frozen_matrices(base.config))
    lora = config.model.lora
    if lora.rank and lora.quantization is Quantization.NONE and not is_mapped:
        progress.on_message(
            "this model's weights are converted as they are loaded, so offloading has to keep "
            "them in RAM, except with --quantization nf4"
        )


def _make_initial_weights(
    config: RunConfig, base: Checkpoint | None, samples: SampleSource, progress: Progress
) -> dict[str, Tensor]:
    """Return the initial weights: random, or pretrained with FFN neurons sorted for any tiers."""
    if base is None:
        progress.on_step("initializing weights")
        return initial_state(config.model, config.run.seed)
    model = model_from_state(config.model, base.read_state())
    # A learned gate scales neurons by their position, so they must keep it.
    if config.model.max_tier and not config.model.learned_gate_tier:
        progress.on_step("sorting FFN neurons by importance")
        count = math.ceil(_IMPORTANCE_TOKENS / config.data.sequence_length)
        tokens_bt = torch.as_tensor(to_ids(samples.train_samples(BatchInterval(0, count))))
        sort_ffn_by_importance(model, tokens_bt[:, : config.model.max_seq_len + 1])
    return dict(model.named_parameters())


def _write_weights(
    request: Request,
    config: RunConfig,
    base: Checkpoint | None,
    checkpoint: _InitialCheckpoint | None,
) -> tuple[RunConfig, ParamRoot]:
    """Write the checkpoint, or link a LoRA run's base model.

    Returns the configuration, with any files to download pinned, and the parameter root of the full
    model's initial weights.
    """
    if checkpoint is None:
        if base is not None:
            link_beside(request.out, BASE_FOLDER, base.folder)
        return config, initial_roots(config)[-1]
    # A seed gives neither pretrained weights nor a tokenizer. With either, the run is pinned to its
    # checkpoint, which the founder must bring. Joiners still compute random weights themselves.
    is_pinned = base is not None or bool(checkpoint.tokenizer_files)
    if is_pinned:
        config = _pin_tokenizer_files(config, checkpoint.tokenizer_files)
    folder = request.out / CHECKPOINT_FOLDER
    dtype = config.optimizer.state_dtype

    def read(name: str) -> Tensor:
        return torch.from_numpy(round_to(checkpoint.state[name].detach().numpy(), dtype))

    options = WriteOptions(dtype, tokenizer_files=checkpoint.tokenizer_files)
    root = stream_checkpoint(folder, config.model, read, UNIVERSAL, options).param_root
    if is_pinned:
        config = pin_initial_weights(config, open_checkpoint(folder))
    return config, root


def _pin_tokenizer_files(config: RunConfig, tokenizer_files: TokenizerFiles) -> RunConfig:
    files = {"files": describe_tokenizer_files(tokenizer_files)}
    pretrained = config.model.pretrained.model_copy(update=files)
    model = config.model.model_copy(update={"pretrained": pretrained})
    return config.model_copy(update={"model": model})


def _write_speed(out: Path, config: RunConfig, measured: Measurement) -> None:
    """Spare this machine's peer a measurement of its own."""
    sample_s = measured.sample_s + measured.decoding_s / config.rounds.global_batch_size
    speed = Measured(config.data.sequence_length / sample_s, measured.find_step_s(config))
    record_created_speed(out, str(choose_device("auto")), speed)


def _write_files(request: Request, config: RunConfig, samples: SampleSource) -> Path:
    """Write the small files and then the run file, which marks a complete run; return its path."""
    write_atomically(request.out / _MANIFEST, encode_manifest(samples.manifest))
    if request.reward_source:  # to hand to the other machines; no peer runs it unasked
        write_atomically(request.out / REWARD_FILE, request.reward_source)
    return write_run_file(request.out, config)


def _is_interrupted(out: Path) -> bool:
    """Return whether `out` holds the tokens of an earlier attempt, and nothing of the user's."""
    is_prepared = (out / TOKENS_FOLDER).is_dir()
    return is_prepared and {path.name for path in out.iterdir()} <= _INTERRUPTED_CONTENT


@contextmanager
def _open_directory(out: Path, *, is_resumed: bool) -> Iterator[None]:
    """Make the run directory. After a failure, remove it unless it holds tokens worth keeping.

    The tokens are kept, and all else is removed, if they come from an earlier attempt, if their
    tokenization can resume, or if the failure is not one of `_REFUSALS`.
    """
    if not is_resumed:
        make_run_folder(out)
    try:
        yield
    except BaseException as error:
        tokens = out / TOKENS_FOLDER
        is_repeatable = tokens.is_dir() and not isinstance(error, _REFUSALS)
        if is_resumed or is_repeatable or (tokens / PREPARE_CHECKPOINT).exists():
            _remove_written(out)
        else:
            shutil.rmtree(out, ignore_errors=True)
        raise


def _remove_written(out: Path) -> None:
    """Remove what `_write_weights`, `_write_speed` and `_write_files` have written."""
    shutil.rmtree(out / CHECKPOINT_FOLDER, ignore_errors=True)
    for name in (RUN_FILE, REWARD_FILE, _MANIFEST, SPEED_FILE, BASE_FOLDER, TEACHER_FOLDER):
        with suppress(OSError):  # the first error is the one to report
            (out / name).unlink()
