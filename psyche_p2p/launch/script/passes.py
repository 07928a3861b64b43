"""The script's forward and backward passes, as both a host and a worker call them."""

from __future__ import annotations

import random
import sys
from abc import ABC, abstractmethod
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from typing import Any

import torch
from torch import Tensor, nn

from psyche_p2p.launch.script.exchange.buckets import Layout
from psyche_p2p.launch.script.exchange.messages import Outcome, Part
from psyche_p2p.launch.script.mirror import Mirror, name_path
from psyche_p2p.launch.script.rows import Rows, rebuild


@contextmanager
def replaced(owner: Any, **values: Any) -> Iterator[None]:
    """Give an object or a class other attributes for a block."""
    with ExitStack() as stack:
        for name, value in values.items():
            if name in vars(owner):
                stack.callback(setattr, owner, name, vars(owner)[name])
            else:
                stack.callback(delattr, owner, name)
            setattr(owner, name, value)
        yield


class Passes(ABC):
    """What differs between a Trainer and a loss function of `distribute`."""

    has_rollouts = False
    splits_unknown_loss = False
    """True if `split` knows nothing of the loss, and relies on the user and on repeated tests."""
    advice = ""
    """What the user can do if workers save no time."""
    split_condition = ""
    """What a script needs for its batches to be split by rows, in words for the user."""

    def __init__(self, mirror: Mirror) -> None:
        self.mirror = mirror
        self.example: Any = None
        """On a worker: its own first inputs, which show the classes and devices that it expects."""
        self._layout = Layout({})

    @property
    @abstractmethod
    def model(self) -> nn.Module: ...

    @property
    def device(self) -> torch.device:
        return next(self.model.parameters()).device

    @abstractmethod
    def train(self, part: Part) -> Tensor:
        """Add a part's gradient, times the loss scale, to `.grad`. Return its weighted loss."""

    @abstractmethod
    def split(self, batch: Any) -> Rows | None:
        """Return a micro-batch's rows, if its loss is believed to be a mean over them."""

    @abstractmethod
    def get_loss_scale(self) -> float: ...

    @abstractmethod
    def set_loss_scale(self, scale: float) -> None:
        """Change the loss scale, if this machine computes in fp16."""

    def compute(self, part: Part) -> Outcome:
        """Train a part, wait for the GPU, and keep the part's metrics out of the script's log."""
        earlier = self.take_metrics()
        try:
            loss = float(self.train(part))
        finally:
            recorded = self.take_metrics()
            self.add_metrics(earlier)
        metrics = {
            key: [float(value) for value in values if hasattr(value, "__float__")]
            for key, values in recorded.items()
        }
        return Outcome(part.weight, loss, metrics)

    def compute_share(self, parts: Sequence[Part], *, ends_step: bool) -> list[Outcome]:
        """Compute parts on the host, where a script may expect one last micro-batch per step."""
        outcomes = []
        for part in parts:
            self.mark_last(is_last=ends_step and part is parts[-1])
            outcomes.append(self.compute(part))
        self.mark_last(is_last=True)
        return outcomes

    def mark_last(self, *, is_last: bool) -> None:  # noqa: B027
        """Tell the script whether the next micro-batch is its step's last."""

    def is_known_to_split(self, _batch: Any) -> bool:
        """Return True if `split` is right without a test."""
        return False

    def list_trained(self) -> dict[str, Tensor]:
        """Return the tensors that get a gradient, by path."""
        return {path: each for path, each in self.mirror.tensors.items() if each.requires_grad}

    def find_layout(self) -> Layout:
        """Return the trained tensors, as the same object for as long as they stay the same."""
        trained = {name_path(path): tensor for path, tensor in self.list_trained().items()}
        if not self._layout.describes(trained):
            self._layout = Layout(trained)
        return self._layout

    def find_obstacle(self) -> str | None:
        """Say why the gradients that a step has just left cannot be computed elsewhere."""
        gradients = [each.grad for each in self.list_trained().values() if each.grad is not None]
        if not gradients:
            return "the backward pass leaves no gradient, as when the optimizer steps within it"
        if any(each.layout != torch.strided or each.is_complex() for each in gradients):
            return "sparse and complex gradients cannot be sent"
        return None

    def list_settings(self) -> dict[str, str]:
        """Return what must be equal on all machines, and might escape the gradient check."""
        return {}

    def make_check(self, part: Part) -> Part:
        """Return the inputs on which two machines compare their gradients."""
        return part

    def generate(self, prompts: Mapping[str, Tensor]) -> Tensor:
        raise NotImplementedError

    def take_metrics(self) -> dict[str, list[Any]]:
        """Remove and return what the passes have recorded for the script's next log line."""
        return {}

    def add_metrics(self, _metrics: Mapping[str, list[Any]]) -> None:
        return

    def adopt(self, part: Part) -> Part:
        """Make a received part look as if this machine's loader had produced it."""
        return Part(self._imitate(self.example, part.inputs), part.weight)

    def _imitate(self, example: Any, value: Any) -> Any:
        if isinstance(value, Tensor):
            return value.to(example.device if isinstance(example, Tensor) else self.device)
        if isinstance(value, dict):
            known = example if isinstance(example, Mapping) else {}
            return rebuild(known, {k: self._imitate(known.get(k), v) for k, v in value.items()})
        if not isinstance(value, list | tuple):
            return value
        if isinstance(example, list | tuple) and len(example) == len(value):
            return rebuild(example, list(map(self._imitate, example, value)))
        return type(value)(self._imitate(None, item) for item in value)

    def seed(self, seed: int) -> None:
        """Seed the global generators, from which dropout and sampling draw."""
        random.seed(seed)
        if "numpy.random" in sys.modules:
            sys.modules["numpy.random"].seed(seed % 2**32)
        # `torch.manual_seed` takes milliseconds, for a traceback for each unused kind of device.
        torch.default_generator.manual_seed(seed)
        if self.device.type != "cpu":
            backend = getattr(torch, self.device.type)
            getattr(backend, "manual_seed_all", backend.manual_seed)(seed)
