"""A trainer process that emulates a GPU's bf16 arithmetic on any CPU.

    python -m lab.bench.bf16_trainer PRECISION IN OUT

Native bf16 matmuls are a hundred times slower on many CPUs. Here they accumulate in float32 and
round the result, as a GPU does. PRECISION (float32 or bfloat16) applies to the peer's own training;
its audits assume that even a small model may have been trained in either.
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
from psyche_p2p.train.ipc.messages import Reexecute, Reexecuted, Train, Trained
from psyche_p2p.train.trainer import Trainer

_ATEN = torch.ops.aten
_PRODUCTS = (_ATEN.mm, _ATEN.addmm, _ATEN.bmm, _ATEN.baddbmm)
_ATTENTION = (
    _ATEN._scaled_dot_product_flash_attention_for_cpu,
    _ATEN._scaled_dot_product_flash_attention_for_cpu_backward,
)


class Bf16Emulation(TorchDispatchMode):  # type: ignore[no-untyped-call]
    """A per-thread dispatch mode that runs bf16 matmuls and attention with fp32 accumulation."""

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
        is_bf16 = any(_is_bf16(argument) for argument in args)
        if not is_bf16 or func.overloadpacket not in (*_PRODUCTS, *_ATTENTION):
            return func(*args, **(kwargs or {}))
        wide = [argument.float() if _is_bf16(argument) else argument for argument in args]
        outputs = func(*wide, **(kwargs or {}))
        if func.overloadpacket is _ATTENTION[0]:  # the logsumexp output stays in float32
            return outputs[0].bfloat16(), outputs[1]
        return (
            outputs.bfloat16()
            if isinstance(outputs, torch.Tensor)
            else [output.bfloat16() for output in outputs]
        )


def _is_bf16(value: object) -> bool:
    return isinstance(value, torch.Tensor) and value.dtype == torch.bfloat16


class Bf16Trainer(Trainer):
    """A trainer that trains under `Bf16Emulation`."""

    def train(self, command: Train) -> Trained:
        with Bf16Emulation():
            return super().train(command)


class Bf16AuditExecutor(AuditExecutor):
    """An auditor that re-executes under `Bf16Emulation`."""

    def reexecute(self, command: Reexecute) -> Reexecuted:
        with Bf16Emulation():
            return super().reexecute(command)


if __name__ == "__main__":
    is_fast = Precision(sys.argv.pop(1)) is Precision.BFLOAT16
    gradients.FLOAT32_PARAMETERS = 0
    for module in (gradients, muon):
        setattr(module, "is_bfloat16_fast", lambda _: is_fast)  # noqa: B010 - mypy knows no better way
    setattr(train, "Trainer", Bf16Trainer)  # noqa: B010
    setattr(train, "AuditExecutor", Bf16AuditExecutor)  # noqa: B010
    train.run_trainer()
