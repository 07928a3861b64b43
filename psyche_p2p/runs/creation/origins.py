"""The two origins of a new run, a run file and a dataset, behind one interface for `create.py`."""

import re
from collections.abc import Callable
from copy import deepcopy
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any, NamedTuple, Protocol

from pydantic import ValidationError

from psyche_p2p.common.errors import DataError
from psyche_p2p.common.ids import BatchInterval
from psyche_p2p.common.text import is_printable, redact_url
from psyche_p2p.config import DataConfig, ModelConfig, OptimizerConfig, RunConfig
from psyche_p2p.config.fields import MAX_INTEGER
from psyche_p2p.config.load import is_built_in, read_run_values
from psyche_p2p.data.hub import GPT2, HubSamples, limit_files
from psyche_p2p.data.load import (
    PREPARED_TOKENS,
    Downloads,
    describe_tokens,
    list_places,
    load_samples,
    pin_data,
    pin_heldout_rows,
    pin_hub_files,
    read_packing,
    unpin_data,
)
from psyche_p2p.data.prepare.documents import read_first
from psyche_p2p.data.prepare.encoders import (
    ByteEncoder,
    ChatTemplate,
    find_answer_end,
    find_bos_token,
    load_encoder,
    load_tokenizer,
    render_sample,
)
from psyche_p2p.data.prepare.preparation import Preparation
from psyche_p2p.data.prepare.prompts import read_prompts
from psyche_p2p.data.prepare.records import Content
from psyche_p2p.data.prepare.splits import find_hub_name
from psyche_p2p.data.samples import MixedSamples, SampleSource, SlotSamples
from psyche_p2p.data.tokens import TOKENIZER, DatasetInfo, find_packing, read_dataset_info
from psyche_p2p.model.checkpoint.pretrained import find_files
from psyche_p2p.model.checkpoint.reader import Checkpoint
from psyche_p2p.model.spec.tokenizer_files import (
    TokenizerFiles,
    has_chat_template,
    make_tokenizer_files,
    read_tokenizer_files,
    with_chat_format,
)
from psyche_p2p.model.spec.tokenizer_settings import sanitize_settings
from psyche_p2p.node.options import TOKENS_FOLDER
from psyche_p2p.runs.budget import describe_repeats
from psyche_p2p.runs.creation.chat_template import (
    describe_frozen_tokens,
    find_chat_template,
    require_answer_end,
)
from psyche_p2p.runs.creation.datasets import (
    is_large,
    limit_to_budget,
    plan_dataset,
    tokenize_dataset,
)
from psyche_p2p.runs.creation.defaults import FULL_OPTIMIZER, choose_kept_checkpoints
from psyche_p2p.runs.creation.lora_defaults import Method, choose_method
from psyche_p2p.runs.creation.plan import ENOUGH_STEPS, Planner
from psyche_p2p.runs.creation.recipe import plan_recipe, uses_recipe, with_final_decay
from psyche_p2p.runs.creation.request import (
    LENGTH_KEY,
    OBJECTIVE_KEY,
    Choices,
    Dataset,
    Request,
    RunFile,
)
from psyche_p2p.runs.creation.rewards import find_stop_tokens, measure_prompts
from psyche_p2p.runs.creation.sample_length import (
    choose_longest_length,
    choose_text_length,
    survey_chats,
)
from psyche_p2p.runs.progress import SILENT, Progress

_MAX_DESCRIPTION_LENGTH = 500
_TRIAL_TOKENS = 100_000
"""The budget for which a large dataset is read first, to measure the model on."""


class Origin(Protocol):
    """What differs between a run from a run file and a run from a dataset."""

    @property
    def label(self) -> str:
        """The phrase by which error messages refer to the new configuration."""

    @property
    def tuned_optimizer(self) -> str | None:
        """The optimizer that `describe`'s learning rate was chosen for; None without a rate."""

    @property
    def method(self) -> Method:
        """Which weights of the pretrained model are trained."""

    def describe(self) -> dict[str, Any]:
        """Return the configuration's plain values, before any option applies."""

    def load_data(self, config: RunConfig, progress: Progress) -> tuple[RunConfig, SampleSource]:
        """Return the run with the keys that follow from its data, and its samples."""

    def complete_data(self, planner: Planner, progress: Progress, /) -> Planner:
        """Return the planner with the run's final data, if its amount depends on the speed."""

    def read_info(self) -> DatasetInfo | None:
        """Return the statistics of the completed chats or pairs; None for other data."""

    def plan(self, planner: Planner) -> RunConfig:
        """Return the run with its budget, and whatever else is planned for this origin."""

    def find_tokenizer(self, config: RunConfig, /) -> TokenizerFiles:
        """Return the tokenizer files of the initial checkpoint; empty if there are none."""


class Source(NamedTuple):
    """A run file or a dataset that waits for its model."""

    preview: Callable[[ModelConfig, Path], Method]
    """Checks a model by its small files. If it says LoRA, the run may yet train all weights."""
    add_model: Callable[[Checkpoint | None], Origin]
    """Takes the pretrained model, or None for random weights."""


def open_source(request: Request, progress: Progress) -> Source:
    """Read the run file or the dataset's first rows, and refuse what is wrong with them.

    This needs no model, so it can precede the model's download.
    """
    source = request.source
    if isinstance(source, RunFile):
        values = read_run_values(source.path, without_model=request.pretrained is not None)
        given = Method(request.lora_rank)
        return Source(lambda _model, _folder: given, partial(_FromFile, source, values, given))
    progress.on_step(f"opening {redact_url(source.place)}")
    objective = request.choices.changes.get(OBJECTIVE_KEY)
    # The ByteEncoder is a placeholder, which `add_model` replaces with the model's tokenizer.
    plan = plan_dataset(source, ByteEncoder(), objective, has_lora=not request.full)
    if plan.content is Content.TEXT and (source.chat_template or source.chat_template_kwargs):
        remedy = "omit --chat-template and --chat-template-kwargs"
        raise DataError("the data is plain text, and has no chats", remedy)
    template = None if source.chat_template is None else find_chat_template(source.chat_template)
    has_pairs = plan.content is Content.PAIR

    def preview(model: ModelConfig, folder: Path) -> Method:
        if template is None and not _has_template(folder) and (folder / TOKENIZER).exists():
            _require_plain_rows(plan, folder / TOKENIZER)
        return choose_method(request, model, has_pairs=has_pairs, has_new_tokens=False)

    def add_model(base: Checkpoint | None) -> Origin:
        assert base is not None, "a request with a dataset has a model"
        trained = ChatTemplate(base.folder, template).with_defaults(source.chat_template_kwargs)
        encoder = load_encoder(base.folder / TOKENIZER, separator=None, chat_template=trained)
        answer_end = None
        frozen_warning = None
        if template is not None:
            require_answer_end(base.folder, template)
        # Prompts and completions of plain text need no template.
        if plan.content is not Content.TEXT and (template or _has_template(base.folder)):
            answer_end = find_answer_end(base.folder / TOKENIZER, trained)
            if not request.full:
                frozen_warning = describe_frozen_tokens(base.folder, template)
        method = choose_method(
            request,
            base.config,
            has_pairs=has_pairs,
            has_new_tokens=frozen_warning is not None,
        )
        if method.lora_rank is not None and frozen_warning is not None:
            progress.on_message(frozen_warning)
        preparation = replace(plan, encoder=encoder)
        return _FromDataset(request, source, preparation, method, base, trained, answer_end)

    return Source(preview, add_model)


def _has_template(folder: Path) -> bool:
    return has_chat_template(read_tokenizer_files(folder))


def _require_plain_rows(plan: Preparation, tokenizer: Path) -> None:
    """Encode the first row without a chat template, which raises DataError if it has messages."""
    if plan.content is Content.TEXT:
        return
    encoder = load_encoder(tokenizer, separator=None)
    first = [read_first(plan.sources, plan.field)]
    if plan.content is Content.PROMPT:
        read_prompts(first, encoder)
    else:
        encoder.encode_chats(first)


@dataclass(frozen=True, slots=True)
class _FromFile:
    """The `Origin` of a run file. Its budget and timeouts are planned, and a preset's batch."""

    file: RunFile
    values: dict[str, Any]
    method: Method
    base: Checkpoint | None

    @property
    def label(self) -> str:
        return f"the new run of {self.file.path}"

    @property
    def tuned_optimizer(self) -> str:
        return OptimizerConfig(**self.values.get("optimizer", {})).name

    def describe(self) -> dict[str, Any]:
        values = deepcopy(self.values)
        # The file may belong to a run that has been founded. The new run is a template again: it
        # has no founder and no nonce, and so no run id.
        values["run"] = values.get("run", {}) | {"founder": "", "nonce": "", "signature": ""}
        if self.base is not None:
            values["model"] = self.base.config.model_dump() | values.get("model", {})
        data = values.get("data", {})
        if "sequence_length" not in data and (length := self._find_packed_length(data)):
            data["sequence_length"] = length
        return values

    @property
    def _downloads(self) -> Downloads:
        return Downloads(allowed_hosts=self.file.allowed_hosts)

    def _find_packed_length(self, data: dict[str, Any]) -> int | None:
        """Return the length of the first packed corpus that the section `[data]` names."""
        try:
            section = DataConfig(**data, sequence_length=1)
        except ValidationError:  # a key is missing, which the validation of the run reports
            return None
        for place in list_places(section):
            if info := read_packing(place, self.file.data_dir, self._downloads):
                return info.sample_tokens - section.row_bytes
        return None

    def load_data(self, config: RunConfig, progress: Progress) -> tuple[RunConfig, SampleSource]:
        downloads = self._downloads
        config = pin_heldout_rows(config, self.file.data_dir, downloads)
        if config.data.hub.dataset:
            # An earlier run's manifest covers only the files that its own budget needed.
            config = pin_hub_files(unpin_data(config), downloads)
        with progress.track_reading() as on_progress:
            samples = load_samples(config, self.file.data_dir, on_progress, downloads)
        if isinstance(samples, HubSamples):
            progress.on_step("downloading two of the token files")
            samples.require_first_files()
        if not config.objective.traits.has_rollouts:  # prompts are shown with their first rollouts
            self._show_loss_masks(config, samples, progress)
        return config, samples

    def _show_loss_masks(
        self, config: RunConfig, samples: SampleSource, progress: Progress
    ) -> None:
        """Show a sample of each local part of a mixture that holds packed rows, such as chats."""
        folder = self.file.data_dir
        if folder is None or not isinstance(samples, MixedSamples):
            return
        for place, part in zip(config.data.parts, samples.parts, strict=True):
            if place.provider != "tokens" or find_packing(folder, place.files) is None:
                continue
            tokenizer = (folder / place.files[0]).with_name(TOKENIZER)
            if tokenizer.exists():
                first_t = part.samples.train_samples(BatchInterval(0, 1))[0]
                progress.on_message(f"of {part.name}, {render_sample(tokenizer, first_t)}")

    def complete_data(self, planner: Planner, progress: Progress) -> Planner:
        config = planner.config
        if not config.data.hub.files or planner.choices.epochs:  # which are passes over all files
            return planner
        budget_tokens = self.plan(planner).run.total_tokens
        config = limit_files(unpin_data(config), budget_tokens)
        samples = load_samples(config, downloads=self._downloads)
        config = pin_data(config, samples)
        if warning := describe_repeats(config, budget_tokens):
            progress.on_message(warning)
        return replace(planner, config=config, samples=samples)

    def read_info(self) -> DatasetInfo | None:
        return None

    def plan(self, planner: Planner) -> RunConfig:
        return planner.plan_preset() if is_built_in(self.file.path) else planner.plan_budget()

    def find_tokenizer(self, config: RunConfig) -> TokenizerFiles:
        """Return the model's own tokenizer, or else the one that prepared the data."""
        files = (
            {} if self.base is None else sanitize_settings(read_tokenizer_files(self.base.folder))
        )
        if config.data.hub.dataset and TOKENIZER not in files:
            tokenizer = find_files(GPT2, [TOKENIZER]) / TOKENIZER
            return _add_tokenizer(files, tokenizer, "<|endoftext|>")
        folder = self.file.data_dir
        if TOKENIZER in files or folder is None or config.data.provider != "tokens":
            return files
        if not (folder / TOKENIZER).exists():
            return files
        return _add_tokenizer(files, folder / TOKENIZER, read_dataset_info(folder).separator)


def _add_tokenizer(files: TokenizerFiles, tokenizer: Path, end_of_text: str) -> TokenizerFiles:
    """Add the data's tokenizer to a model's files, so that generation stops where documents end."""
    files = {**files, **make_tokenizer_files(tokenizer.read_bytes(), end_of_text)}
    eos_token = load_tokenizer(tokenizer).token_to_id(end_of_text)
    if eos_token is None:  # the data has no separator
        return files
    return with_chat_format(files, template=None, eos_tokens=[eos_token])


@dataclass(frozen=True, slots=True)
class _FromDataset:
    """The `Origin` of a dataset, which is tokenized into the run directory."""

    request: Request
    dataset: Dataset
    preparation: Preparation
    method: Method
    base: Checkpoint
    chat_template: str | None
    """The template that replaces the model's own."""
    answer_end: int | None
    """The special token with which the chat template ends a reply, if the data has replies."""

    @property
    def label(self) -> str:
        return "the new run"

    @property
    def tuned_optimizer(self) -> None:
        return None

    def describe(self) -> dict[str, Any]:
        objective: dict[str, Any] = {"name": self.preparation.objective}
        if self.preparation.content is Content.PROMPT:
            objective["stop_tokens"] = find_stop_tokens(self.base.folder, self.answer_end)
        model = self.base.config.model_dump()
        # A LoRA run's tokenizer files are the base model's, which each peer gets in its own way. So
        # what `find_tokenizer` changes in them must travel in the configuration.
        if self.method.lora_rank:
            model["lora"]["chat_template"] = self.chat_template or ""
            model["lora"]["eos_tokens"] = self._list_eos_tokens()
        data = {"sequence_length": self._find_max_length(), "title": self._name_data() or ""}
        return {
            "run": {
                "name": _to_run_name(self.request.out.name),
                "description": self._describe_run(),
                "total_tokens": MAX_INTEGER,  # until the planner sets the budget
            },
            "model": model,
            "data": PREPARED_TOKENS | data,
            "objective": objective,
            "optimizer": {"name": FULL_OPTIMIZER},
        }

    def load_data(self, config: RunConfig, progress: Progress) -> tuple[RunConfig, SampleSource]:
        choices = self.request.choices
        if not self._awaits_speed:
            folder = self.request.out / TOKENS_FOLDER
            return self._tokenize(config, choices, choices.tokens, folder, progress)
        progress.on_step("reading the first rows")
        with TemporaryDirectory(prefix="psyche-trial-") as trial:  # the samples stay mapped
            return self._tokenize(config, choices, _TRIAL_TOKENS, Path(trial), SILENT)

    def complete_data(self, planner: Planner, progress: Progress) -> Planner:
        if not self._awaits_speed:
            return planner
        budget_tokens = self._plan_training(planner, rows=None).run.total_tokens
        # Undo what followed from the first rows: later prompts, for one, may be longer.
        bound = {LENGTH_KEY: self._find_max_length()}
        config = self.request.choices.fill(unpin_data(planner.config), bound)
        folder = self.request.out / TOKENS_FOLDER
        # The length is chosen for a power of two, so that noise in the measurement rarely changes
        # it. An interrupted tokenization resumes only with the same length.
        rounded_tokens = 1 << (budget_tokens.bit_length() - 1)
        in_tokens = replace(self.request.choices, minutes=None, tokens=rounded_tokens)
        config, samples = self._tokenize(config, in_tokens, budget_tokens, folder, progress)
        measured = planner.measured
        if self.preparation.content is not Content.PROMPT:  # whose time goes into sampling
            # The speed was measured before the samples were shortened to suit the budget.
            ratio = config.data.sequence_length / planner.config.data.sequence_length
            measured = replace(
                measured, sample_s=ratio * measured.sample_s, evaluate_s=ratio * measured.evaluate_s
            )
        return replace(
            planner, config=pin_data(config, samples), samples=samples, measured=measured
        )

    @property
    def _awaits_speed(self) -> bool:
        """Whether the amount to read is known only once the model has been measured."""
        return bool(self.request.choices.minutes) and is_large(self.preparation)

    def _tokenize(
        self,
        config: RunConfig,
        choices: Choices,
        budget_tokens: int | None,
        folder: Path,
        progress: Progress,
    ) -> tuple[RunConfig, SampleSource]:
        """Tokenize what a budget needs into `folder`, and fill in the keys that follow from it."""
        tokenizer = self.base.folder / TOKENIZER
        plan = limit_to_budget(self.preparation, budget_tokens, config)
        if choices.is_given("data.heldout_fraction"):
            plan = replace(plan, heldout_fraction=config.data.heldout_fraction)
        if plan.content is Content.PROMPT:
            length, row_bytes = measure_prompts(plan, config, config.data.sequence_length)
            config = choices.fill(config, {LENGTH_KEY: length, "data.row_bytes": row_bytes})
        elif plan.content is not Content.TEXT and not choices.is_given(LENGTH_KEY):
            progress.on_step("measuring the lengths of the rows")
            plan = survey_chats(config, choices, plan)
            config = choices.fill(config, {LENGTH_KEY: plan.sample_tokens})
        length = config.data.sequence_length
        seed = config.data.shuffle_seed
        dataset = tokenize_dataset(plan, folder, length, config.data.row_bytes, seed, progress)
        bos_token_id = 0  # a chat's template adds its own
        if plan.content is Content.TEXT:
            length = choose_text_length(config, choices, dataset.tokens)
            config = choices.fill(config, {LENGTH_KEY: length})
            bos_token_id = find_bos_token(tokenizer)
        is_served = not self.dataset.is_private
        data = describe_tokens(
            dataset, config.data.sequence_length, bos_token_id, is_served=is_served
        )
        config = choices.fill(config, {f"data.{key}": value for key, value in data.items()})
        with progress.track_reading() as on_progress:
            samples = load_samples(config, folder, on_progress)
        if plan.content is not Content.PROMPT:  # prompts are shown with their first rollouts
            first_t = samples.train_samples(BatchInterval(0, 1))[0]
            progress.on_message(render_sample(tokenizer, first_t))
        return config, samples

    def read_info(self) -> DatasetInfo | None:
        if self.preparation.content not in (Content.CHAT, Content.PAIR):
            return None
        return read_dataset_info(self.request.out / TOKENS_FOLDER)

    def plan(self, planner: Planner) -> RunConfig:
        info = self.read_info()
        config = self._plan_training(planner, rows=None if info is None else info.documents)
        # By the run's model, not by the base: a LoRA run's checkpoints hold only the adapter.
        kept = choose_kept_checkpoints(config.model)
        return self.request.choices.fill(config, {"checkpoint.keep": kept})

    def _plan_training(self, planner: Planner, rows: int | None) -> RunConfig:
        config = planner.config
        choices = planner.choices
        if uses_recipe(config):
            assert isinstance(planner.samples, SlotSamples), "a dataset is no mixture"
            samples = planner.samples.train_count + planner.samples.heldout_count
            return plan_recipe(planner, sample_rows=1 if rows is None else rows / samples)
        is_short = config.data.sequence_length < self._find_max_length()
        if not config.distillation.enabled or not is_short or choices.is_given(LENGTH_KEY):
            return planner.plan_fine_tuning()
        # A larger batch must not take back the steps for which the samples were shortened.
        config = planner.plan_fine_tuning(ENOUGH_STEPS)
        if choices.is_given("schedule.warmup_tokens"):
            return config
        return with_final_decay(config, choices)

    def find_tokenizer(self, _config: RunConfig) -> TokenizerFiles:
        """Return the model's tokenizer. After chats, generation must stop where a reply ends."""
        files = sanitize_settings(read_tokenizer_files(self.base.folder))
        return with_chat_format(files, self.chat_template, self._list_eos_tokens())

    def _list_eos_tokens(self) -> tuple[int, ...]:
        return () if self.answer_end is None else (self.answer_end,)

    def _find_max_length(self) -> int:
        """Return the sequence length that is validated, before `load_data` fits it."""
        if self.preparation.content is Content.PROMPT:
            return self.base.config.max_seq_len
        return choose_longest_length(self.base.config)

    def _name_data(self) -> str | None:
        """Return the dataset's name as other peers see it, without any local path or credentials.

        None if the dataset is private, or if its name is unprintable or too long.
        """
        if self.dataset.is_private:
            return None
        place = redact_url(self.dataset.place)
        is_public = "://" in place or find_hub_name(place) is not None
        name = place if is_public else Path(place).resolve().name
        return name if _fits_description(name) else None

    def _describe_run(self) -> str:
        if (data := self._name_data()) is None:
            return ""
        model = self.base.config.pretrained.name or self.base.folder.resolve().name
        method = "fine-tuned" if self.request.teacher is None else "distilled"
        description = f"{model}, {method} on {data}"
        return description if _fits_description(description) else ""


def _fits_description(text: str) -> bool:
    return is_printable(text) and len(text) <= _MAX_DESCRIPTION_LENGTH


def _to_run_name(name: str) -> str:
    """Convert a directory name to a valid run name."""
    return re.sub(r"[^a-z0-9._-]+|^[^a-z0-9]+", "-", name.lower()).strip("-")[:64] or "run"
