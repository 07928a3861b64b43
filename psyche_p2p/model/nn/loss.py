"""Chunked linear cross-entropy: next-token losses that never materialize a whole batch's logits.

At a vocabulary of 32,000 the logits and their gradient dominate a small model's memory.
`linear_loss` processes the positions in chunks and computes the gradients during the forward
pass, so that only one chunk of logits exists at a time (as in Liger Kernel, arXiv 2410.10989).
Reductions are float32 whatever the matmul dtype.

The loss mask is in the tokens (`spec/packing.py`).

Shape suffixes: b sample, t token, n position, d hidden, v vocabulary.
"""

from typing import Any, NamedTuple, Protocol

import torch
import torch.nn.functional as F
from torch import Tensor, nn
from torch.utils.checkpoint import checkpoint

from psyche_p2p.model.nn.quantized import Matrix, multiply, multiply_gradient, product_type
from psyche_p2p.model.spec.memory import GPU_POSITIONS_AT_ONCE, POSITIONS_AT_ONCE
from psyche_p2p.model.spec.packing import WEIGHT_MASK

IGNORED = -100
"""The target of a position that has no loss; torch's default `ignore_index`."""


def split_tokens(tokens_bt: Tensor) -> tuple[Tensor, Tensor]:
    """Split samples into inputs and next-token targets; masked targets become IGNORED.

    Inputs keep their `BEGINS` bit, for `Transformer.hidden`.
    """
    plain_bt = torch.where(tokens_bt < 0, ~tokens_bt, tokens_bt) & ~WEIGHT_MASK
    return plain_bt[:, :-1], plain_bt[:, 1:].masked_fill(tokens_bt[:, 1:] < 0, IGNORED)


class LogitsLoss(Protocol):
    """A loss for `linear_loss`: a weighted sum of per-position losses on the logits."""

    shares_n: Tensor
    """The weight of each position in the sum."""

    def run(
        self, logits_nv: Tensor, part: slice, wants_gradient: bool
    ) -> tuple[Tensor, Tensor | None]:
        """Return the unweighted losses of these positions and their gradient in the logits."""


class Finish(NamedTuple):
    """What a pretrained model does to the product with its LM head, in this order."""

    bias_v: Tensor | None = None
    """It is never trained."""
    scale: float = 1.0
    softcap: float = 0.0
    """The bound of `softcap * tanh(logits / softcap)`, as in Gemma (arXiv 2408.00118); 0 for none.
    """

    def apply(self, logits_nv: Tensor) -> Tensor:
        if self.bias_v is not None:
            logits_nv = logits_nv + self.bias_v.detach()
        if not self.softcap:
            return logits_nv * self.scale
        return (logits_nv * (self.scale / self.softcap)).tanh_() * self.softcap


def cast_head(weight_vd: Tensor, dtype: torch.dtype) -> Tensor | Matrix:
    """Prepare an LM head for matmuls in a dtype.

    A frozen head is cast later, a slice at a time: whole and in fp32 it would take 2 GB at 8B.
    """
    if weight_vd.requires_grad or isinstance(weight_vd, nn.Parameter):
        return weight_vd.to(dtype)
    return Matrix((weight_vd,), None, tuple(weight_vd.shape))


def compute_logits(hidden_nd: Tensor, head: Tensor | Matrix) -> Tensor:
    """Return `hidden @ head.T`, for a head from `cast_head`."""
    return multiply(hidden_nd, head) if isinstance(head, Matrix) else F.linear(hidden_nd, head)


def linear_cross_entropy(
    hidden_nd: Tensor,
    weight_vd: Tensor,
    targets_n: Tensor,
    finish: Finish | None = None,
    shares_n: Tensor | None = None,
) -> Tensor:
    """Mean cross-entropy in nats of `hidden @ weight.T` over the targets that are not IGNORED.

    With `shares_n` it is the sum with these weights, which must be zero for IGNORED targets. A CPU
    computes no logits for such positions. A GPU does, because selecting the other positions would
    make the host wait for the device.
    """
    shares_n = mean_shares(targets_n) if shares_n is None else shares_n
    if targets_n.is_cpu and not (kept_n := targets_n != IGNORED).all():
        hidden_nd = hidden_nd[kept_n]
        targets_n = targets_n[kept_n]
        shares_n = shares_n[kept_n]
    return linear_loss(hidden_nd, weight_vd, _CrossEntropy(targets_n, shares_n), finish)


def linear_logprobs(
    hidden_nd: Tensor, weight_vd: Tensor, targets_n: Tensor, finish: Finish | None = None
) -> Tensor:
    """Return each target's log-probability, for a loss that is not a sum over positions.

    The backward pass computes each chunk's logits again.
    """
    head = cast_head(weight_vd, product_type(hidden_nd))

    def pick(part_nd: Tensor, part_n: Tensor) -> Tensor:
        logits_nv = compute_logits(part_nd, head).to(sum_type(part_nd))
        logits_nv = logits_nv if finish is None else finish.apply(logits_nv)
        return -F.cross_entropy(logits_nv, part_n, reduction="none")

    at_once = POSITIONS_AT_ONCE if hidden_nd.is_cpu else GPU_POSITIONS_AT_ONCE
    parts = zip(torch.split(hidden_nd, at_once), torch.split(targets_n, at_once), strict=True)
    return torch.cat([checkpoint(pick, *part, use_reentrant=False) for part in parts])


def linear_loss(
    hidden_nd: Tensor, weight_vd: Tensor, loss: LogitsLoss, finish: Finish | None = None
) -> Tensor:
    """Return a loss of the logits `hidden @ weight.T`, computed chunk by chunk."""
    loss = loss if finish is None else _Finished(loss, finish)
    if not torch.is_grad_enabled():
        return _run(hidden_nd, weight_vd, loss, _Wanted(hidden=False, weight=False))[0]
    value: Tensor = _LinearLoss.apply(hidden_nd, weight_vd, loss)
    return value


def mean_shares(targets_n: Tensor) -> Tensor:
    """Return each position's weight in the mean; zero where its target is IGNORED."""
    kept_n = (targets_n != IGNORED).to(torch.float32)
    return kept_n / kept_n.sum().clamp(min=1)


def sum_type(tensor: Tensor) -> torch.dtype:
    """Return the accumulation dtype for a tensor: at least float32."""
    return torch.promote_types(tensor.dtype, torch.float32)


class _CrossEntropy:
    def __init__(self, targets_n: Tensor, shares_n: Tensor) -> None:
        self.shares_n = shares_n
        # An IGNORED target has no share in the loss, so any valid id can stand for it.
        self._targets_n1 = targets_n.clamp(min=0).unsqueeze(1)

    def run(
        self, logits_nv: Tensor, part: slice, wants_gradient: bool
    ) -> tuple[Tensor, Tensor | None]:
        targets_n1 = self._targets_n1[part]
        if wants_gradient:
            return _compute_losses_and_gradient(logits_nv, targets_n1)
        logprobs_nv = logits_nv.log_softmax(dim=1, dtype=sum_type(logits_nv))
        return -logprobs_nv.gather(1, targets_n1).squeeze(1), None


class _Finished:
    """A loss of the logits after a `Finish`."""

    def __init__(self, loss: LogitsLoss, finish: Finish) -> None:
        self.shares_n = loss.shares_n
        self._loss = loss
        self._finish = finish

    def run(
        self, logits_nv: Tensor, part: slice, wants_gradient: bool
    ) -> tuple[Tensor, Tensor | None]:
        _, scale, softcap = self._finish
        logits_nv = self._finish.apply(logits_nv.to(sum_type(logits_nv)))
        # Before the loss, which may overwrite the logits. The derivative of tanh is 1 - tanh^2.
        slope_nv = (logits_nv / softcap).square_().neg_().add_(1) if softcap else 1.0
        losses_n, grad_nv = self._loss.run(logits_nv, part, wants_gradient)
        return losses_n, None if grad_nv is None else grad_nv.mul_(slope_nv).mul_(scale)


class _Wanted(NamedTuple):
    """The inputs of `linear_loss` that need a gradient. A LoRA run's LM head does not."""

    hidden: bool
    weight: bool


class _LinearLoss(torch.autograd.Function):
    """The forward pass computes the gradients too, and the backward pass only scales them."""

    @staticmethod
    def forward(ctx: Any, hidden_nd: Tensor, weight_vd: Tensor, loss: LogitsLoss) -> Tensor:
        wanted = _Wanted(*ctx.needs_input_grad[:2])
        value, grads = _run(hidden_nd, weight_vd, loss, wanted)
        types = hidden_nd.dtype, weight_vd.dtype
        kept = (
            None if grad is None else grad.to(dtype)
            for grad, dtype in zip(grads, types, strict=True)
        )
        ctx.save_for_backward(*kept)
        return value

    @staticmethod
    def backward(ctx: Any, grad_loss: Tensor) -> tuple[Tensor | None, Tensor | None, None]:
        hidden_grad, weight_grad = (
            None if grad is None else grad * grad_loss for grad in ctx.saved_tensors
        )
        return hidden_grad, weight_grad, None


def _run(
    hidden_nd: Tensor, weight_vd: Tensor, loss: LogitsLoss, wanted: _Wanted
) -> tuple[Tensor, tuple[Tensor | None, Tensor | None]]:
    """Compute loss and gradients, casting the inputs to the autocast dtype by hand."""
    dtype = product_type(hidden_nd)
    with torch.autocast(hidden_nd.device.type, enabled=False):
        return _loss_and_gradients(hidden_nd.to(dtype), cast_head(weight_vd, dtype), loss, wanted)


def _loss_and_gradients(
    hidden_nd: Tensor, head: Tensor | Matrix, loss: LogitsLoss, wanted: _Wanted
) -> tuple[Tensor, tuple[Tensor | None, Tensor | None]]:
    summed = sum_type(hidden_nd)
    total = hidden_nd.new_zeros((), dtype=summed)
    hidden_grad = torch.empty_like(hidden_nd, dtype=summed) if wanted.hidden else None
    weight_grad = hidden_nd.new_zeros(head.shape, dtype=summed) if wanted.weight else None
    at_once = POSITIONS_AT_ONCE if hidden_nd.is_cpu else GPU_POSITIONS_AT_ONCE
    for start in range(0, len(hidden_nd), at_once):
        part = slice(start, start + at_once)
        share_n = loss.shares_n[part].to(summed)
        losses_n, grad_nv = loss.run(compute_logits(hidden_nd[part], head), part, any(wanted))
        total += losses_n @ share_n
        if grad_nv is None:
            continue
        # Apply the row weights to the hidden states, which are narrower than the logits
        share_n1 = share_n.unsqueeze(1)
        grad_nv = grad_nv.to(hidden_nd.dtype)
        if hidden_grad is not None:
            if isinstance(head, Matrix):
                grad_nd = multiply_gradient(grad_nv, head)
            else:
                grad_nd = grad_nv @ head
            torch.mul(grad_nd, share_n1, out=hidden_grad[part])
        if weight_grad is not None:
            weighted_nd = (hidden_nd[part] * share_n1).to(hidden_nd.dtype)
            if weight_grad.dtype == hidden_nd.dtype:  # without a temporary of the LM head's size
                weight_grad.addmm_(grad_nv.T, weighted_nd)
            else:
                weight_grad += grad_nv.T @ weighted_nd
    return total, (hidden_grad, weight_grad)


def _compute_losses_and_gradient(logits_nv: Tensor, targets_n1: Tensor) -> tuple[Tensor, Tensor]:
    """Return each position's cross-entropy, and softmax minus one-hot in the logits' dtype.

    Memory traffic bounds this step on a GPU, so it makes no fp32 copy of the logits. But bf16
    rounds a confident model's probability p of the target to 1. Both results therefore use the sum
    r = 1 - p of the other probabilities: the loss is log(1 + r / p), and the target's gradient -r.
    """
    wide = sum_type(logits_nv)
    probs_nv = logits_nv.softmax(dim=1)
    target_n1 = probs_nv.gather(1, targets_n1)
    probs_nv.scatter_add_(1, targets_n1, -target_n1)  # leaves exactly zero
    rest_n1 = probs_nv.sum(dim=1, keepdim=True, dtype=wide)
    grad_nv = probs_nv.scatter_add_(1, targets_n1, -rest_n1.to(probs_nv.dtype))
    # If p underflows, the loss stops at 87 nats and stays finite. The gradient is still right.
    odds_n1 = rest_n1 / target_n1.to(wide).clamp(min=torch.finfo(wide).tiny)
    return odds_n1.log1p().squeeze(1), grad_nv
