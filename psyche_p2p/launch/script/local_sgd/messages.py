"""The messages of Local SGD. Joining and the end are those of `exchange/messages.py`.

    the start:    State, Slice ..., Quantized ..., Start
    each step:    State, Slice ..., Step
    round's end:  EndRound        ->  Results and Compressed ..., or Failed
                  Compressed ...      of each other machine, after the next round's steps
                  Adopt               if the host evaluates or saves

The host answers any failure by closing the connection, and the worker then joins again.
"""

from __future__ import annotations

import math
from dataclasses import dataclass
from typing import Any

from psyche_p2p.launch.script.exchange.frames import require
from psyche_p2p.launch.script.exchange.messages import Outcome
from psyche_p2p.launch.script.exchange.quantize import BITS, COARSE
from psyche_p2p.launch.script.mirror import is_number

HYPERPARAMETERS = ("lr", "betas", "beta1", "momentum", "eps", "weight_decay")


@dataclass(frozen=True, slots=True)
class Start:
    """The weights that were just sent are the merged ones."""

    seed: int
    steps_done: int


@dataclass(frozen=True, slots=True)
class Step:
    """One of the script's optimizer steps."""

    batches: list[Any]
    groups: list[dict[str, Any]]
    """The hyperparameters of each parameter group, as the script has them at this step."""
    max_grad_norm: float
    machines: float

    def __post_init__(self) -> None:
        require(1 <= self.machines < math.inf and self.max_grad_norm > 0, "an impossible step")
        for group in self.groups:
            is_known = "lr" in group and group.keys() <= set(HYPERPARAMETERS)
            require(is_known and all(map(is_number, group.values())), "wrong hyperparameters")


@dataclass(frozen=True, slots=True)
class EndRound:
    """The worker has got all of its steps of this round."""

    bits: int
    shares: list[int]
    """The worker's own, and then the others' in the order in which their updates will come."""

    def __post_init__(self) -> None:
        require(self.bits in (COARSE, *BITS) and sum(self.shares), "an impossible round")


@dataclass(slots=True)
class Result:
    """What one step has yielded for the script's log."""

    outcomes: list[Outcome]
    grad_norm: float = 0.0
    tokens: int = 0
    """Those that GRPO and RLOO have counted while sampling."""


@dataclass(frozen=True, slots=True)
class Results:
    """The results of a worker's steps in one round. Its update follows."""

    steps: list[Result]
    missing: list[str]
    """The mirrored variables that this worker's script does not have."""
    busy_s: float

    def __post_init__(self) -> None:
        require(0 <= self.busy_s < 1e9, "an impossible time")


@dataclass(frozen=True, slots=True)
class Adopt:
    """All machines continue from the merged weights."""
