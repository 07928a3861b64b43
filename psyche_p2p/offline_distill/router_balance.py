"""Auxiliary-loss-free load balancing of a transformers MoE student (arXiv 2408.15664).

transformers reads the routers' selection biases but never updates them. After every step this
lowers the bias of experts with more tokens than the mean, and raises the others. In a run the
biases are moved by sign updates instead (`model/nn/moe.py`).
"""

from __future__ import annotations

from typing import Any

import torch
from torch import Tensor, nn
from typing_extensions import Self

from psyche_p2p.model.nn.moe import load_deciles

_BIAS = "e_score_correction_bias"
_RATE = 1e-3


class RouterBalancer:
    """A context manager that counts tokens per expert; a no-op for dense models."""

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
        """Each expert's token count in the last step, relative to its layer's mean."""

    @property
    def loads(self) -> tuple[float, ...]:
        """The deciles of the last step's relative expert loads; empty for dense models."""
        return load_deciles(self._loads)

    def __enter__(self) -> Self:
        self._hooks = [router.register_forward_hook(self._count) for router in self._counts]
        if self._counts:
            register: Any = self._student.register_forward_pre_hook  # its stubs lack with_kwargs
            self._hooks.append(register(self._find_text, with_kwargs=True))
        return self

    def __exit__(self, *_: object) -> None:
        for hook in self._hooks:
            hook.remove()

    def _find_text(self, _student: nn.Module, _inputs: Any, named: dict[str, Tensor]) -> None:
        """Mask out padding, the trailing zeros of each row."""
        is_padding_bt = named["input_ids"].flip(1).eq(0).long().cumprod(dim=1).flip(1).bool()
        self._is_text_n = ~is_padding_bt.flatten()

    def _count(self, router: nn.Module, _inputs: Any, output: Any) -> None:
        """Count the experts that a Glm4Moe or DeepSeek-V3 router chose; ignore other routers."""
        chosen = output[-1] if isinstance(output, tuple) else output
        if torch.is_grad_enabled() and not chosen.is_floating_point():
            counts = self._counts[router]
            # torch.bincount and boolean indexing would both synchronize with the GPU
            is_text_nk = self._is_text_n.unsqueeze(1).expand_as(chosen)
            counts.scatter_add_(0, chosen.flatten(), is_text_nk.flatten().to(counts.dtype))

    @torch.no_grad()
    def update_biases(self) -> None:
        """Update the biases from the step's token counts, and reset the counts."""
        self._loads.clear()
        for router, counts in self._counts.items():
            mean = counts.mean()
            getattr(router, _BIAS).add_((mean - counts).sign(), alpha=_RATE)
            self._loads.append(counts / mean.clamp(min=1))
            counts.zero_()
