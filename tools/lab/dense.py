"""Single-machine optimizers for baselines: dense Muon and AdamW."""

from collections.abc import Callable, Iterable

import torch
from torch import Tensor

from psyche_p2p.data.samples import SampleSource
from psyche_p2p.model.nn.precision import is_bfloat16_fast, may_use_bfloat16
from psyche_p2p.model.nn.transformer import Transformer
from psyche_p2p.objectives.cross_entropy import as_text
from psyche_p2p.objectives.gradients import accumulate_gradients
from psyche_p2p.optim.working import WorkingCopy
from psyche_p2p.training.state import count_frequencies

_CLIP = 1.0


class Muon(torch.optim.Optimizer):  # type: ignore[misc]
    """Dense Muon: the local step of `muloco`, with a momentum that is never reset."""

    def __init__(self, named: Iterable[tuple[str, Tensor]], token_counts_v: Tensor) -> None:
        self._parameters = dict(named)
        super().__init__(self._parameters.values(), {"lr": 0.0})
        self._working = WorkingCopy(self._parameters, max_grad_norm=0.0)
        device = next(iter(self._parameters.values())).device
        if may_use_bfloat16(self._parameters.values()) and is_bfloat16_fast(device):
            self._working.dtype = torch.bfloat16  # as a trainer would
        self._token_counts_v = token_counts_v

    def step(self, closure: Callable[[], float] | None = None) -> None:
        assert closure is None, "closures are not supported"
        named = self._parameters.items()
        gradients = {name: value.grad for name, value in named if value.grad is not None}
        rate = self.param_groups[0]["lr"]
        self._working.descend_scaled(gradients, 1.0, self._token_counts_v, rate, 1.0)


def make_optimizer(kind: str, model: Transformer, samples: SampleSource) -> torch.optim.Optimizer:
    """Build a single-machine optimizer: `muon` or `adamw`."""
    if kind == "adamw":
        return torch.optim.AdamW(model.parameters(), lr=0.0, betas=(0.9, 0.95), weight_decay=0.0)
    counts_v = count_frequencies(samples, model.config.vocab_size)
    return Muon(model.named_parameters(), counts_v.to(model.output_weight.device))


def compute_gradients(model: Transformer, tokens_bt: Tensor) -> None:
    """Replace the model's gradients by the clipped mean gradient of these samples."""
    model.zero_grad()
    accumulate_gradients(model, as_text(tokens_bt))
    torch.nn.utils.clip_grad_norm_(model.parameters(), _CLIP)


def take_step(
    model: Transformer, optimizer: torch.optim.Optimizer, tokens_bt: Tensor, learning_rate: float
) -> None:
    """Take one optimizer step on these samples."""
    compute_gradients(model, tokens_bt)
    optimizer.param_groups[0]["lr"] = learning_rate
    optimizer.step()
