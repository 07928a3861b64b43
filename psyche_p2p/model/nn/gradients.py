"""Loss and gradient accumulation over micro-batches, and the choice of compute precision.

Master weights are fp32, so gradients are too, whatever the precision of the matmuls.

Shape suffixes: b sample, t position.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterable
from contextlib import AbstractContextManager, nullcontext
from enum import Enum
from functools import cache
from itertools import pairwise
from typing import Protocol

import torch
from torch import Tensor

from psyche_p2p.model.nn.bf16_emulation import Bf16Emulation
from psyche_p2p.model.nn.custom import CustomModel
from psyche_p2p.model.nn.feed_forward import FfnView
from psyche_p2p.model.nn.loss import linear_cross_entropy, split_tokens
from psyche_p2p.model.nn.moe import balance_loads
from psyche_p2p.model.nn.transformer import Transformer
from psyche_p2p.model.spec.memory import FLOAT32_PARAMETERS

_TRIED_SIZE, _TRIES = 256, 3


class Precision(Enum):
    """The autocast dtype of matmuls; parameters and reductions stay float32."""

    FLOAT32 = "float32"
    BFLOAT16 = "bfloat16"

    @property
    def dtype(self) -> torch.dtype:
        return torch.float32 if self is Precision.FLOAT32 else torch.bfloat16

    def autocast(self, device: torch.device) -> AbstractContextManager[object]:
        if self is Precision.FLOAT32:
            return nullcontext()
        return torch.autocast(device.type, dtype=self.dtype)


def best_precision(model: Transformer) -> Precision:
    """Choose bf16 if the model is large enough to gain and the device is faster with it.

    Custom models always use float32, because some losses reject bf16.
    """
    if isinstance(model, CustomModel):
        return Precision.FLOAT32
    tensors = (*model.parameters(), *model.buffers())  # a frozen base model is in buffers
    gains = may_use_bfloat16(tensors) and is_bfloat16_fast(model.output_weight.device)
    return Precision.BFLOAT16 if gains else Precision.FLOAT32


def may_use_bfloat16(parameters: Iterable[Tensor]) -> bool:
    """Return True if some peer might compute a model of these parameters in bf16."""
    return is_large(sum(parameter.numel() for parameter in parameters))


def is_large(parameters: int) -> bool:
    """Return True if a model with this many parameters may be computed in bf16.

    Smaller models always use float32, so that an audit on another device reproduces their sign
    updates. That costs little: on a CPU with bf16 instructions, bf16 was 1.65 times as fast at 8M
    to 25M parameters, and no faster at 1M.
    """
    return parameters >= FLOAT32_PARAMETERS


def refuse_tf32(parameters: int) -> None:
    """Disable TF32 on GPUs for matmuls, and for convolutions unless the model is large.

    TF32 drops 13 of 23 mantissa bits; torch enables it for convolutions, and NVIDIA's containers
    everywhere. It changes a sixth of a small model's signs, which would fail an audit.
    """
    torch.set_float32_matmul_precision("highest")
    torch.backends.cudnn.allow_tf32 = is_large(parameters)


@cache
def is_bfloat16_fast(device: torch.device) -> bool:
    """Return True if a device has bf16 instructions; torch's fallback is many times slower.

    Torch reports this only for the current CUDA device, so a CPU is benchmarked.
    """
    if device.type == "cuda":
        with torch.cuda.device(device):
            return bool(torch.cuda.is_bf16_supported(including_emulation=False))
    return device.type != "cpu" or _time_product(torch.bfloat16) < _time_product(torch.float32)


def emulate_if_slow(dtype: torch.dtype, device: torch.device) -> AbstractContextManager[object]:
    """Return a context in which a CPU without bf16 instructions multiplies bf16 in float32."""
    is_slow = dtype == torch.bfloat16 and device.type == "cpu" and not is_bfloat16_fast(device)
    return Bf16Emulation() if is_slow else nullcontext()


def _time_product(dtype: torch.dtype) -> float:
    """Return the shortest time of a few matmuls, in seconds."""
    matrix = torch.ones(_TRIED_SIZE, _TRIED_SIZE, dtype=dtype)
    moments = [time.perf_counter()]
    for _ in range(_TRIES):
        matrix @ matrix
        moments.append(time.perf_counter())
    return min(after - before for before, after in pairwise(moments))


class BatchLoss(Protocol):
    """A loss function: the mean loss of `tokens_bt`, which are the rows `samples` of the batch."""

    def __call__(self, model: Transformer, tokens_bt: Tensor, samples: slice) -> Tensor: ...


def compute_loss(model: Transformer, tokens_bt: Tensor, view: FfnView | None = None) -> Tensor:
    """Return the mean next-token cross-entropy, or a custom model's own loss."""
    if isinstance(model, CustomModel):
        return model.compute_loss(tokens_bt)
    inputs_bt, targets_bt = split_tokens(tokens_bt)
    hidden_btd = model.hidden(inputs_bt, view)
    return linear_cross_entropy(
        hidden_btd.flatten(0, 1), model.output_weight, targets_bt.flatten(), model.softcap
    )


def accumulate_gradients(
    model: Transformer,
    tokens_bt: Tensor,
    *,
    micro_batch: int | None = None,
    precision: Precision = Precision.FLOAT32,
    batch_loss: BatchLoss | None = None,
    shard: tuple[int, int] = (0, 1),
    pause: Callable[[], None] = lambda: None,
) -> float:
    """Add the batch's mean gradient to every `parameter.grad`, and return its mean loss.

    The loss is cross-entropy unless `batch_loss` is given. The mean is over predicted tokens,
    whatever the micro-batch size. `shard` is a rank and the number of ranks: only its share of each
    micro-batch is computed, so that the ranks' results sum to the mean. `pause` is called after
    each micro-batch, when no activations are held.
    """
    count, predicted_b = len(tokens_bt), (tokens_bt[:, 1:] >= 0).sum(dim=1).tolist()
    predicted = max(1, sum(predicted_b))

    def compute_share(samples: slice) -> Tensor:
        if samples.start == samples.stop:  # a rank without samples still joins the collectives
            return compute_loss(model, tokens_bt.new_zeros(1, 2)) * 0
        part_bt, share = tokens_bt[samples], max(1, sum(predicted_b[samples])) / predicted
        mean = batch_loss(model, part_bt, samples) if batch_loss else compute_loss(model, part_bt)
        loss, balance = mean * share, balance_loads(model)
        if balance is None:
            return loss
        # experts see all tokens, predicted or not
        return loss + balance * (part_bt[:, 1:].numel() / predicted)

    losses, total = [], 0.0
    for begin in range(0, count, micro_batch or count):
        samples = share_of(range(count)[begin : begin + (micro_batch or count)], *shard)
        losses.append(backpropagate(samples, compute_share, precision, tokens_bt.device))
        pause()
    for value in torch.stack(losses).tolist() if losses else ():  # there may be no samples
        total += value
    return total


def share_of(samples: range, rank: int, ranks: int) -> range:
    """Return a rank's share of the samples; the first ranks take one extra each."""
    each, rest = divmod(len(samples), ranks)
    return samples[rank * each + min(rank, rest) :][: each + (rank < rest)]


def backpropagate(
    samples: range,
    compute_share: Callable[[slice], Tensor],
    precision: Precision,
    device: torch.device,
) -> Tensor:
    """Run one micro-batch forward and backward, and return its share of the batch's loss."""
    with emulate_if_slow(precision.dtype, device):
        with precision.autocast(device):
            loss = compute_share(slice(samples.start, samples.stop))
        loss.backward()  # type: ignore[no-untyped-call]
    return loss.detach()
