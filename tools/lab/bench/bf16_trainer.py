"""A trainer that computes as on a graphics card, on any processor.

    python -m lab.bench.bf16_trainer PRECISION IN OUT

Many processors take a hundred times as long for products of bfloat16. Here they are summed in
float32 and then rounded, as a card does it. PRECISION (float32 or bfloat16) is for its own work;
others' it repeats as if even a small model might be trained in either.
"""

from __future__ import annotations

import sys
from collections.abc import Mapping, Sequence
from typing import Any

import torch
from torch.utils._python_dispatch import TorchDispatchMode

from psyche_p2p.model.nn import gradients
from psyche_p2p.model.nn.gradients import Precision
from psyche_p2p.optim import muon
from psyche_p2p.train import __main__ as train
from psyche_p2p.train.audit import AuditExecutor
from psyche_p2p.train.ipc.messages import Repeat, Repeated, Train, Trained
from psyche_p2p.train.trainer import Trainer

_ATEN = torch.ops.aten
_PRODUCTS = (_ATEN.mm, _ATEN.addmm, _ATEN.bmm, _ATEN.baddbmm)
_ATTENTION = (
    _ATEN._scaled_dot_product_flash_attention_for_cpu,
    _ATEN._scaled_dot_product_flash_attention_for_cpu_backward,
)


class CardArithmetic(TorchDispatchMode):  # type: ignore[no-untyped-call]
    """Products of bfloat16 as a graphics card computes them, in the thread that enters this."""

    def __init__(self) -> None:
        super().__init__()  # type: ignore[no-untyped-call]

    def __torch_dispatch__(
        self,
        func: Any,
        types: Sequence[type],
        args: Sequence[Any] = (),
        kwargs: Mapping[str, Any] | None = None,
    ) -> Any:
        del types
        is_half = any(_is_half(one) for one in args)
        if not is_half or func.overloadpacket not in (*_PRODUCTS, *_ATTENTION):
            return func(*args, **(kwargs or {}))
        wide = [one.float() if _is_half(one) else one for one in args]
        made = func(*wide, **(kwargs or {}))
        if func.overloadpacket is _ATTENTION[0]:  # the second is a sum that stays exact
            return made[0].bfloat16(), made[1]
        return (
            made.bfloat16() if isinstance(made, torch.Tensor) else [one.bfloat16() for one in made]
        )


def _is_half(value: object) -> bool:
    return isinstance(value, torch.Tensor) and value.dtype == torch.bfloat16


class CardTrainer(Trainer):
    """Does its own work so."""

    def train(self, command: Train) -> Trained:
        with CardArithmetic():
            return super().train(command)


class CardAudits(AuditExecutor):
    """Does others' work so."""

    def repeat(self, command: Repeat) -> Repeated:
        with CardArithmetic():
            return super().repeat(command)


if __name__ == "__main__":
    is_fast = Precision(sys.argv.pop(1)) is Precision.BFLOAT16
    gradients.FLOAT32_PARAMETERS = 0
    for module in (gradients, muon):
        setattr(module, "is_bfloat16_fast", lambda _: is_fast)  # noqa: B010 - mypy knows no better way
    setattr(train, "Trainer", CardTrainer)  # noqa: B010
    setattr(train, "AuditExecutor", CardAudits)  # noqa: B010
    train.run_trainer()
