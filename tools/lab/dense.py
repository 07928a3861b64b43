"""Single-machine optimizers for baselines: dense Muon and AdamW."""

from collections.abc import Callable, Iterable

import torch
from torch import Tensor

from psyche_p2p.data.samples import SampleSource
from psyche_p2p.model.nn.precision import is_bfloat16_fast, may_use_bfloat16
from psyche_p2p.model.nn.transformer import Transformer
from psyche_p2p.model.spec.lora import is_token_table
from psyche_p2p.objectives.cross_entropy import as_text
from psyche_p2p.objectives.gradients import accumulate_gradients
from psyche_p2p.optim.working import MOMENTUM, WorkingCopy
from psyche_p2p.training.state import count_frequencies

RIVAL_MUON = "muon-scaled-tables"
"""The better Muon for a single machine on the narrow models of the benchmarks."""
_CLIP = 1.0
_SCALED_TABLE_SIZE = 1.5
_COUNT_FLOOR = 0.1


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


class ScaledTablesMuon(Muon):
    """Dense Muon that scales the steps of embedding and LM head, without orthogonalizing them.

    This makes a wide model's loss leap, but a narrow one learns slightly faster.
    """

    def __init__(self, named: Iterable[tuple[str, Tensor]], token_counts_v: Tensor) -> None:
        super().__init__(named, token_counts_v)
        names = list(filter(is_token_table, self._parameters))
        self._tables = [self._parameters.pop(name) for name in names]
        self._momenta = [torch.zeros_like(table) for table in self._tables]
        counts_v1 = token_counts_v.float()[:, None]
        self._row_scales_v1 = (counts_v1 / counts_v1.mean() + _COUNT_FLOOR).rsqrt()

    @torch.no_grad()
    def step(self, closure: Callable[[], float] | None = None) -> None:
        super().step(closure)
        rate = self.param_groups[0]["lr"]
        for table_vd, momentum_vd in zip(self._tables, self._momenta, strict=True):
            assert table_vd.grad is not None, "every batch reaches the tables"
            momentum_vd.lerp_(table_vd.grad, 1 - MOMENTUM)
            step_vd = table_vd.grad.lerp(momentum_vd, MOMENTUM) * self._row_scales_v1
            step_vd /= step_vd.square().mean().sqrt()
            table_vd.sub_(step_vd, alpha=rate * _SCALED_TABLE_SIZE)


def make_optimizer(kind: str, model: Transformer, samples: SampleSource) -> torch.optim.Optimizer:
    """Build a single-machine optimizer: `muon`, `RIVAL_MUON` or `adamw`."""
    if kind == "adamw":
        return torch.optim.AdamW(model.parameters(), lr=0.0, betas=(0.9, 0.95), weight_decay=0.0)
    muon = ScaledTablesMuon if kind == RIVAL_MUON else Muon
    counts_v = count_frequencies(samples, model.config.vocab_size)
    return muon(model.named_parameters(), counts_v.to(model.output_weight.device))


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
