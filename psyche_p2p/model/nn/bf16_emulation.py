"""Emulated bf16 matmuls and attention, for CPUs without bf16 instructions.

Hardware multiplies bf16 operands exactly, accumulates in float32 and rounds the result once. A
float32 kernel on widened operands does the same, many times faster than torch's bf16 fallback.
"""

from collections.abc import Mapping, Sequence
from typing import Any

import torch
from torch.utils._python_dispatch import TorchDispatchMode

_ATEN = torch.ops.aten
_ATTENTION = _ATEN._scaled_dot_product_flash_attention_for_cpu.default
_ATTENTION_BACKWARD = _ATEN._scaled_dot_product_flash_attention_for_cpu_backward.default
_MATMULS = (_ATEN.mm.default, _ATEN.addmm.default, _ATEN.bmm.default, _ATEN.baddbmm.default)
_EMULATED = frozenset((*_MATMULS, _ATTENTION, _ATTENTION_BACKWARD))


class Bf16Emulation(TorchDispatchMode):  # type: ignore[no-untyped-call]
    """A thread-local dispatch mode that computes bf16 matmuls and attention in float32."""

    def __init__(self) -> None:
        super().__init__()  # type: ignore[no-untyped-call]

    @classmethod
    def _should_skip_dynamo(cls) -> bool:
        return False  # the default imports torch's compiler, which takes seconds

    def __torch_dispatch__(
        self,
        func: Any,
        types: Sequence[type],
        args: Sequence[Any] = (),
        kwargs: Mapping[str, Any] | None = None,
    ) -> Any:
        del types
        kwargs = kwargs or {}
        if func not in _EMULATED or args[0].dtype != torch.bfloat16:
            return func(*args, **kwargs)
        result = func(*map(_widen, args), **{name: _widen(value) for name, value in kwargs.items()})
        if func is _ATTENTION:
            output, logsumexp = result
            return output.bfloat16(), logsumexp  # which the bf16 kernel returns in float32 too
        if func is _ATTENTION_BACKWARD:
            return tuple(gradient.bfloat16() for gradient in result)
        return result.bfloat16()


def _widen(value: object) -> object:
    if isinstance(value, torch.Tensor) and value.dtype == torch.bfloat16:
        return value.float()
    return value
