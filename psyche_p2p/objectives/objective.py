"""The seam between the training step and its loss: batches, objectives, and the model they see.

Shape suffixes: b sample, t position, n predicted token, d hidden.
"""

from abc import ABC, abstractmethod
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field, replace
from importlib import import_module

import torch
from torch import Tensor

from psyche_p2p.config import RunConfig
from psyche_p2p.model.nn.feed_forward import FfnView
from psyche_p2p.model.nn.lora import LoRALinear
from psyche_p2p.model.nn.loss import (
    IGNORED,
    LogitsLoss,
    linear_cross_entropy,
    linear_logprobs,
    linear_loss,
    split_tokens,
)
from psyche_p2p.model.nn.transformer import Transformer

LOSS = "loss"
SHARE = "share of "
"""If a term sums over only some of the units, the term `SHARE + name` is their fraction of all."""
Columns = Mapping[str, Tensor]
"""Tensors whose first axis is the sample."""
Terms = dict[str, Tensor]
"""Scalars by name, which add up over the parts of a batch. `LOSS` is the one that is minimized."""


class Objective(ABC):
    """A loss. It is a weighted sum, so that micro-batches and ranks can split it in any way."""

    def count(self, tokens_bt: Tensor) -> int:
        """Count the units that the loss is a mean over: by default, the predicted tokens.

        The count is also the update's weight in the round's mean.
        """
        return int((tokens_bt[:, 1:] >= 0).sum())

    @abstractmethod
    def weigh(self, batch: Batch) -> Columns:
        """Return further columns: the weights that make the terms means over this whole batch."""

    @abstractmethod
    def compute(self, policy: Policy, batch: Batch) -> Terms:
        """Return the terms of a part of a batch that has the columns from `weigh`."""

    def report(self, means: Mapping[str, float]) -> tuple[float, dict[str, float]]:
        """Return the loss to show for a batch's terms, and its metrics."""
        return means[LOSS], {name: value for name, value in means.items() if name != LOSS}

    def for_evaluation(self) -> Objective:
        """Return the objective of held-out samples, which have no annotations."""
        return self


def make_objective(config: RunConfig) -> Objective:
    """Return the objective that a run has selected."""
    objective: Objective = import_module(f"{__package__}.{config.objective.name}").make(config)
    return objective


@dataclass(frozen=True, slots=True)
class Batch:
    """Samples, their objective, and the columns that it needs beside the tokens."""

    objective: Objective
    tokens_bt: Tensor
    columns: Columns = field(default_factory=dict)

    def __len__(self) -> int:
        return len(self.tokens_bt)

    def __getitem__(self, samples: slice) -> Batch:
        columns = {name: column[samples] for name, column in self.columns.items()}
        return Batch(self.objective, self.tokens_bt[samples], columns)

    def count(self) -> int:
        return self.objective.count(self.tokens_bt)

    def weighed(self) -> Batch:
        """Add the objective's weights, unless the batch brings its own."""
        return replace(self, columns={**self.objective.weigh(self), **self.columns})

    def to(self, device: torch.device) -> Batch:
        columns = {name: column.to(device) for name, column in self.columns.items()}
        return Batch(self.objective, self.tokens_bt.to(device), columns)


@dataclass(frozen=True, slots=True)
class Policy:
    """A language model whose logits never exist all at once.

    Methods take samples of t + 1 tokens; weights and results belong to their t labels.
    """

    model: Transformer
    view: FfnView | None = None
    """The part of the FFNs to run; None for the model's own tier."""
    may_be_packed: bool = True
    """False if no sample holds several documents, which spares the model looking for them."""

    def cross_entropy(self, tokens_bt: Tensor, weights_bt: Tensor) -> Tensor:
        """Return the weighted sum of the labels' negative log-probabilities."""
        model = self.model
        hidden_nd, labels_n = self._run(tokens_bt)
        return linear_cross_entropy(
            hidden_nd, model.output_weight, labels_n, model.finish, weights_bt.flatten()
        )

    def logprobs(self, tokens_bt: Tensor) -> Tensor:
        """Return each label's differentiable log-probability; 0 where it is masked."""
        model = self.model
        hidden_nd, labels_n = self._run(tokens_bt)
        kept_n = labels_n != IGNORED
        found = linear_logprobs(
            hidden_nd[kept_n], model.output_weight, labels_n[kept_n], model.finish
        )
        return found.new_zeros(len(kept_n)).masked_scatter(kept_n, found).view(len(tokens_bt), -1)

    def token_loss(
        self,
        tokens_bt: Tensor,
        weights_bt: Tensor,
        formula: Callable[..., Tensor],
        *columns: Tensor,
    ) -> Tensor:
        """Return the weighted sum of `formula(logprobs_nv, *columns)`, a loss for each token."""
        model = self.model
        kept_bt = weights_bt != 0  # the other positions never reach the LM head
        hidden_nd = self._run(tokens_bt)[0][kept_bt.flatten()]
        loss = _TokenLoss(weights_bt[kept_bt], formula, [column[kept_bt] for column in columns])
        return linear_loss(hidden_nd, model.output_weight, loss, model.finish)

    def reduce(self, tokens_bt: Tensor, loss: LogitsLoss) -> Tensor:
        """Return the value of a `LogitsLoss`, which computes its own gradient, at all positions."""
        model = self.model
        return linear_loss(self._run(tokens_bt)[0], model.output_weight, loss, model.finish)

    @contextmanager
    def as_reference(self) -> Iterator[None]:
        """Be the frozen base model for a while: no adapters, and no gradients."""
        layers = [layer for layer in self.model.modules() if isinstance(layer, LoRALinear)]
        try:
            for layer in layers:
                layer.is_active = False
            with torch.no_grad():
                yield
        finally:
            for layer in layers:
                layer.is_active = True

    def _run(self, tokens_bt: Tensor) -> tuple[Tensor, Tensor]:
        inputs_bt, labels_bt = split_tokens(tokens_bt)
        hidden_btd = self.model.hidden(inputs_bt, self.view, self.may_be_packed)
        return hidden_btd.flatten(0, 1), labels_bt.flatten()


@dataclass(slots=True)
class _TokenLoss:
    """A `LogitsLoss` for any per-token formula.

    No token's loss depends on another's logits, so the gradient of the sum holds each token's own.
    """

    shares_n: Tensor
    formula: Callable[..., Tensor]
    columns: Sequence[Tensor]

    def run(
        self, logits_nv: Tensor, part: slice, wants_gradient: bool
    ) -> tuple[Tensor, Tensor | None]:
        logits_nv = logits_nv.detach().float().requires_grad_(wants_gradient)
        with torch.set_grad_enabled(wants_gradient):
            columns = (column[part] for column in self.columns)
            losses_n = self.formula(logits_nv.log_softmax(dim=1), *columns)
        if not wants_gradient:
            return losses_n, None
        (grad_nv,) = torch.autograd.grad(losses_n, logits_nv, torch.ones_like(losses_n))
        return losses_n.detach(), grad_nv
