"""The choice of compute precision. Master weights and gradients are fp32 in any case."""

import time
from collections.abc import Iterable
from contextlib import AbstractContextManager, nullcontext
from enum import Enum
from functools import cache
from itertools import pairwise

import torch
from torch import Tensor

from psyche_p2p.model.nn.bf16_emulation import Bf16Emulation
from psyche_p2p.model.nn.transformer import Transformer
from psyche_p2p.model.spec.lora import without_adapter
from psyche_p2p.model.spec.memory import FLOAT32_PARAMETERS
from psyche_p2p.model.spec.schema import count_parameters
from psyche_p2p.wire.messages import Arithmetic

# The sides of the matrices whose product is timed.
_CPU_SIZE = 256
_METAL_SIZE = 1024
_TRIES = 10
"""On a busy CPU, the first few bf16 products take several times as long as later ones."""
_METAL_GAIN = 1.1
"""The speedup over fp32 that bf16 must reach on a Mac's GPU to be chosen."""


class Precision(Enum):
    """The autocast dtype of matmuls; parameters and reductions stay float32."""

    FLOAT32 = "float32"
    BFLOAT16 = "bfloat16"

    @staticmethod
    def of(arithmetic: Arithmetic) -> Precision:
        return Precision.BFLOAT16 if arithmetic.is_bfloat16 else Precision.FLOAT32

    @property
    def dtype(self) -> torch.dtype:
        return torch.float32 if self is Precision.FLOAT32 else torch.bfloat16

    def autocast(
        self, device: torch.device, *, caches: bool = True
    ) -> AbstractContextManager[object]:
        """Return the context for matmuls; with `caches` it keeps a copy of each weight."""
        if self is Precision.FLOAT32:
            return nullcontext()
        return torch.autocast(device.type, dtype=self.dtype, cache_enabled=caches)


def best_precision(model: Transformer) -> Precision:
    """Choose bf16 if the model is large enough to gain and the device is faster with it."""
    if model.config.lora.rank:  # the frozen base model counts, wherever it is held
        may_gain = is_large(count_parameters(without_adapter(model.config)))
    else:
        may_gain = may_use_bfloat16((*model.parameters(), *model.buffers()))
    gains = may_gain and is_bfloat16_fast(model.output_weight.device)
    return Precision.BFLOAT16 if gains else Precision.FLOAT32


def may_use_bfloat16(parameters: Iterable[Tensor]) -> bool:
    """Return True if some peer might compute a model of these parameters in bf16."""
    return is_large(sum(parameter.numel() for parameter in parameters))


def is_large(parameters: int) -> bool:
    """Return True if a model with this many parameters may be computed in bf16.

    Smaller models always use float32, so that an audit on another device reproduces their
    updates. That costs little: on a CPU with bf16 instructions, bf16 was 1.65 times as fast at 8M
    to 25M parameters, and no faster at 1M.
    """
    return parameters >= FLOAT32_PARAMETERS


def refuse_tf32(parameters: int) -> None:
    """Disable TF32 on GPUs for matmuls, and for convolutions unless the model is large.

    TF32 drops 13 of 23 mantissa bits; torch enables it for convolutions, and NVIDIA's containers
    everywhere. Small models are audited as float32, so they must not use it.
    """
    torch.set_float32_matmul_precision("highest")
    torch.backends.cudnn.allow_tf32 = is_large(parameters)


@cache
def is_bfloat16_fast(device: torch.device) -> bool:
    """Return True if a device gains from bf16; torch's fallback may be many times slower.

    Torch reports this only for the current CUDA device, so a CPU or a Mac is benchmarked.
    """
    if device.type == "cuda":
        with torch.cuda.device(device):
            return bool(torch.cuda.is_bf16_supported(including_emulation=False))
    size, gain = (_CPU_SIZE, 1.0) if device.type == "cpu" else (_METAL_SIZE, _METAL_GAIN)
    try:
        narrow = torch.ones(size, size, dtype=torch.bfloat16, device=device)
    except TypeError:  # before macOS 14
        return False
    return gain * _time_product(narrow) < _time_product(narrow.float())


def emulate_if_slow(dtype: torch.dtype, device: torch.device) -> AbstractContextManager[object]:
    """Return a context in which a CPU without bf16 instructions multiplies bf16 in float32."""
    is_slow = dtype == torch.bfloat16 and device.type == "cpu" and not is_bfloat16_fast(device)
    return Bf16Emulation() if is_slow else nullcontext()


def _time_product(matrix: Tensor) -> float:
    """Return the shortest time of a few matmuls, in seconds."""
    moments = [time.perf_counter()]
    for _ in range(_TRIES):
        float((matrix @ matrix)[0, 0])  # waits for a GPU
        moments.append(time.perf_counter())
    return min(after - before for before, after in pairwise(moments))
