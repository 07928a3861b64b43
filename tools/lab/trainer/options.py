"""The options of the lab's trainer process, as a value and as a command line."""

import shlex
from dataclasses import dataclass, fields
from pathlib import Path

from lab.attacks.catalogue import TRAINER_HARNESS


@dataclass(frozen=True, slots=True)
class TrainerOptions:
    """Departures from the shipped trainer. They combine freely, but a stand-in is only paced."""

    sample_s: float = 0.0
    """Seconds of forward and backward pass per sample, in training and audits alike."""
    step_s: float = 0.0
    """Seconds per optimizer step."""
    precision: str | None = None
    """Train in this precision (float32 or bfloat16) with a GPU's arithmetic."""
    attacks: Path | None = None
    """The home directory of a Byzantine peer, whose current attack the trainer carries out."""
    stand_in: bool = False
    """Sleep and publish noise, without torch."""

    def __post_init__(self) -> None:
        if self.stand_in and (self.precision or self.attacks):
            raise ValueError("a stand-in computes nothing: it takes only --sample-s and --step-s")

    def command(self) -> tuple[str, ...]:
        """Return the command line, without the two file descriptors that the peer appends."""
        options = (
            f"--{field.name.replace('_', '-')}={getattr(self, field.name)}"
            for field in fields(self)
            if getattr(self, field.name) != field.default
        )
        return (*TRAINER_HARNESS, *options)

    def peer_arguments(self) -> tuple[str, str]:
        """Return the arguments that make `psyche-peer start` use this trainer."""
        return "--trainer-command", shlex.join(self.command())
