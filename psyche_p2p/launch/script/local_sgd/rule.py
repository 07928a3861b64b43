"""Local SGD on one page. Each machine has its own weights x, beside the merged weights w.

A round assigns K of the script's steps, k_i to machine i. That amounts to e = K^2 / sum(k_i^2)
equal machines, whose mean would cover only 1 / e of the way. So each step stands for e steps:

    each step:    the script's optimizer on x, at e times the learning rate, and with beta1^e
    round's end:  x += (mean - q) / 2       with the values of the round before
                  q = quantize(x - w)       is sent to all other machines
    meanwhile:    mean = sum(k_i q_i) / K   while the next round trains
                  w += mean

What quantizing drops stays in x - w, and travels later. This is Local SGD (Stich, arXiv 1805.09767)
with the linear scaling rule (Goyal et al., arXiv 1706.02677) in place of DiLoCo's outer optimizer.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import Any

import torch
from torch import Tensor

from psyche_p2p.launch.script.exchange.buckets import Layout
from psyche_p2p.launch.script.exchange.quantize import COARSE, Quantized, quantize

ROUND_BITS = COARSE
SYNC_BITS = 4
"""For a round after which all machines take the merged weights, so that its rounding is final."""
_RECENT_UPDATES = 8
_MAX_GROWTH = 10
"""The factor by which an update may be larger than the recent ones explain."""
_MAX_NORM = 1e6

Update = list[Quantized]
"""A machine's q, by bucket."""


def count_machines(shares: Sequence[int]) -> float:
    """Return e, the number of equal machines that a round's shares amount to."""
    return sum(shares) ** 2 / sum(share * share for share in shares)


@contextmanager
def scaled(
    optimizer: torch.optim.Optimizer, settings: Sequence[Mapping[str, Any]], machines: float
) -> Iterator[None]:
    """Make a step with each group's `settings` stand for those of so many machines.

    Schedulers and checkpoints never see that. SGD's `momentum` stays: it is a sum and not a mean,
    so less of it would undo the higher learning rate.
    """
    pairs = list(zip(optimizer.param_groups, settings, strict=True))
    before = [(group, {key: group[key] for key in values}) for group, values in pairs]
    try:
        for group, values in pairs:
            group.update(values, lr=values["lr"] * machines)
            if values.get("betas") and values["betas"][0]:
                group["betas"] = (values["betas"][0] ** machines, *values["betas"][1:])
            if values.get("beta1"):
                group["beta1"] = values["beta1"] ** machines
        yield
    finally:
        for group, values in before:
            group.update(values)


class Weights:
    """A machine's x, which is its model, and its w in RAM.

    `quantize` and `merge` do not touch the model, so another thread calls them while it trains.
    """

    def __init__(self, layout: Layout, merged: list[Tensor]) -> None:
        self._buckets = layout.buckets
        self._merged = merged
        self._scratch = [torch.zeros_like(blocks) for blocks in merged]
        """A copy of x after `end_round`, and the next correction after `merge`."""
        self._is_rounded = any(each.element_size() < 4 for each in layout.tensors.values())
        self._residuals: dict[int, Tensor] = {}
        """The part of x that 16-bit weights cannot hold. Small corrections add up here."""

    def end_round(self) -> None:
        """Correct x by the round before, and copy it."""
        for index, scratch in enumerate(self._scratch):
            self._write(index, scratch.add_(self._read(index)))

    def quantize(self, bits: int) -> Update:
        return [quantize(x - w, bits) for x, w in zip(self._scratch, self._merged, strict=True)]

    def merge(self, updates: Sequence[Update], shares: Sequence[int]) -> None:
        """Add a round's mean to w. This machine's update and share come first."""
        for merged, mean, *parts in zip(self._merged, self._scratch, *updates, strict=True):
            own = parts[0].expand()
            torch.mul(own, shares[0] / sum(shares), out=mean)
            for part, share in zip(parts[1:], shares[1:], strict=True):
                mean.add_(part.expand(), alpha=share / sum(shares))
            merged.add_(mean)
            mean.sub_(own).div_(2)

    def adopt(self) -> None:
        """Set x = w."""
        for index, merged in enumerate(self._merged):
            self._write(index, merged)
            self._scratch[index].zero_()

    def unscale(self, machines: float) -> None:
        """Make the unmerged steps stand only for themselves, since the others' steps are lost."""
        for index, merged in enumerate(self._merged):
            self._write(index, merged.lerp(self._read(index), 1 / machines))

    def _read(self, index: int) -> Tensor:
        blocks = self._buckets[index].read_weights().cpu()
        return blocks.add_(self._residuals[index]) if index in self._residuals else blocks

    def _write(self, index: int, blocks: Tensor) -> None:
        self._buckets[index].write_weights(blocks)
        if self._is_rounded:
            self._residuals[index] = blocks - self._buckets[index].read_weights().cpu()


class Guard:
    """Notices an update of one machine that would ruin the weights. No clipping bounds it."""

    def __init__(self, values: int, host: Guard | None = None) -> None:
        """A worker's first update is measured against the updates of the `host`."""
        self._host = host or self
        self._values = values
        self._recent = deque[tuple[float, float]](maxlen=_RECENT_UPDATES)

    def require_plausible(self, update: Update, lr_sum: float) -> None:
        """Raise FloatingPointError, given the sum of the learning rates that led to an update."""
        norm = math.hypot(*(float(part.expand().norm()) for part in update))
        if not math.isfinite(norm):
            raise FloatingPointError("its weights are not finite")
        limit = _MAX_NORM
        if recent := self._recent or self._host._recent:
            usual = max(size * max(1.0, lr_sum / then) for size, then in recent)
            # Adam moves each weight by about the learning rate, even after steps without gradient.
            limit = min(limit, max(_MAX_GROWTH * usual, lr_sum * math.sqrt(self._values)))
        if norm > limit:
            raise FloatingPointError(
                f"its weights have moved by {norm:.3g}, but recent rounds suggest at most "
                f"{limit:.3g}"
            )
        if norm and lr_sum:
            self._recent.append((norm, lr_sum))
