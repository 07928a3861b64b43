"""What the creator of a run asks for. `create.py` makes a run directory of it."""

from collections.abc import Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from psyche_p2p.annotators.teachers import Api
from psyche_p2p.common.errors import ConfigError
from psyche_p2p.config import RunConfig
from psyche_p2p.config.load import require_valid_changes
from psyche_p2p.data.prepare.records import TEXT_FIELD
from psyche_p2p.data.prepare.splits import Selection

TOKENS_KEY = "run.total_tokens"
LENGTH_KEY = "data.sequence_length"
BATCH_KEY = "rounds.global_batch_size"
GROWTH_KEY = "rounds.max_batch_growth"
PACE_KEY = "rounds.expected_round_s"
TARGET_KEY = "rounds.target_batch_growth"
TIMEOUT_KEY = "rounds.max_round_train_s"
OBJECTIVE_KEY = "objective.name"
OWNER_DECIDES_KEY = "committee.owner_decides"
QUANTIZATION_KEY = "model.lora.quantization"
RANK_KEY = "model.lora.rank"
RATE_KEY = "schedule.learning_rate"
OWNER_DECIDES_PRICE = (
    "the owner decides: the founding machine never waits for the votes of other peers. In return, "
    "they wait while that machine is offline, and cannot eject it"
)


@dataclass(frozen=True, slots=True)
class Choices:
    """The budget and the overrides of a new run; everything else is planned."""

    minutes: float | None = None
    """A budget in minutes, assuming that the run's first trainers are as fast as this machine."""
    epochs: float | None = None
    """A budget in passes over the training data."""
    tokens: int | None = None
    """A budget in tokens, rounded down to whole rounds."""
    changes: Mapping[str, Any] = field(default_factory=dict)
    """Values by dotted key, such as `schedule.learning_rate`. No default or plan replaces them."""
    speeds: tuple[float, ...] = ()
    """The relative speeds of the machines to predict the speedup for, starting with this machine.
    Empty stands for equal machines: as many as the run begins with, but at least two.
    """
    link_mbit: float = 100.0
    """The bandwidth of each of these machines, in Mbit/s."""

    def __post_init__(self) -> None:
        if sum(1 for budget in (self.minutes, self.epochs, self.tokens) if budget) > 1:
            raise ConfigError(
                "a run has one budget", "pass only one of --minutes, --epochs and --tokens"
            )
        if self.is_given(TOKENS_KEY):
            raise ConfigError(f"--set {TOKENS_KEY}: the plan sets this key", "use --tokens")
        require_valid_changes(self.changes)

    @property
    def has_budget(self) -> bool:
        return bool(self.minutes or self.epochs or self.tokens)

    def touches(self, section: str) -> bool:
        """Return whether the creator has set a section such as `model.lora`, or any key in it."""
        return any(f"{key}.".startswith(f"{section}.") for key in self.changes)

    def is_given(self, key: str) -> bool:
        """Return whether the creator has set `SECTION.KEY`, by itself or with its whole section."""
        section = key.partition(".")[0]
        return key in self.changes or section in self.changes

    def fill(self, config: RunConfig, planned: Mapping[str, Any]) -> RunConfig:
        """Set the planned values, by `SECTION.KEY`, except for keys that the creator has set.

        The result is not validated, since a plan is made in steps and by trial.
        """
        for key, value in planned.items():
            if not self.is_given(key):
                section, name = key.split(".")
                filled = getattr(config, section).model_copy(update={name: value})
                config = config.model_copy(update={section: filled})
        return config


@dataclass(frozen=True, slots=True)
class RunFile:
    """A configuration file that names its own data."""

    path: Path
    """A TOML file, or the name of a built-in configuration such as `nano`."""
    data_dir: Path | None = None
    """The directory that the file's `data.files` are relative to."""
    allowed_hosts: tuple[str, ...] = ()
    """Private or redirected hosts that data may be downloaded from."""


@dataclass(frozen=True, slots=True)
class Dataset:
    """Data to tokenize and to fine-tune on, with planned settings."""

    place: str
    """A file, directory, URL or hub name of text, chats, preference pairs or prompts."""
    selection: Selection | None = None
    """Its split and subset."""
    field: str = TEXT_FIELD
    """The column of the text or chats, if it has no usual name."""
    is_private: bool = False
    """Do not let peers serve the data and the base model to each other."""
    chat_template: str | None = None
    """A file, directory or hub name with the template for the chats, in place of the model's."""
    chat_template_kwargs: Mapping[str, Any] | None = None
    """Defaults for the template's variables."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Request:
    """A new run, as its creator describes it."""

    out: Path
    """The run directory to create."""
    source: RunFile | Dataset
    pretrained: str | None = None
    """A model's directory or Hugging Face hub name. It replaces a run file's `[model]`."""
    lora_rank: int | None = None
    """Train LoRA adapters of this rank on `pretrained`. With None, a run file trains what it says,
    and `lora_defaults.choose_method` decides for a dataset.
    """
    full: bool = False
    """Train all weights."""
    trainers: int | None = None
    """The number of trainers that the first round waits for."""
    choices: Choices = field(default_factory=Choices)
    reward_source: bytes = b""
    """The creator's own reward file, if the run has one."""
    teacher: str | None = None
    """The teacher of on-policy distillation: a hub name, a directory, or a server's URL."""
    teacher_api: Api = "vllm"
    has_own_teachers: bool = False
    """Pin no model's files, since each trainer passes `--teacher`. It may then be of any family."""

    def __post_init__(self) -> None:
        if self.full and self.asks_for_lora:
            raise ConfigError(
                "--full selects full fine-tuning, which takes no LoRA options",
                "omit --full, or --lora-rank, --lora-alpha, --quantization and --set model.lora",
            )
        if 0 in (self.lora_rank, self.choices.changes.get(RANK_KEY)):
            raise ConfigError("LoRA's rank must be at least 1", "for full fine-tuning, pass --full")
        if self.pretrained is None and self.lora_rank is not None:
            raise ConfigError("LoRA needs a base model", "pass `model`")
        if self.pretrained is None and isinstance(self.source, Dataset):
            raise ConfigError("a dataset needs a model to fine-tune", "pass `model`")

    @property
    def asks_for_lora(self) -> bool:
        """Whether any option of LoRA is given."""
        return self.lora_rank is not None or self.choices.touches("model.lora")
