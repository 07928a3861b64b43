"""The class that a researcher's file extends. A round calls its hooks in this order:

    each trainer:   message = encode(clip(local(work)))
    an attacker:    message = encode(clip(attack(local(work), honest)))
    every peer:     outer(weights, aggregate(decode(message) for each message), step)

An update is a dictionary of float32 tensors by parameter name, in the shapes of its trainer's tier.
"""

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, ClassVar

import numpy as np
import torch
from torch import Tensor

from psyche_p2p.codec import Quantized, Stripe, VectorLayout
from psyche_p2p.common.ids import Tier
from psyche_p2p.model.spec.tiers import UNIVERSAL
from psyche_p2p.optim.optimizer import LocalWork, Step, Tensors, split_samples
from psyche_p2p.optim.replica import Replica
from psyche_p2p.optim.working import WorkingCopy
from psyche_p2p.training.quantizing import quantize_update, require_finite

HOOKS = ("local", "attack", "encode", "decode", "aggregate", "outer")


@dataclass(frozen=True, slots=True)
class Work:
    """A trainer's round."""

    weights: Tensors
    """The model's parameters, which begin at the replicated weights. Change them in place."""
    _working: WorkingCopy
    _job: LocalWork

    @property
    def learning_rate(self) -> float:
        return self._job.learning_rate

    def gradients(self) -> Iterator[Tensors]:
        """Yield each local step's gradient at the current `weights`. It is in their `.grad` too."""
        for part in split_samples(self._job.samples, self._job.local_steps):
            yield self._job.backpropagate(part)


@dataclass(frozen=True, slots=True)
class Shipped:
    """The package's parts behind the default hooks of one instance."""

    replica: Replica
    stripes: Sequence[Stripe]
    tier: Tier
    bits: float
    norm_bound: float
    device: str


class Rule:
    """A training rule. A hook that a subclass leaves alone does what real peers do.

    Each trainer, each message's receiver, the aggregation and each auditor gets its own instance,
    from its own copy of the file. `__init__` takes no arguments.
    """

    settings: ClassVar[Mapping[str, Any]] = {}
    """Changes to the run's configuration, such as `{"schedule.learning_rate": 0.01}`."""
    attackers: int | None = None
    """How many of the last trainers are attackers; None for one if the rule defines `attack`."""
    early_steps: int | None = None
    """The local steps that overlap the exchange; None for `--early-steps`."""
    shapes: Mapping[str, tuple[int, ...]]
    """The shapes of an update at this instance's tier."""
    _shipped: Shipped

    def local(self, work: Work) -> Tensors:
        """Return an update: a gradient, or (the first weights - the last) / the learning rate.

        The limits of clipping suit only the shipped steps, so they are off if this is replaced.
        """
        return self._shipped.replica.optimizer.local(work._working, work._job)

    def attack(self, update: Tensors, honest: Sequence[Tensors]) -> Tensors:
        """Return what an attacker sends in place of `update`, having seen the honest updates."""
        raise NotImplementedError("the shipped rule has no attacker")

    def encode(self, update: Tensors) -> Any:
        """Return the message: tensors, numbers or bytes, in dictionaries, lists or tuples.

        Torch's random numbers are public: `decode` draws the same ones.
        """
        own = self._shipped
        parts = quantize_update(update, own.stripes, own.tier, own.bits, own.norm_bound)
        require_finite(parts)
        return [part.encode() for part in parts]

    def decode(self, message: Any) -> Tensors:
        """Return the update that a receiver reads from a message."""
        own = self._shipped
        slices = []
        for stripe, data in zip(own.stripes, message, strict=True):
            blocks_bk = Quantized.decode(data, stripe.count_blocks(own.tier)).expand()
            slices.append(stripe.unpack(blocks_bk, own.tier))
        update_n = torch.from_numpy(np.concatenate(slices)).to(own.device)
        return VectorLayout.of(self.shapes).split(update_n)

    def aggregate(self, updates: Tensor, tokens: Tensor) -> Tensor:
        """Reduce a matrix with one flattened update in each row to one row, on the host.

        `tokens` has each row's number of tokens. This replaces the weighted mean and its clipping
        to the median (`optim/aggregation.py`). With several tiers, it is called once for each set
        of parameters that the same trainers hold. As in the shipped mean, the result is then scaled
        by the square root of those trainers' share of the tokens.
        """
        raise NotImplementedError("the shipped mean works on stripes, and cannot be called here")

    def outer(self, weights: Tensors, mean: Tensors, step: Step) -> None:  # noqa: ARG002
        """Change the full model's weights in place, on the host. This includes any weight decay."""
        mean_n = np.concatenate([mean[name].numpy().ravel() for name in sorted(mean)])
        means = [(stripe, mean_n[stripe.parts[UNIVERSAL]]) for stripe in self._shipped.stripes]
        self._shipped.replica.step(means, step)


def replaces(rule: type[Rule], *hooks: str) -> bool:
    """Return True if a rule has its own version of any of these hooks."""
    return any(getattr(rule, hook) is not getattr(Rule, hook) for hook in hooks)
