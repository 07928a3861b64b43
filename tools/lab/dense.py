"""Single-machine optimizers for baselines: dense Muon and AdamW."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any

import torch
from torch import Tensor

from psyche_p2p.optim.muon import muon_step_

MOMENTUM = 0.85
"""Muon's usual 0.95 is clearly worse in runs as short as these, and would flatter this project."""
_CLIP = 1.0


class Muon(torch.optim.Optimizer):  # type: ignore[misc]
    """Dense Muon: the local step of `SignMuon`, applied at once and uncompressed."""

    def __init__(self, parameters: list[Tensor], names: list[str], decay: float) -> None:
        super().__init__(parameters, {"lr": 0.0})
        self._names = names
        self._decay = decay

    @torch.no_grad()
    def step(self, closure: Callable[[], float] | None = None) -> None:
        assert closure is None, "closures are not supported"
        steps = {}
        (group,) = self.param_groups
        for name, parameter in zip(self._names, group["params"], strict=True):
            if parameter.grad is None:
                continue
            state: dict[str, Any] = self.state[parameter]
            momentum = state.setdefault("momentum", torch.zeros_like(parameter))
            momentum.lerp_(parameter.grad, 1 - self._decay)
            steps[name] = (parameter, parameter.grad.lerp(momentum, self._decay))
        muon_step_({name: step for name, (_, step) in steps.items()})
        for parameter, step in steps.values():
            parameter.sub_(step, alpha=group["lr"])


def make_optimizer(
    kind: str, parameters: Mapping[str, Tensor], momentum: float = MOMENTUM
) -> torch.optim.Optimizer:
    """Build a single-machine optimizer: `muon` or `adamw`."""
    if kind == "muon":
        return Muon(list(parameters.values()), list(parameters), momentum)
    return torch.optim.AdamW(parameters.values(), lr=0.0, betas=(0.9, 0.95), weight_decay=0.0)


def clip_and_step(model: torch.nn.Module, optimizer: torch.optim.Optimizer) -> None:
    torch.nn.utils.clip_grad_norm_(model.parameters(), _CLIP)
    optimizer.step()


def set_learning_rate(optimizer: torch.optim.Optimizer, learning_rate: float) -> None:
    for group in optimizer.param_groups:
        group["lr"] = learning_rate
