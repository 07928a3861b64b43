"""The messages between a host and one worker. The worker only ever answers.

    joining:    Welcome                                ->  Hello
                Probe                                  ->  Probe
    each step:  State, Slice ..., Quantized ..., Task  ->  Quantized ..., then Answer or Failed
    the end:    State, Slice ..., Finish               ->  it disconnects, even within a task
                or Dismiss

A *name* is the hash of a variable's path, as `mirror.name_path` computes it.
"""

from __future__ import annotations

import math
from dataclasses import dataclass
from typing import Any

from torch import Tensor

from psyche_p2p.launch.script.exchange.frames import require
from psyche_p2p.launch.script.exchange.quantize import BITS


@dataclass(frozen=True, slots=True)
class Welcome:
    """The host's first message. Every version must be able to read it."""

    version: str
    instance: int
    """A random number of the host's process."""
    training: int
    """Counts the script's trainings, from 1."""
    local_sgd: bool


@dataclass(frozen=True, slots=True)
class Fingerprint:
    """What a tensor has in common with a copy in another precision."""

    shape: list[int]
    signs: int
    norm: float
    sums: list[float]
    """Of interleaved values, from which two tensors' distance is estimated. Only for floats."""


@dataclass(frozen=True, slots=True)
class Hello:
    """What must be equal on both machines, because the host does not send it."""

    settings: dict[str, str]
    constants: dict[str, float]
    changed: list[str]
    """The numbers that the worker's script has changed on its way to the first step."""
    frozen: dict[str, Fingerprint]
    wants_weights: bool
    """False if this worker exits at the end of the training."""


@dataclass(frozen=True, slots=True)
class Probe:
    """Echoed by the worker: it measures the connection, or confirms all earlier messages."""

    padding: Tensor | None = None


@dataclass(frozen=True, slots=True)
class State:
    """The changes of the mirrored numbers since the last such message."""

    numbers: dict[str, Any]
    dropped: list[str]
    """The names that no longer stand for a number."""
    trained: dict[str, list[int]] | None
    """The shapes of a new set of trained tensors, whose weight deltas then start from zero."""


@dataclass(frozen=True, slots=True)
class Slice:
    """The exact values of a tensor's next rows."""

    name: str
    shape: list[int]
    values: Tensor
    is_on_device: bool
    """False if the host keeps this tensor apart from its model, on the CPU."""


@dataclass(frozen=True, slots=True)
class Part:
    """A micro-batch, or some of its rows."""

    inputs: Any
    weight: float = 1.0
    """The share of these rows in the micro-batch's loss."""


@dataclass(frozen=True, slots=True)
class Task:
    """A worker's share of one step."""

    seed: int
    loss_scale: float
    bits: int
    parts: list[Part]
    check: Part | None = None
    """Both machines compute this part's gradient, only to compare it."""
    prompts: dict[str, Tensor] | None = None

    def __post_init__(self) -> None:
        require(self.bits in BITS and 0 < self.loss_scale < math.inf, "an impossible task")


@dataclass(frozen=True, slots=True)
class Outcome:
    """What the passes over one part have yielded for the script's log."""

    weight: float
    loss: float
    metrics: dict[str, list[float]]

    def __post_init__(self) -> None:
        require(0 < self.weight <= 1, "an impossible weight")


@dataclass(frozen=True, slots=True)
class Answer:
    """The result of a task, beside the gradient that precedes it."""

    outcomes: list[Outcome]
    unused: list[str]
    """The trained tensors without a gradient, which an optimizer treats unlike a zero one."""
    missing: list[str]
    """The mirrored variables that this worker's script does not have."""
    sketch: Tensor | None
    rollouts: Tensor | None
    compute_s: float
    check_s: float

    def __post_init__(self) -> None:
        require(
            all(0 <= s < math.inf for s in (self.compute_s, self.check_s)), "an impossible time"
        )


@dataclass(frozen=True, slots=True)
class Failed:
    """The worker could not do its task, and waits for the next."""

    reason: str


@dataclass(frozen=True, slots=True)
class Finish:
    """The training is complete, and the final weights were sent if the worker wants them."""

    steps: int
    loss: float
    metrics: dict[str, float]
    log_history: list[dict[str, Any]]
    required: list[str]
    """The tensors without which the worker's model is not the host's."""


@dataclass(frozen=True, slots=True)
class Dismiss:
    """The host will not use this worker again."""

    reason: str
