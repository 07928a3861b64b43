"""What describes one training of `tools/bench recipe`: a task, and the side that trains it."""

from dataclasses import dataclass
from enum import Enum, auto

EPOCHS = 2


class Data(Enum):
    """What a task's rows hold."""

    JSON = auto()
    """A dictionary definition, and its subject as a JSON reply."""
    SORTED_JSON = auto()
    """The same, with the file sorted by subject."""
    PAIRS = auto()
    """The same, with a wrong subject as the rejected reply."""
    CHATS = auto()
    MIXED_CHATS = auto()
    """Short chats, and too many long ones to truncate."""

    @property
    def has_classes(self) -> bool:
        return self in (Data.JSON, Data.SORTED_JSON, Data.PAIRS)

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
    unseen_rows: int = 1000


@dataclass(frozen=True, slots=True)
class TRL:
    """A training by TRL's `SFTTrainer` or `DPOTrainer`."""

    learning_rate: float

    @property
    def name(self) -> str:
        return f"trl-{self.learning_rate:g}"


@dataclass(frozen=True, slots=True)
class Ours:
    """A training by psyche-p2p, on two equal machines. The plan is made without knowing them."""

    name: str = "two-machines"


Side = TRL | Ours
