"""Plain cross-entropy, and its gradient."""

from typing import Any

from torch import Tensor

from psyche_p2p.model.nn.feed_forward import FfnView
from psyche_p2p.model.nn.loss import linear_cross_entropy, split_tokens
from psyche_p2p.model.nn.transformer import Transformer
from psyche_p2p.objectives.cross_entropy import as_text
from psyche_p2p.objectives.gradients import accumulate_gradients
from psyche_p2p.objectives.objective import LOSS


def compute_loss(model: Transformer, tokens_bt: Tensor, view: FfnView | None = None) -> Tensor:
    inputs_bt, targets_bt = split_tokens(tokens_bt)
    hidden_nd = model.hidden(inputs_bt, view).flatten(0, 1)
    return linear_cross_entropy(hidden_nd, model.output_weight, targets_bt.flatten(), model.finish)


def accumulate_text(model: Transformer, tokens_bt: Tensor, **options: Any) -> float:
    return accumulate_gradients(model, as_text(tokens_bt), **options)[LOSS]
