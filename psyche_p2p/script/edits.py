"""Noticing what a script changes in its model or optimizer, and the run would undo or ignore.

The run overwrites the trained weights before each step, and reads the optimizer only once. Weights
are compared by value: torch's version counters miss an edit through `.data`, and would count one
that the script takes back, as adversarial training does.
"""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Callable, Mapping

import torch
from torch import Tensor, nn

from psyche_p2p.common.errors import ConfigError
from psyche_p2p.script.child_node import say

CHANGES_OPTIMIZER = "changes its optimizer's learning rate or groups"
_HYPERPARAMETERS = ("lr", "betas", "eps", "weight_decay")
_INTEGERS = {1: torch.int8, 2: torch.int16, 4: torch.int32, 8: torch.int64}
"""The integer types by their bytes."""
_FLOATS = (torch.float16, torch.bfloat16, torch.float32)
_FROZEN_ROWS = 16
"""The rows that are watched of each frozen tensor. Reading all would take as long as a pass."""
_FROZEN_TOLERANCE = 1e-3
"""Merging an adapter and taking it out again, as for sampling, rounds the frozen weights."""


def refuse_edit(edit: str, alternative: str = "or train alone") -> ConfigError:
    """Return the error for what a script does during training, such as "freezes head.bias"."""
    cure = f"leave that out, and the same command resumes from the agreed weights; {alternative}"
    return ConfigError(f"this script {edit} during training, which peers cannot replicate", cure)


def require_unedited(edit: str | None) -> None:
    if edit is not None:
        raise refuse_edit(edit)


def describe_groups(optimizer: torch.optim.Optimizer) -> list[object]:
    """Return a value that changes with an optimizer's hyperparameters and groups."""
    return [
        (len(group["params"]), *(repr(group.get(key)) for key in _HYPERPARAMETERS))
        for group in optimizer.param_groups
    ]


class EditWatch:
    """Compares a script's model with what the run last knew of it."""

    def __init__(self, model: nn.Module, optimizer: torch.optim.Optimizer) -> None:
        named = dict(model.named_parameters())
        optimized = {id(p) for group in optimizer.param_groups for p in group["params"]}
        renormed = _find_renormed(model)
        # Unfreezing a parameter that the optimizer lacks trains nothing alone either.
        self._optimized = {name: p for name, p in named.items() if id(p) in optimized}
        self._is_trained = {name: p.requires_grad for name, p in self._optimized.items()}
        self._trained: dict[str, Tensor] = {}
        self._frozen: dict[str, Tensor] = {}
        for name, parameter in named.items():
            if id(parameter) in renormed:
                say(f"warning: the max_norm of {name} holds in passes, but not in saved weights")
            elif self._is_trained.get(name):
                self._trained[name] = parameter
            elif _has_plain_floats(parameter):
                self._frozen[name] = parameter
        self._sums = _measure(self._trained, _sum_bits)
        self._norms = _measure(self._frozen, _sample_norm)

    def on_load(self) -> None:
        """Take the trained weights for the run's."""
        self._sums = _measure(self._trained, _sum_bits)

    def find_overwritten(self) -> str | None:
        """Describe an edit that loading the run's weights would undo; None if there is none."""
        for name, found in _measure(self._trained, _sum_bits).items():
            if found != self._sums[name]:
                return f"edits the weights of {name}"
        return None

    def find_unshared(self) -> str | None:
        """Describe a change of what is trained, or of frozen weights; None without one."""
        for name, parameter in self._optimized.items():
            if parameter.requires_grad != self._is_trained[name]:
                return f"unfreezes {name}" if parameter.requires_grad else f"freezes {name}"
        # The run would leave these edits alone, but a machine that joins later would lack them.
        for name, norm in _measure(self._frozen, _sample_norm).items():
            if abs(norm - self._norms[name]) > _FROZEN_TOLERANCE * self._norms[name]:
                return f"edits the frozen weights of {name}"
        return None


def _find_renormed(model: nn.Module) -> set[int]:
    """Return the ids of the embeddings that torch itself rescales in each pass."""
    tables = (each for each in model.modules() if isinstance(each, nn.Embedding | nn.EmbeddingBag))
    return {id(table.weight) for table in tables if table.max_norm is not None}


def _has_plain_floats(parameter: Tensor) -> bool:
    """Return False for quantized weights, whose classes may pose as floats."""
    return type(parameter) is nn.Parameter and parameter.dtype in _FLOATS


def _sum_bits(tensor: Tensor) -> Tensor:
    """Return a checksum. Integers wrap around, and add up to the same in any order."""
    integers = _INTEGERS[tensor.element_size()]
    return tensor.view(integers).sum(dtype=integers)


def _sample_norm(tensor: Tensor) -> Tensor:
    if tensor.ndim > 1 and len(tensor) > _FROZEN_ROWS:
        tensor = tensor[:: math.ceil(len(tensor) / _FROZEN_ROWS)]
    norm: Tensor = torch.linalg.vector_norm(tensor, dtype=torch.float32)
    return norm


@torch.no_grad()
def _measure(tensors: Mapping[str, Tensor], reduce: Callable[[Tensor], Tensor]) -> dict[str, float]:
    """Reduce each tensor to a number, and wait for a device once for each type of number."""
    groups = defaultdict[object, dict[str, Tensor]](dict)
    for name, tensor in tensors.items():
        result = reduce(tensor)
        groups[result.device, result.dtype][name] = result
    numbers: dict[str, float] = {}
    for results in groups.values():
        numbers.update(zip(results, torch.stack(list(results.values())).tolist(), strict=True))
    return numbers
