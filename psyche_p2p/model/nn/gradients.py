"""One batch's loss and gradients, in micro-batches, accumulated in float32.

Masters are float32, so gradients are too, whatever the products inside were computed in.
Shape suffixes: b sample, t position.
"""

from __future__ import annotations

import time
from collections.abc import Iterable
from contextlib import AbstractContextManager, nullcontext
from enum import Enum
from functools import cache
from itertools import pairwise
from typing import Protocol

import torch
from torch import Tensor

from psyche_p2p.model.nn.custom import CustomModel
from psyche_p2p.model.nn.feed_forward import FfnView
from psyche_p2p.model.nn.loss import linear_cross_entropy, split_tokens
from psyche_p2p.model.nn.moe import balance_loads
from psyche_p2p.model.nn.transformer import Transformer

FLOAT32_PARAMETERS = 4_000_000
"""Smaller models are computed in float32 everywhere."""
_TRIED_SIZE, _TRIES = 256, 3


class Precision(Enum):
    """What matrices are multiplied in; parameters and sums stay float32."""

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
    """bfloat16 for models large enough to gain from it, on devices that are faster with it.

    Not for somebody's own model: some losses refuse it.
    """
    if isinstance(model, CustomModel):
        return Precision.FLOAT32
    tensors = (*model.parameters(), *model.buffers())  # where a model is that is not trained
    gains = may_use_bfloat16(tensors) and is_bfloat16_fast(model.output_weight.device)
    return Precision.BFLOAT16 if gains else Precision.FLOAT32


def may_use_bfloat16(parameters: Iterable[Tensor]) -> bool:
    """Whether some machine would, for a model of these; see `is_large`."""
    return is_large(sum(parameter.numel() for parameter in parameters))


def is_large(parameters: int) -> bool:
    """Whether models of so many may be computed in bfloat16; all others are in float32 everywhere.

    So whoever does a small model's work again, on another device, comes to the same votes. It costs
    them little: on a processor with units for bfloat16 that was 1.65 times as fast at 8M to 25M
    parameters, and no faster at 1M.
    """
    return parameters >= FLOAT32_PARAMETERS


def refuse_tf32(parameters: int) -> None:
    """Have graphics cards multiply float32 with all of its bits, for a model of so many parameters.

    Torch leaves out 13 of 23 in every convolution, and in NVIDIA's containers everywhere. Then a
    sixth of a small model's votes are others, and whoever does its work again takes them for a lie.
    """
    torch.set_float32_matmul_precision("highest")
    torch.backends.cudnn.allow_tf32 = is_large(parameters)


@cache
def is_bfloat16_fast(device: torch.device) -> bool:
    """Whether a device has instructions for bfloat16: without them it takes twenty times as long.

    Torch says so of the current CUDA device alone; a processor is asked to multiply.
    """
    if device.type == "cuda":
        with torch.cuda.device(device):
            return bool(torch.cuda.is_bf16_supported(including_emulation=False))
    return device.type != "cpu" or _time_product(torch.bfloat16) < _time_product(torch.float32)


def _time_product(dtype: torch.dtype) -> float:
    """The shortest time of a few products, in seconds."""
    matrix = torch.ones(_TRIED_SIZE, _TRIED_SIZE, dtype=dtype)
    moments = [time.perf_counter()]
    for _ in range(_TRIES):
        matrix @ matrix
        moments.append(time.perf_counter())
    return min(after - before for before, after in pairwise(moments))


class BatchLoss(Protocol):
    """The mean loss of some samples, which are `samples` of the batch."""

    def __call__(
        self, model: Transformer, tokens_bt: Tensor, view: FfnView | None, samples: slice
    ) -> Tensor: ...


def compute_loss(model: Transformer, tokens_bt: Tensor, view: FfnView | None = None) -> Tensor:
    """Mean cross-entropy of predicting each token of a sample from those before it.

    Unless it is somebody's own model, whose program says what the loss is.
    """
    if isinstance(model, CustomModel):
        return model.compute_loss(tokens_bt)
    inputs_bt, targets_bt = split_tokens(tokens_bt)
    hidden_btd = model.hidden(inputs_bt, view)
    return linear_cross_entropy(hidden_btd.flatten(0, 1), model.output_weight, targets_bt.flatten())


def accumulate_gradients(
    model: Transformer,
    tokens_bt: Tensor,
    view: FfnView | None = None,
    *,
    micro_batch: int | None = None,
    pieces: int = 1,
    precision: Precision = Precision.FLOAT32,
    batch_loss: BatchLoss | None = None,
    predicted: int | None = None,
) -> float:
    """Add the batch's mean gradient to every `parameter.grad`; returns the batch's mean loss.

    The loss is cross-entropy unless `batch_loss` is given. The mean is over predicted tokens,
    however the batch is cut into portions. If these samples are only a part of the batch,
    `predicted` is the number of its predictions; the sum over all parts is then the mean.

    A portion goes forward in so many pieces, and back all at once: devices that share a model work
    on one each (GPipe, arXiv 1811.06965). Nothing is read back from them in between: the host would
    wait, and then they for it.
    """
    count, compute = len(tokens_bt), batch_loss or _cross_entropy
    predicted_b, found, total = (tokens_bt[:, 1:] >= 0).sum(dim=1).tolist(), [], 0.0
    predicted = predicted or max(1, sum(predicted_b))
    for begin in range(0, count, micro_batch or count):
        end = min(begin + (micro_batch or count), count)
        edges = [begin + (end - begin) * piece // pieces for piece in range(pieces + 1)]
        losses = []
        for samples in (slice(*edge) for edge in pairwise(edges) if edge[0] < edge[1]):
            with precision.autocast(tokens_bt.device):
                part_bt = tokens_bt[samples]
                share = max(1, sum(predicted_b[samples])) / predicted
                loss = compute(model, part_bt, view, samples) * share
                balance = balance_loads(model)
                if balance is not None:  # experts see all tokens, predicted or not
                    loss = loss + balance.to(loss.device) * (part_bt[:, 1:].numel() / predicted)
            losses.append(loss)
        loss = torch.stack(losses).sum()
        loss.backward()  # type: ignore[no-untyped-call]
        found.append(loss.detach())
    for value in torch.stack(found).tolist() if found else ():  # there may be no samples
        total += value
    return total


def _cross_entropy(
    model: Transformer, tokens_bt: Tensor, view: FfnView | None, samples: slice
) -> Tensor:
    del samples
    return compute_loss(model, tokens_bt, view)
