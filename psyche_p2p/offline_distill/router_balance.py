"""Keeps the experts of a library's mixture busy alike while it learns on one machine.

The library only reads the biases with which its routers choose, and leaves them as they are. After
every step they fall for experts that had more tokens than the mean, and rise for the others
(arXiv 2408.15664). In a run peers vote on them instead (`model/nn/moe.py`).
"""

from __future__ import annotations

from typing import Any

import torch
from torch import Tensor, nn
from typing_extensions import Self

from psyche_p2p.model.nn.moe import find_tenths

_BIAS = "e_score_correction_bias"
_RATE = 1e-3


class BusyExperts:
    """Inside `with`, counts which experts a student uses; a model without experts has none."""

    def __init__(self, student: Any) -> None:
        self._student: nn.Module = student.base_model
        self._counts = {
            module: torch.zeros_like(getattr(module, _BIAS))
            for module in student.modules()
            if hasattr(module, _BIAS)
        }
        self._hooks: list[Any] = []
        self._is_text_n = torch.ones(0, dtype=torch.bool)
        self._loads: list[Tensor] = []
        """How many tokens each had in the last step, of the mean of its layer."""

    @property
    def loads(self) -> tuple[float, ...]:
        """The same by tenths, from the idlest to the busiest; none without experts."""
        return find_tenths(self._loads)

    def __enter__(self) -> Self:
        self._hooks = [router.register_forward_hook(self._count) for router in self._counts]
        if self._counts:
            look: Any = self._student.register_forward_pre_hook  # its types leave out the names
            self._hooks.append(look(self._find_text, with_kwargs=True))
        return self

    def __exit__(self, *_: object) -> None:
        for hook in self._hooks:
            hook.remove()

    def _find_text(self, _student: nn.Module, _inputs: Any, named: dict[str, Tensor]) -> None:
        """Padding, the zeros at the end of a row, counts nothing."""
        is_padding_bt = named["input_ids"].flip(1).eq(0).long().cumprod(dim=1).flip(1).bool()
        self._is_text_n = ~is_padding_bt.flatten()

    def _count(self, router: nn.Module, _inputs: Any, output: Any) -> None:
        """Of Glm4Moe's and DeepSeek-V3's routers; others are left as they are."""
        chosen = output[-1] if isinstance(output, tuple) else output
        if torch.is_grad_enabled() and not chosen.is_floating_point():
            counts = self._counts[router]
            # without waiting for a graphics card, as torch.bincount would, and tokens by a mask
            is_text_nk = self._is_text_n.unsqueeze(1).expand_as(chosen)
            counts.scatter_add_(0, chosen.flatten(), is_text_nk.flatten().to(counts.dtype))

    @torch.no_grad()
    def settle(self) -> None:
        """After a step: what its tokens did moves the biases."""
        self._loads.clear()
        for router, counts in self._counts.items():
            mean = counts.mean()
            getattr(router, _BIAS).add_((mean - counts).sign(), alpha=_RATE)
            self._loads.append(counts / mean.clamp(min=1))
            counts.zero_()
