"""A fixed trial computation, which checks a GPU, and tells any device's kernels from others."""

import math
from functools import cache

import numpy as np
import torch
from torch import Tensor

from psyche_p2p.common.errors import DeviceFault, ResourceError
from psyche_p2p.config import ModelConfig
from psyche_p2p.crypto.hashing import hash_bytes
from psyche_p2p.model.nn.precision import Precision, is_bfloat16_fast
from psyche_p2p.model.nn.transformer import initial_model
from psyche_p2p.objectives.cross_entropy import as_text
from psyche_p2p.objectives.gradients import accumulate_gradients
from psyche_p2p.optim.muon import muon_step_
from psyche_p2p.training.arithmetic import use_kernels, use_threads
from psyche_p2p.training.devices.memory import is_out_of_memory, return_freed_memory

_MODEL = ModelConfig(
    vocab_size=256,
    hidden_size=64,
    intermediate_size=128,
    num_layers=1,
    num_attention_heads=2,
    num_key_value_heads=1,
    max_seq_len=32,
    max_tier=0,
)
_MAX_VOCAB_SIZE = 1 << 19
"""Twice Gemma's. It bounds the check's memory, since a founder may choose any vocabulary."""
_FINGERPRINT_VOCAB_SIZE = 2048
"""Kernels that agree on short sums may split long ones differently."""
_MAX_ERROR = 0.1
"""The largest relative error of any tested tensor on a sound device; bf16 causes about 0.01."""
BUILD_REMEDY = (
    "update its driver, or install the PyTorch build for it (CUDA 12.6 for a GTX 10 or older, ROCm "
    'for AMD): see docs/how-to/troubleshoot.md, "If the GPU is not used"'
)


def require_sound_device(device: torch.device, vocab_size: int = _MODEL.vocab_size) -> None:
    """Raise ResourceError unless a GPU and the CPU agree on a gradient and on a Muon step.

    The model is tiny but for its vocabulary. Both computations have matmuls that sum over the
    vocabulary, and an M1 or M2 may get only such long ones wrong.
    """
    if device.type == "cpu":
        return
    vocab_size = min(max(vocab_size, _MODEL.vocab_size), _MAX_VOCAB_SIZE)
    config = _MODEL.model_copy(update={"vocab_size": vocab_size})
    remedy = f"use --device cpu, or {advise_on_fault(device)}"
    try:
        precision = Precision.BFLOAT16 if is_bfloat16_fast(device) else Precision.FLOAT32
        found = _compute_trial(config, device, precision)
    except RuntimeError as failure:
        if is_out_of_memory(failure):
            remedy = "close the other programs that use it, or choose another --device"
            raise ResourceError(f"the memory of {device} is full", remedy) from failure
        raise DeviceFault(
            f"{device} cannot compute: {describe_error(failure)}", remedy
        ) from failure
    exact = _compute_trial(config, torch.device("cpu"), Precision.FLOAT32)
    # Tensor by tensor, or the token table would hide the errors of all others.
    errors = [(own - right).norm() / right.norm() for own, right in zip(found, exact, strict=True)]
    error = float(torch.stack(errors).max())
    return_freed_memory(device)  # or the memory plan would count torch's cache as taken
    if math.isnan(error) or error > _MAX_ERROR:
        cause = f"{device} computes wrong results: a test step has a relative error of"
        raise DeviceFault(f"{cause} {error:.2g}", remedy)


@cache
def compute_fingerprint(device: torch.device) -> int:
    """Hash the bits of a fixed step, which follow the kernels that the libraries choose here.

    Returns 0 for a GPU that lacks the deterministic kernels or the memory for it.
    """
    config = _MODEL.model_copy(update={"vocab_size": _FINGERPRINT_VOCAB_SIZE})
    precisions = Precision if is_bfloat16_fast(device) else [Precision.FLOAT32]
    try:
        with use_threads(1), use_kernels(is_deterministic=True, compiles=False):
            trials = [_compute_trial(config, device, precision) for precision in precisions]
    except RuntimeError:
        return 0
    arrays = [tensor.numpy() for trial in trials for tensor in trial]
    if device.type == "cpu":  # which quantizes with numpy's own BLAS library
        arrays += [np.vecdot(array, array) for array in arrays]
    return int.from_bytes(hash_bytes(b"".join(array.tobytes() for array in arrays))[:4])


def advise_on_fault(device: torch.device) -> str:
    """Return the remedy for a GPU that has a `DeviceFault`."""
    return "update macOS and PyTorch" if device.type == "mps" else BUILD_REMEDY


def describe_error(error: Exception) -> str:
    """Return the first line of a library's error, which may have hundreds."""
    lines = str(error).strip().splitlines()
    return lines[0][:200] if lines else type(error).__name__


@torch.inference_mode(mode=False)  # this also enables gradients, which a caller may have disabled
def _compute_trial(config: ModelConfig, device: torch.device, precision: Precision) -> list[Tensor]:
    """Return each parameter's gradient and each one's Muon step, in host memory."""
    model = initial_model(config, 0).to(device)
    # Two full samples of varied tokens, without drawing random numbers.
    tokens_bt = torch.arange(2 * (config.max_seq_len + 1)).square().view(2, -1) % config.vocab_size
    accumulate_gradients(model, as_text(tokens_bt.to(device)), precision=precision)
    gradients = [p.grad for p in model.parameters() if p.grad is not None]
    # The random weights serve as the momentum. So few tokens give a gradient of low rank, whose
    # rounding errors Muon would amplify.
    steps = {name: parameter.detach() for name, parameter in model.named_parameters()}
    muon_step_(steps, torch.ones(config.vocab_size), precision.dtype)
    return [tensor.cpu() for tensor in (*gradients, *steps.values())]
