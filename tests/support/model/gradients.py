"""The gradient of plain cross-entropy."""

from __future__ import annotations

from typing import Any

from torch import Tensor

from psyche_p2p.model.nn.transformer import Transformer
from psyche_p2p.objectives.cross_entropy import as_text
from psyche_p2p.objectives.gradients import accumulate_gradients
from psyche_p2p.objectives.objective import LOSS


def accumulate_text(model: Transformer, tokens_bt: Tensor, **options: Any) -> float:
    return accumulate_gradients(model, as_text(tokens_bt), **options)[LOSS]
