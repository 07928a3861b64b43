"""Local steps on one page. Each machine has its own weights x, beside the agreed weights w.

A round deals K of the recipe's steps, k_i to machine i. That amounts to e = K^2 / sum(k_i^2) equal
machines, whose mean would cover only 1 / e of the way. So each step stands for e steps:

    each step:    the script's own optimizer on x, at e times that step's rate, and with beta1^e
    round's end:  x += (w - sent) / 2           once w has the round before
                  q = quantize(x - w)           is published, and sent = w + q
    everyone:     w += sum(k_i q_i) / sum(k_i)  while the next round trains (`optim/average.py`)

What quantizing drops stays in x - w, and travels later. A lone machine has w = sent, so its x is
that of the script alone. This is local SGD (S. Stich, arXiv 1805.09767) with the linear scaling
rule (P. Goyal et al., arXiv 1706.02677). Other scalings kept less of a fine-tuning's gain.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from fractions import Fraction

import numpy as np
import torch
from torch import Tensor

from psyche_p2p.codec import Quantized, VectorLayout
from psyche_p2p.common.errors import LossDiverged
from psyche_p2p.config import ModelConfig
from psyche_p2p.config.schema import MAX_GRAD_NORM
from psyche_p2p.model.spec.schema import parameter_shapes
from psyche_p2p.model.spec.tiers import UNIVERSAL
from psyche_p2p.optim.aggregation import list_stripes
from psyche_p2p.training.quantizing import quantize_update

_RECENT_UPDATES = 8
_MOST_LENGTHENING = 10
"""The factor by which an update may be longer than the recent ones explain."""


def count_machines(shares: Sequence[int]) -> float:
    """Return e, the number of equal machines that a round's shares amount to."""
    return sum(shares) ** 2 / sum(share * share for share in shares)


def interleave(shares: Sequence[int]) -> list[int]:
    """Return the machine for each of a round's steps, so that all follow its whole schedule."""
    middles = (
        (Fraction(2 * step + 1, share), machine)
        for machine, share in enumerate(shares)
        for step in range(share)
    )
    return [machine for _, machine in sorted(middles)]


@contextmanager
def scaled(optimizer: torch.optim.Optimizer, machines: float, warmth: float) -> Iterator[None]:
    """Make a step stand for those of so many machines. Schedulers and checkpoints never see it.

    SGD's `momentum` stays: it is a sum and not a mean, so less of it would undo the higher rate.
    """
    groups = optimizer.param_groups
    before = [{key: g[key] for key in ("lr", "betas", "beta1") if key in g} for g in groups]
    for group in groups:
        group["lr"] = group["lr"] * machines * warmth
        if group.get("betas") and group["betas"][0]:
            group["betas"] = (group["betas"][0] ** machines, *group["betas"][1:])
        if group.get("beta1"):
            group["beta1"] = group["beta1"] ** machines
    try:
        yield
    finally:
        for group, values in zip(groups, before, strict=True):
            group.update(values)


class OwnWeights:
    """A machine's x, which are the model's parameters, and `sent` in the host's memory."""

    def __init__(self, parameters: Mapping[str, Tensor], model: ModelConfig) -> None:
        layout = VectorLayout.of(parameter_shapes(model, UNIVERSAL))
        self._parameters = parameters
        self._model = model
        self._sent_n = np.zeros(layout.size, np.float32)
        self._sent = {name: torch.from_numpy(v) for name, v in layout.split(self._sent_n).items()}
        self._recent = deque[tuple[float, float]](maxlen=_RECENT_UPDATES)
        """The norms of the last updates, each with the sum of its steps' rates."""

    @torch.no_grad()
    def restart(self, agreed: Mapping[str, Tensor]) -> None:
        """Begin from the agreed weights, as a joiner does."""
        for name, parameter in self._parameters.items():
            self._sent[name].copy_(agreed[name])
            parameter.copy_(agreed[name].view(parameter.shape))

    @torch.no_grad()
    def end_round(self, agreed: Mapping[str, Tensor] | None, *, was_accepted: bool) -> None:
        """Follow the round before, and copy x. `agreed` is None if that round was ours alone.

        Without an accepted update, x moves all the way: it gains the others' steps, and loses those
        of its own that are dealt again.
        """
        for name, parameter in self._parameters.items():
            sent = self._sent[name].view(parameter.shape)
            if agreed is not None:
                ahead = sent.sub_(agreed[name].view(parameter.shape))
                parameter.sub_(ahead.to(parameter.device), alpha=0.5 if was_accepted else 1.0)
            sent.copy_(parameter)

    def quantize(
        self, agreed: Mapping[str, Tensor], rates: float, bits: int, shard_count: int = 1
    ) -> list[Quantized]:
        """Return q after `end_round`, while x trains on. `rates` is the sum of the steps' rates."""
        norms = [float(sent.sub_(agreed[name]).norm()) for name, sent in self._sent.items()]
        self._require_plausible(math.hypot(*norms), rates)
        stripes = list_stripes(self._model, shard_count)
        parts = quantize_update(self._sent, stripes, UNIVERSAL, bits, MAX_GRAD_NORM)
        for stripe, part in zip(stripes, parts, strict=True):
            self._sent_n[stripe.parts[UNIVERSAL]] = stripe.unpack(part.expand(), UNIVERSAL)
        for name, sent in self._sent.items():
            sent.add_(agreed[name])
        return parts

    def _require_plausible(self, norm: float, rates: float) -> None:
        """Raise LossDiverged for an update that would ruin the weights. No clipping bounds it."""
        most = MAX_GRAD_NORM
        if self._recent:
            usual = max(length * max(1.0, rates / then) for length, then in self._recent)
            # Adam moves each weight by about its rate, even after steps without any gradient.
            most = min(most, max(_MOST_LENGTHENING * usual, rates * math.sqrt(len(self._sent_n))))
        if not norm <= most:
            fault = "are not finite"
            if math.isfinite(norm):
                fault = f"have moved by {norm:.3g}, where recent rounds explain {most:.3g} at most"
            raise LossDiverged(
                f"this machine's weights {fault}, so its last steps are dropped",
                "lower the learning rate, or look for a row that causes it",
            )
        if norm and rates:
            self._recent.append((norm, rates))
