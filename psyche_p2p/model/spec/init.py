"""Deterministic weight initialization, bit-identical on every machine.

Library samplers use vectorized logarithms and cosines, whose last bits depend on the CPU. Here
every weight is the sum of four 16-bit integers from a BLAKE3 stream keyed by the run's seed and the
tensor's name, centred and scaled once in float64: integer sums and a single rounding are portable.
The sum is approximately normal, and bounded at 3.5 standard deviations. LoRA's A takes one
integer a weight, which makes it uniform within ±1 / sqrt(fan_in), as in peft.
"""

import math

import numpy as np
from blake3 import blake3
from numpy.typing import NDArray

from psyche_p2p.common.ids import ParamRoot
from psyche_p2p.config import ModelConfig, RunConfig
from psyche_p2p.model.spec.float16 import round_to
from psyche_p2p.model.spec.param_root import ParamTree
from psyche_p2p.model.spec.schema import parameter_shapes
from psyche_p2p.model.spec.tiers import GATE_SCALAR

_SUMMANDS = 4
"""The number of 16-bit integers that are summed for one weight."""
_LORA_A = ".lora_A.weight"
_MEAN_TIMES_TWO = 0xFFFF
"""Twice the mean of a uniform 16-bit integer. Doubling makes it an integer, and `factor` in
`initial_values` halves it again.
"""
_VARIANCE = ((1 << 32) - 1) / 12
"""The variance of a uniform 16-bit integer."""
_WEIGHTS_AT_ONCE = 1 << 16  # fits the CPU cache


def initial_roots(config: RunConfig) -> tuple[ParamRoot, ...]:
    """Return the initial parameter root of each tier, from the smallest model to the full one."""
    tree = ParamTree(config.model)
    for name, shape in parameter_shapes(config.model).items():
        values = initial_values(config.model, config.run.seed, name, shape)
        tree.update({name: round_to(values, config.optimizer.state_dtype)})
    return tree.list_roots()


def initial_values(
    config: ModelConfig, seed: int, name: str, shape: tuple[int, ...]
) -> NDArray[np.float32]:
    """Return the initial weights of one tensor."""
    if name.endswith(("norm.weight", GATE_SCALAR)):
        return np.ones(shape, dtype=np.float32)
    if name.endswith(("bias", ".lora_B.weight")):
        return np.zeros(shape, dtype=np.float32)
    values = np.empty(math.prod(shape), dtype=np.float32)
    summands = 1 if name.endswith(_LORA_A) else _SUMMANDS
    factor = _deviation(config, name, shape) / math.sqrt(summands * _VARIANCE) / 2
    stream = blake3(
        f"{seed}:{name}".encode(), derive_key_context="psyche-p2p/v1/initial parameters"
    )
    for start in range(0, len(values), _WEIGHTS_AT_ONCE):
        count = min(_WEIGHTS_AT_ONCE, len(values) - start)
        size = 2 * summands
        raw = stream.digest(length=count * size, seek=start * size)
        numbers = np.frombuffer(raw, dtype="<u2")
        sums = numbers[::summands].astype(np.int32)
        for summand in range(1, summands):
            sums += numbers[summand::summands]
        values[start : start + count] = (2 * sums - summands * _MEAN_TIMES_TWO) * factor
    return values.reshape(shape)


def _deviation(config: ModelConfig, name: str, shape: tuple[int, ...]) -> float:
    """Return a tensor's init std; residual projections get 1 / sqrt(2 * layers), as in GPT-2."""
    if name.endswith(_LORA_A):
        return 1 / math.sqrt(3 * shape[1])
    if name.endswith(("o_proj.weight", "down_proj.weight")):
        return config.init_std / math.sqrt(2 * config.num_layers)
    return config.init_std
