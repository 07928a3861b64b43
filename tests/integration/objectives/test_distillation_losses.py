"""The gradients of the distillation losses, against finite differences."""

from unittest import mock

import pytest
import torch
from torch import Tensor

from psyche_p2p.model.nn import loss as loss_module
from psyche_p2p.model.nn.loss import IGNORED, linear_loss
from tests.unit.objectives.test_distillation_losses import (
    HIDDEN,
    POSITIONS,
    SAMPLES,
    VOCAB,
    draw,
    labels,
    make_loss,
    targets_of,
)


@pytest.mark.parametrize("k", [1, 6, VOCAB])
def test_gradient_matches_finite_differences(k: int) -> None:
    teacher = 2 * draw(5, SAMPLES, POSITIONS, VOCAB).double()
    targets = targets_of(teacher, k)
    hidden = draw(6, SAMPLES * POSITIONS, HIDDEN).double().requires_grad_()
    weight = draw(7, VOCAB, HIDDEN).double().requires_grad_()
    labels_bt = labels()
    labels_bt[0, 1] = IGNORED

    def value(hidden: Tensor, weight: Tensor) -> Tensor:
        loss = make_loss(labels_bt, targets, 0.9)
        return linear_loss(hidden, weight, loss)

    with mock.patch.object(loss_module, "POSITIONS_AT_ONCE", 8):
        assert torch.autograd.gradcheck(
            value, (hidden, weight), eps=1e-6, atol=1e-6, fast_mode=True
        )
