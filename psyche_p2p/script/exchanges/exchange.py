"""The seam between a script's peer and its exchange, which turns rounds into steps and updates."""

from __future__ import annotations

import time
from abc import ABC, abstractmethod
from collections import deque
from collections.abc import Callable, Mapping
from concurrent.futures import Future
from dataclasses import dataclass

import torch
from torch import Tensor, nn

from psyche_p2p.script.child_node import ChildNode, SharedReplica, Turn
from psyche_p2p.script.edits import EditWatch
from psyche_p2p.script.exchanges.own_optimizer import OwnOptimizer
from psyche_p2p.script.recipe import PART_TOKENS, Recipe, count_steps
from psyche_p2p.script.report import Report
from psyche_p2p.script.speedup import TimeSheet
from psyche_p2p.training.ipc.messages import Measured, Train, Trained
from psyche_p2p.wire import Commitment

_POLL_S = 0.005


@dataclass(frozen=True, slots=True)
class Share:
    """The parts that this machine trains next."""

    parts: range
    expected: range | None = None
    """The parts that will probably follow; None after a rehearsal."""
    is_rehearsal: bool = False
    """True if the gradient only serves to measure this machine's speed."""


@dataclass(frozen=True, slots=True)
class Training:
    """What a script would train alone."""

    model: nn.Module
    optimizer: torch.optim.Optimizer
    """The script's own."""
    recipe: Recipe
    steps: int
    times: TimeSheet
    own_optimizer: OwnOptimizer | None
    """The same with its schedule, if it takes the steps; None if the run does."""


class Exchange(ABC):
    """A machine's side of the run's rounds. It raises PsycheError for what must stop the script."""

    def __init__(
        self, training: Training, node: ChildNode, replica: SharedReplica, report: Report
    ) -> None:
        self.replica = replica
        self.steps = count_steps(replica.state.config)
        self.steps_done = 0
        self.learning_rate = training.recipe.learning_rate
        self.share: Share | None = None
        self.turn: Turn | None = None
        """The round whose update is due."""
        self._recipe = training.recipe
        self._node = node
        self._report = report
        self._edits = EditWatch(training.model, training.optimizer)
        self._unstored = deque[tuple[Future[Trained], Callable[[Commitment], None]]]()
        """The updates that are being stored, each with what reports it afterwards."""
        self._has_lost_update = False

    @property
    @abstractmethod
    def applied_steps(self) -> int:
        """The steps that the agreed weights have."""

    @abstractmethod
    def begin(self, turn: Turn, command: Train) -> None:
        """Begin a round in which this machine trains."""

    @abstractmethod
    def pass_to(self, steps: int, *, is_end: bool) -> None:
        """Take note that the run has reached this step without a share for this machine."""

    @abstractmethod
    def advance(self) -> bool:
        """Move on to the next share or step count. Return False if that needs the node's word."""

    def begin_passes(self) -> None:  # noqa: B027 - optional
        """Prepare the model for the share that is due."""

    def take_step(self, *, has_overflowed: bool) -> None:  # noqa: B027 - optional
        """Do with a share's gradients what the script alone would do too."""

    @abstractmethod
    def submit(self, weight: float, loss: float, passes_s: float) -> None:
        """End the share that is due, whose gradients are a mean over `weight` rows or tokens."""

    def estimate_speed(self, parts: int, passes_s: float) -> Measured:
        """Return this machine's speed, given the time of a rehearsal."""
        return Measured(parts * PART_TOKENS / passes_s, 0.0)

    @abstractmethod
    def show_agreed_weights(self) -> None:
        """Give the model the weights to evaluate or save, until its next passes."""

    @abstractmethod
    def load_agreed_weights(self) -> None:
        """Wait for the rounds in flight, and overwrite the model with their result."""

    @abstractmethod
    def finish(self) -> None:
        """Give the model the final weights."""

    def report_stored(self) -> None:
        """Report the updates that are stored; raise the error of one that cannot be."""
        while self._unstored and self._unstored[0][0].done():
            stored, report = self._unstored.popleft()
            if stored.exception() is not None:
                self._has_lost_update = True
            report(stored.result().commitment)

    def _wait_for_rounds(self, count: int) -> bool:
        """Return True once they are applied, or False if the node has failed or begun again."""
        while self.replica.rounds < count:
            if self._node.has_message or self._has_lost_update:
                return False
            self.report_stored()  # the round would wait for an update that was not stored
            time.sleep(_POLL_S)
        return True

    def _load_applied(self) -> None:
        with self.replica.lock:
            self._load(self.replica.state.masters)

    @torch.no_grad()
    def _load(self, weights: Mapping[str, Tensor]) -> None:
        for name, parameter in self._recipe.parameters.items():
            parameter.copy_(weights[name].view(parameter.shape))
        self._edits.on_load()
