"""What describes one training of `tools/bench recipe`: a task, and the side that trains it."""

from collections.abc import Mapping
from dataclasses import dataclass, field
from enum import Enum, auto
from typing import Any

EPOCHS = 2


class Data(Enum):
    """What a task's rows hold."""

    JSON = auto()
    """A dictionary definition, and its subject as a JSON reply."""
    SORTED_JSON = auto()
    """The same, with the file sorted by subject."""
    PAIRS = auto()
    """The same, with a wrong subject as the rejected reply."""
    WORDS = auto()
    """A shorter definition, and its subject as one word. These rows train SmolLM2, not Pythia."""
    CHATS = auto()
    MIXED_CHATS = auto()
    """Short chats, and too many long ones to truncate."""
    TEXT = auto()

    @property
    def has_classes(self) -> bool:
        return self in (Data.JSON, Data.SORTED_JSON, Data.PAIRS, Data.WORDS)

    @property
    def unit(self) -> str:
        """The unit of a score: an accuracy or a loss."""
        return "%" if self.has_classes else "nats"


@dataclass(frozen=True, slots=True)
class Task:
    """A dataset to fine-tune on."""

    name: str
    data: Data
    rows: int
    is_full: bool = False
    """True for full fine-tuning instead of LoRA."""
    unseen_rows: int = 1000
    tokens: int | None = None
    """The budget of psyche-p2p, in place of `EPOCHS`."""
    sft_rows: int = 0
    """Before DPO, the base model is fine-tuned on the chosen replies of so many pairs."""


@dataclass(frozen=True, slots=True)
class TRL:
    """A training by TRL's `SFTTrainer` or `DPOTrainer`."""

    learning_rate: float

    @property
    def name(self) -> str:
        return f"trl-{self.learning_rate:g}"


@dataclass(frozen=True, slots=True)
class Ours:
    """A training by psyche-p2p."""

    name: str = "default"
    settings: Mapping[str, Any] = field(default_factory=dict)
    """Configuration keys that replace the planned values, as with `run create --set`."""
    speeds: tuple[int, ...] = (1,)
    """The relative speeds of the machines that train. The plan is made without knowing them."""


Side = TRL | Ours
