"""The loss mask: masked tokens add no loss or gradient, and the mean is over the others."""

import pytest
import torch

from psyche_p2p.model.nn.loss import IGNORED, split_tokens
from psyche_p2p.model.nn.transformer import Transformer, initial_model
from psyche_p2p.objectives.cross_entropy import as_text
from tests.support.model.configs import tiny_config
from tests.support.model.gradients import accumulate_text, compute_loss

TINY = tiny_config()


@pytest.fixture
def model() -> Transformer:
    return initial_model(TINY, 5)


def tokens(rows: int = 6, length: int = 9) -> torch.Tensor:
    generator = torch.Generator().manual_seed(4)
    return torch.randint(0, TINY.vocab_size, (rows, length), generator=generator)


def gradients(model: Transformer) -> dict[str, torch.Tensor]:
    grads = {name: p.grad.clone() for name, p in model.named_parameters() if p.grad is not None}
    model.zero_grad()
    return grads


def test_masked_token_is_an_input_but_not_a_target() -> None:
    inputs, targets = split_tokens(torch.tensor([[5, ~7, 9, ~0]]))
    assert inputs.tolist() == [[5, 7, 9]]
    assert targets.tolist() == [[IGNORED, 9, IGNORED]]
    assert as_text(torch.tensor([[5, ~7, 9, ~0]])).count() == 1
    assert as_text(torch.tensor([[~0, ~0]])).count() == 0


def test_loss_is_that_of_the_predicted_tokens(model: Transformer) -> None:
    plain = tokens(rows=1)
    masked = plain.clone()
    masked[:, :6] = ~masked[:, :6]
    logits = model.hidden(plain[:, :-1]) @ model.output_weight.T
    expected = torch.nn.functional.cross_entropy(logits[0, 5:], plain[0, 6:])
    torch.testing.assert_close(compute_loss(model, masked), expected)


@pytest.mark.slow
def test_micro_batch_size_does_not_change_the_mean(model: Transformer) -> None:
    batch = tokens()
    batch[0, 1:] = ~batch[0, 1:]  # nothing to predict at all
    batch[1, 3:] = ~batch[1, 3:]
    batch[4, :8] = ~batch[4, :8]
    whole = accumulate_text(model, batch)
    expected = gradients(model)
    for size in (1, 2, 5):
        assert accumulate_text(model, batch, micro_batch=size) == pytest.approx(whole)
        for name, gradient in gradients(model).items():
            torch.testing.assert_close(gradient, expected[name], rtol=1e-4, atol=1e-6)


def test_padding_changes_nothing(model: Transformer) -> None:
    short = tokens(rows=3, length=6)
    padded = torch.nn.functional.pad(short, (0, 3), value=~0)
    torch.testing.assert_close(compute_loss(model, padded), compute_loss(model, short))
