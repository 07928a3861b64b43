"""Reading the NF4 matrices of a `bnb-4bit` release, without bitsandbytes.

A matrix is stored as codes, two to a byte, with a scale for each group of weights. With double
quantization the scales are codes too (QLoRA, arXiv 2305.14314). The matrix is read in float32,
which holds its values exactly, so that a run's own NF4 quantization finds the same codes again.
"""

import math
from collections.abc import Mapping
from dataclasses import replace
from functools import partial
from typing import Annotated

import torch
from pydantic import BaseModel, Field, FiniteFloat, PositiveInt, ValidationError
from torch import Tensor

from psyche_p2p.common.errors import ModelError
from psyche_p2p.model.checkpoint.safetensors import (
    STORED_TYPES,
    StoredDtype,
    StoredTensor,
    read_tensor,
)

_STATE = ".quant_state.bitsandbytes__nf4"
_PARTS = ("", ".quant_map", ".absmax", ".nested_quant_map", ".nested_absmax")
_MAX_STATE_BYTES = 4096
_REMEDY = "fetch the checkpoint again"


class _State(BaseModel):
    """The JSON that describes one matrix."""

    shape: tuple[PositiveInt, PositiveInt]
    dtype: StoredDtype
    blocksize: Annotated[int, Field(ge=1, le=4096)]
    nested_blocksize: Annotated[int, Field(ge=1, le=4096)] | None = None
    nested_offset: FiniteFloat = 0.0


def with_nf4_matrices(stored: Mapping[str, StoredTensor]) -> dict[str, StoredTensor]:
    """Present each quantized matrix as one tensor, which is dequantized when it is read."""
    tensors = dict(stored)
    for name in [key.removesuffix(_STATE) for key in stored if key.endswith(_STATE)]:
        described = tensors.pop(name + _STATE)
        parts = tuple(tensors.pop(name + part) for part in _PARTS if name + part in tensors)
        state = _read_state(described)
        if len(parts) != (3 if state.nested_blocksize is None else len(_PARTS)):
            raise ModelError(f"a part of the quantized matrix {name[:200]!r} is missing", _REMEDY)
        tensors[name] = replace(
            parts[0],
            type=next(kind for kind in STORED_TYPES.values() if kind.name == state.dtype),
            shape=state.shape,
            parts=(*parts, described),
            compute=partial(_dequantize, state, parts),
        )
    return tensors


def _read_state(tensor: StoredTensor) -> _State:
    is_short = tensor.size_bytes <= _MAX_STATE_BYTES
    data = read_tensor(tensor).flatten().view(torch.uint8).numpy().tobytes() if is_short else b""
    try:
        return _State.model_validate_json(data)
    except ValidationError as error:
        raise ModelError(f"tensor {tensor.name[:200]!r} is malformed", _REMEDY) from error


def _dequantize(state: _State, parts: tuple[StoredTensor, ...]) -> Tensor:
    packed, code_book, scales, *nested = (read_tensor(part).flatten() for part in parts)
    pairs = packed.view(torch.uint8)  # for FSDP, some releases declare these bytes as floats
    codes = torch.stack([pairs >> 4, pairs & 15], dim=1).flatten()[: math.prod(state.shape)]
    try:
        if state.nested_blocksize is not None:
            scales = _decode(scales, nested[0], nested[1], state.nested_blocksize)
            scales += state.nested_offset
        return _decode(codes, code_book, scales, state.blocksize).view(state.shape)
    except (RuntimeError, IndexError) as error:
        cause = f"the parts of the quantized matrix {parts[0].name[:200]!r} do not fit together"
        raise ModelError(cause, _REMEDY) from error


def _decode(codes: Tensor, code_book: Tensor, scales: Tensor, group_size: int) -> Tensor:
    """Return each code's value times the scale of its group."""
    group_scales = scales[: math.ceil(len(codes) / group_size)].float()
    return code_book[codes.int()].float() * group_scales.repeat_interleave(group_size)[: len(codes)]
