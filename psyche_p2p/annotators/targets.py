"""Teacher targets: the top-k logits at every position, and the logsumexp of all logits.

Logits are shifted so that the largest is 0. Softmax is invariant to the shift, which puts the
precision where the probability is. Indices are sorted, so equal targets are equal bytes.

Shape suffixes: b sample, t position, n both, d hidden, k kept logit, v vocabulary.
"""

from collections.abc import Callable
from dataclasses import dataclass

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from psyche_p2p.config import DistillationConfig
from psyche_p2p.model.nn.loss import split_tokens
from psyche_p2p.model.nn.precision import Precision, emulate_if_slow
from psyche_p2p.model.nn.transformer import Transformer

_POSITIONS_AT_ONCE = 128


@dataclass(frozen=True, slots=True)
class TeacherTargets:
    """Top-k targets for every position of every sample of a batch."""

    indices_btk: Tensor
    logits_btk: Tensor
    logsumexp_bt: Tensor

    @property
    def shape(self) -> tuple[int, int, int]:
        """Samples, positions, logits kept."""
        samples, positions, kept = self.indices_btk.shape
        return samples, positions, kept

    def mean_top_mass(self, tokens_bt: Tensor) -> float:
        """Return the mean probability of the top-k tokens (`q_topk_mass`) for samples [b, t + 1].

        Only positions in the loss count. At prompts and padding, a teacher's targets may be
        placeholders with a mass of 1.
        """
        is_predicted_bt = tokens_bt[:, 1:] >= 0
        mass_bt = self._probabilities().sum(dim=2).clamp(max=1.0)
        return float((mass_bt * is_predicted_bt).sum() / is_predicted_bt.sum().clamp(min=1))

    def is_finite(self) -> bool:
        return bool(self._probabilities().isfinite().all())

    def measure_distance(self, replayed: TeacherTargets) -> float:
        """Return a lower bound on |p - q| / |q|, for our probabilities p and a replay's q.

        It is only a bound because both sides keep just their top-k logits.
        """
        too_high = self._find_excess(replayed).square().sum()
        too_low = replayed._find_excess(self).square().sum()
        error = too_high + too_low
        return float((error / replayed._probabilities().square().sum()).sqrt())

    def _find_excess(self, other: TeacherTargets) -> Tensor:
        """Return by how much each of our top-k probabilities exceeds `other`'s, or else 0.

        A token outside `other`'s top-k is given the smallest probability that `other` has kept.
        """
        positions_btk = torch.searchsorted(other.indices_btk, self.indices_btk)
        positions_btk.clamp_(max=other.shape[2] - 1)
        is_kept_btk = other.indices_btk.gather(2, positions_btk) == self.indices_btk
        probabilities_btk = other._probabilities()
        least_bt1 = probabilities_btk.amin(dim=2, keepdim=True)
        theirs_btk = torch.where(is_kept_btk, probabilities_btk.gather(2, positions_btk), least_bt1)
        return (self._probabilities() - theirs_btk).clamp(min=0)

    def _probabilities(self) -> Tensor:
        return (self.logits_btk - self.logsumexp_bt.unsqueeze(2)).exp()

    def to_arrays(self) -> tuple[NDArray[np.int64], NDArray[np.float32], NDArray[np.float32]]:
        """Return indices, logits and logsumexp as arrays for a blob."""
        return (
            self.indices_btk.cpu().numpy(),
            self.logits_btk.cpu().numpy(),
            self.logsumexp_bt.cpu().numpy(),
        )

    @staticmethod
    def from_arrays(
        indices: NDArray[np.integer],
        logits: NDArray[np.floating],
        logsumexp: NDArray[np.floating],
        device: torch.device,
    ) -> TeacherTargets:
        """Build targets from the arrays of a validated blob."""
        return TeacherTargets(
            torch.from_numpy(indices.astype(np.int64)).to(device),
            torch.from_numpy(logits.astype(np.float32)).to(device),
            torch.from_numpy(logsumexp.astype(np.float32)).to(device),
        )


@torch.no_grad()
def make_targets(
    model: Transformer,
    tokens_bt: Tensor,
    config: DistillationConfig,
    *,
    micro_batch: int | None = None,
    precision: Precision = Precision.FLOAT32,
    pause: Callable[[int], None] = lambda _: None,
) -> TeacherTargets:
    """Compute a model's targets for samples [b, t + 1], whose last token is only a label."""
    device = tokens_bt.device
    parts = []
    for part_bt in torch.split(tokens_bt, micro_batch or len(tokens_bt)):
        with emulate_if_slow(precision.dtype, device), precision.autocast(device):
            parts.append(_top(model.hidden(split_tokens(part_bt)[0]), model, config.top_k))
        pause(len(part_bt))
    indices, logits, sums = zip(*parts, strict=True)
    return TeacherTargets(torch.cat(indices), torch.cat(logits), torch.cat(sums))


def _top(hidden_btd: Tensor, model: Transformer, top_k: int) -> tuple[Tensor, Tensor, Tensor]:
    """Return the fields of `TeacherTargets`, without ever holding all positions' logits."""
    indices = []
    logits = []
    sums = []
    for hidden_nd in torch.split(hidden_btd.flatten(0, 1), _POSITIONS_AT_ONCE):
        logits_nv = model.project(hidden_nd).float()
        top = logits_nv.topk(top_k, dim=1)
        largest_n1 = top.values[:, :1]
        order_nk = top.indices.argsort(dim=1)
        indices.append(top.indices.gather(1, order_nk))
        logits.append((top.values - largest_n1).gather(1, order_nk))
        sums.append((logits_nv - largest_n1).logsumexp(dim=1))
    samples, positions = hidden_btd.shape[:2]
    return (
        torch.cat(indices).view(samples, positions, -1),
        torch.cat(logits).view(samples, positions, -1),
        torch.cat(sums).view(samples, positions),
    )
