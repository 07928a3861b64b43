"""Local Muon steps, with a fixed RMS for each kind of parameter.

For momentum M, in units of the learning rate (K. Jordan et al., "Muon", 2024):

    hidden matrix    0.2 * sqrt(max(rows, columns)) * U V^T, where U S V^T = balance(M)
    embedding, head  0.6 * sqrt(max(rows, columns)) * U V^T, where U S V^T = Y,
                     and Y_i = M_i / sqrt(c_i / mean(c) + 0.1)
    norm, bias       0.8 * M / rms(M)

`balance` equalizes the neurons' norms first, which trains better and leaves less for the
Newton-Schulz iterations to do.

c_i is the count of token i in the data. A token's row has a large gradient in the few batches that
hold it, and a small opposite one in all others. Dividing a row by its own RMS would even these out,
a bias that no mean over trainers removes. Dividing by a public function of c_i is linear.

Shape suffixes: n matrix of a batch, r row, c column, v vocabulary, d hidden.
"""

from collections.abc import Mapping

import torch
from torch import Tensor

from psyche_p2p.model.nn.moe import BALANCE_SIZE, ROUTER_BIAS
from psyche_p2p.model.nn.precision import emulate_if_slow
from psyche_p2p.optim.muloco import MATRIX_SIZE, TABLE_SIZE, choose_step_size

_NARROW = 256
"""The most singular values that a matrix may have to use `_NARROW_POLYNOMIALS`."""
_POLYNOMIALS = ((7.9424, -22.2873, 15.8239), (3.5875, -2.5845, 0.4893), (2.6604, -1.9134, 0.4194))
"""Newton-Schulz coefficients that bring singular values in [0.01, 1] to within 0.29 of 1.

Each is optimal for the interval that the previous one leaves, as in "The Polar Express" (N. Amsel
et al., arXiv 2505.16932), with a margin of 2% for rounding.
"""
_NARROW_POLYNOMIALS = ((7.5738, -20.8914, 14.7576), (3.1843, -2.3021, 0.4596))
"""Coefficients for two iterations, which bring singular values in [0.02, 1] to within 0.53 of 1.
They are as good as `_POLYNOMIALS` with up to `_NARROW` singular values, and are untried beyond.
"""
_COUNT_FLOOR = 0.1
"""The term added to c_i / mean(c), which limits how much the rows of rare tokens are scaled up."""
_UNIT_FLOOR = 0.1
"""The term that `_balance` adds to each neuron's norm, as a fraction of the RMS of these norms. It
limits how much a dead neuron, whose gradient may be only rounding error, is scaled up.
"""
_GATED_UNIT_FLOOR = 1e-3
"""The same term in a run with a suffix gate.

While the gate is closed, only the prefix grows. A SwiGLU neuron's gradient is quadratic in its
weights, so `_UNIT_FLOOR` would take the whole suffix for dead, and it would never catch up.
"""
_EPSILON = 1e-12
_AT_ONCE = 1 << 24
"""The most parameters in one GPU batch of matrices, which needs several times their memory.

Small matrices would leave a GPU idle one at a time; a large model's matrices would not fit all at
once.
"""
_IN_CACHE = 1 << 18
"""The most parameters in one CPU batch of matrices, so that the batch stays in the cache."""


def muon_step_(
    momentum: Mapping[str, Tensor],
    token_counts_v: Tensor,
    dtype: torch.dtype = torch.float32,
    has_suffix_gate: bool = False,
) -> None:
    """Overwrite each tensor's momentum with its step, in units of the learning rate.

    Matrices are orthogonalized in `dtype`.
    """
    alike: dict[torch.Size, list[Tensor]] = {}  # hidden matrices of one shape go in batches
    for name, tensor in momentum.items():
        size = choose_step_size(name, tensor.shape, len(token_counts_v))
        if size == MATRIX_SIZE:
            matrix = tensor.flatten(1)  # a convolution's is one, too
            alike.setdefault(matrix.shape, []).append(matrix)
        elif size == TABLE_SIZE:
            _table_step_(tensor, token_counts_v, dtype)
        else:
            # a router's bias moves more slowly the better its experts are balanced
            floor = BALANCE_SIZE if name.endswith(ROUTER_BIAS) else _EPSILON
            tensor.mul_(size * tensor.numel() ** 0.5 / (_compute_norm(tensor) + floor))
    unit_floor = _GATED_UNIT_FLOOR if has_suffix_gate else _UNIT_FLOOR
    for (rows, columns), tensors in alike.items():
        at_once = max(1, (_IN_CACHE if tensors[0].is_cpu else _AT_ONCE) // (rows * columns))
        for first in range(0, len(tensors), at_once):
            part = tensors[first : first + at_once]
            stacked = torch.stack(part)
            # A view, so the steps arrive in `stacked`. Wide matrices have the smaller X X^T.
            wide_nrc = _balance(stacked if rows < columns else stacked.mT, unit_floor)
            with emulate_if_slow(dtype, stacked.device):
                orthogonalize(wide_nrc, dtype, MATRIX_SIZE * max(rows, columns) ** 0.5)
            torch._foreach_copy_(part, stacked.unbind())


def _table_step_(table_vd: Tensor, token_counts_v: Tensor, dtype: torch.dtype) -> None:
    """Overwrite the momentum of an embedding or LM head with its step.

    Nine tenths of a head's gradient can lie in one direction, and most of that in one token's row.
    Merely scaled to a fixed RMS, it would make that logit overshoot back and forth, and the loss
    leap by many nats. Orthogonalized, no direction gets much more than its share.
    """
    counts_v1 = token_counts_v.to(table_vd)[:, None]
    table_vd.mul_((counts_v1 / counts_v1.mean() + _COUNT_FLOOR).rsqrt())
    # The iteration takes eighth powers, which would vanish for a small gradient.
    table_vd.div_(_compute_norm(table_vd) + _EPSILON)
    tokens, width = table_vd.shape
    wide_rc = table_vd if tokens < width else table_vd.T
    with emulate_if_slow(dtype, table_vd.device):
        orthogonalize(wide_rc[None], dtype, TABLE_SIZE * max(tokens, width) ** 0.5)
    # Singular values end only near 1. Tables make up most of the norm bound, so an excess here
    # would have the whole update clipped.
    longest = TABLE_SIZE * table_vd.numel() ** 0.5
    table_vd.mul_(longest / _compute_norm(table_vd).clamp(min=longest))


def _balance(matrices_nrc: Tensor, floor: float) -> Tensor:
    """Scale all columns to about the same norm, in place."""
    squares_n1c = matrices_nrc.square().sum(1, keepdim=True)
    floor_n11 = floor * squares_n1c.mean(2, keepdim=True).sqrt()
    return matrices_nrc.mul_(1 / (squares_n1c.sqrt() + floor_n11 + _EPSILON))


def orthogonalize(
    matrices_nrc: Tensor, dtype: torch.dtype = torch.float32, gain: float = 1.0
) -> Tensor:
    """Replace each wide matrix X = U S V^T by about `gain` * U V^T, in place.

    A Newton-Schulz iteration is X = (a + b A + c A^2) X with A = X X^T. If X is at least twice as
    wide as high, the iterations run on A alone and their product is applied once; bf16 is too
    coarse for that.
    """
    x_nrc = matrices_nrc.to(dtype)
    rows, columns = matrices_nrc.shape[1:]
    first, *others = _NARROW_POLYNOMIALS if rows <= _NARROW else _POLYNOMIALS
    is_deferred = dtype == torch.float32 and columns >= 2 * rows
    square_nrr = _compute_gram(x_nrc)
    factor_nrr = _compute_first_factor(square_nrr, first)
    product_nrr = factor_nrr  # of the factors that x has not been multiplied by yet
    for a, b, c in others:
        if is_deferred:
            square_nrr = factor_nrr @ square_nrr @ factor_nrr
        else:
            x_nrc = _multiply(factor_nrr, x_nrc)
            square_nrr = _compute_gram(x_nrc)
        factor_nrr = torch.baddbmm(square_nrr, square_nrr, square_nrr, beta=b, alpha=c)
        factor_nrr.diagonal(dim1=1, dim2=2).add_(a)
        product_nrr = factor_nrr @ product_nrr if is_deferred else factor_nrr
    return torch.mul(_multiply(product_nrr, x_nrc), gain, out=matrices_nrc)


def _compute_gram(x_nrc: Tensor) -> Tensor:
    """Return X X^T for each matrix.

    A token table comes alone, and must not use `bmm`: on an M1 or M2, its sums of 32,767 or more
    terms can be wrong (pytorch/pytorch#195163). torch 2.14 has fixed only `mm`.
    """
    if len(x_nrc) == 1:
        return (x_nrc[0] @ x_nrc[0].T)[None]
    return x_nrc @ x_nrc.mT


def _compute_first_factor(square_nrr: Tensor, polynomial: tuple[float, float, float]) -> Tensor:
    """Compute the first iteration's factor, scaled so that singular values are at most 1.

    Their eighth powers, which come for free here, bound the largest far better than their squares.
    """
    a, b, c = polynomial
    fourth_nrr = (square_nrr @ square_nrr).float()
    scale_n11 = (_compute_norm(fourth_nrr, (1, 2)) + _EPSILON) ** -0.25
    factor_nrr = fourth_nrr.mul_(c * scale_n11**5).addcmul_(square_nrr, b * scale_n11**3)
    factor_nrr.diagonal(dim1=1, dim2=2).add_(a * scale_n11[:, 0])
    return factor_nrr.to(square_nrr.dtype)


def _multiply(factor_nrr: Tensor, x_nrc: Tensor) -> Tensor:
    """Multiply, keeping the memory layout of x: a transpose would double the time."""
    return factor_nrr @ x_nrc if x_nrc.is_contiguous() else (x_nrc.mT @ factor_nrr.mT).mT


def _compute_norm(tensor: Tensor, dim: int | tuple[int, int] | None = None) -> Tensor:
    lengths: Tensor = torch.linalg.vector_norm(tensor, dim=dim, keepdim=True)
    return lengths
