"""A run's pinned models: the frozen ones that each trainer needs, and checks by their hashes.

These are the base model of a LoRA run, and the teacher of on-policy distillation unless it is a
server. Both are found, downloaded, consented to and served in the same way.
"""

from collections.abc import Iterable
from dataclasses import dataclass
from typing import Literal

from psyche_p2p.config import ModelConfig, RunConfig, TeacherConfig

Role = Literal["base", "teacher"]
"""A pinned model's purpose, which also names its option and its directory."""


@dataclass(frozen=True, slots=True)
class PinnedModel:
    """A model's place on the hub, and a "NAME SIZE HASH" line for each of its files."""

    role: Role
    name: str
    """Empty if the model is not on the hub."""
    revision: str
    files: tuple[str, ...]
    tokenizer_files: tuple[str, ...] = ()
    """Training works without these."""

    @classmethod
    def of_base(cls, model: ModelConfig) -> PinnedModel:
        hub = model.pretrained
        return cls("base", hub.name.rstrip("/"), hub.revision, model.lora.files, hub.files)

    @classmethod
    def of_teacher(cls, teacher: TeacherConfig) -> PinnedModel:
        return cls("teacher", teacher.name.rstrip("/"), teacher.revision, teacher.files)

    @property
    def title(self) -> str:
        """The model's name in messages."""
        return "base model" if self.role == "base" else "teacher"

    @property
    def all_files(self) -> tuple[str, ...]:
        return self.files + self.tokenizer_files

    @property
    def prefix(self) -> str:
        """What precedes a file's name in a request to a peer, since both models use the same."""
        return "" if self.role == "base" else "teacher/"


def list_pinned_models(config: RunConfig) -> list[PinnedModel]:
    """List the frozen models that each trainer of a run needs."""
    models = [PinnedModel.of_base(config.model)] if config.model.lora.rank else []
    if config.teacher.files:
        models.append(PinnedModel.of_teacher(config.teacher))
    return models


def sum_sizes(file_lines: Iterable[str]) -> int:
    """Add up the sizes in a configuration's pins, which read "NAME SIZE HASH"."""
    return sum(int(line.split()[1]) for line in file_lines)
