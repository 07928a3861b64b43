"""Per-token losses and weights, against their definitions."""

from typing import Any

import pytest
import torch
from torch import Tensor, nn

from psyche_p2p.model.spec.packing import mark_weights
from psyche_p2p.objectives.cross_entropy import WEIGHTS, CrossEntropy, find_spans, span_shares
from psyche_p2p.objectives.gradients import accumulate_gradients
from psyche_p2p.objectives.objective import Batch
from psyche_p2p.objectives.opd import reverse_divergence, sampled_divergence

VOCAB, LENGTH = 40, 8
SPANS_BT = torch.tensor(
    [[0, 0, 0, 1, 1, 1, 2, 2], [0, 1, 1, 2, 0, 0, 0, 0], [0, 0, 1, 1, 1, 1, 1, 2]]
)


class Student(nn.Module):
    """A bigram model: each hidden state depends on one token."""

    def __init__(self, seed: int = 0) -> None:
        super().__init__()
        torch.manual_seed(seed)
        self.embedding = nn.Embedding(VOCAB, 6)
        self.head = nn.Linear(6, VOCAB, bias=False)

        self.output_weight, self.finish = self.head.weight, None

    def hidden(self, tokens_bt: Tensor, *_: object) -> Any:
        return self.embedding(tokens_bt)

    @torch.no_grad()
    def logprobs(self, tokens_bt: Tensor) -> Tensor:
        log_p: Tensor = self.head(self.embedding(tokens_bt)).log_softmax(-1)
        return log_p


def accumulate_batch(student: Any, batch: Batch, samples: int) -> float:
    return accumulate_gradients(student, batch, micro_batch=samples)["loss"]


def test_answer_span_lasts_from_its_token_to_the_next_prompt() -> None:
    tokens_bt = torch.tensor([[~9, ~7, 1, 2, 9, 3, ~9, 4, 9], [1, 2, 3, 9, 4, 9, 5, ~0, ~0]])
    spans = [[0, 0, 1, 1, 2, 2, 0, 1, 2], [0, 1, 1, 2, 2, 2, 2, 0, 0]]
    assert find_spans(tokens_bt, 9).tolist() == spans


def random_tokens(seed: int = 1) -> Tensor:
    generator = torch.Generator().manual_seed(seed)
    return torch.randperm(VOCAB, generator=generator)[: 3 * LENGTH].view(3, LENGTH)


def test_loss_is_the_weighted_sum_of_span_means() -> None:
    student, tokens_bt = Student(), random_tokens()
    shares_bt = span_shares(SPANS_BT, (0.8, 1.2))
    loss = accumulate_batch(
        student, Batch(CrossEntropy(), tokens_bt, {WEIGHTS: shares_bt[:, 1:]}), samples=3
    )
    ce_bt = -student.logprobs(tokens_bt[:, :-1]).gather(2, tokens_bt[:, 1:, None])[..., 0]
    reasoning, answer = (ce_bt[SPANS_BT[:, 1:] == span].mean() for span in (1, 2))
    assert loss == pytest.approx(float(0.8 * reasoning + 1.2 * answer), rel=1e-5)


def test_micro_batch_size_does_not_change_the_gradient() -> None:
    gradients = []
    for samples in (1, 2, 3):
        student, tokens_bt = Student(), random_tokens()
        shares_bt = span_shares(SPANS_BT, (1, 1))
        accumulate_batch(
            student, Batch(CrossEntropy(), tokens_bt, {WEIGHTS: shares_bt[:, 1:]}), samples
        )
        assert student.embedding.weight.grad is not None
        gradients.append(student.embedding.weight.grad)
    torch.testing.assert_close(gradients[0], gradients[2])
    torch.testing.assert_close(gradients[1], gradients[2])


def test_only_inputs_of_unmasked_labels_get_gradients() -> None:
    student, tokens_bt = Student(), random_tokens()
    shares_bt = span_shares(SPANS_BT, (1, 1))
    accumulate_batch(
        student, Batch(CrossEntropy(), tokens_bt, {WEIGHTS: shares_bt[:, 1:]}), samples=3
    )
    assert student.embedding.weight.grad is not None
    learned_from = student.embedding.weight.grad.abs().sum(1).nonzero()[:, 0]
    expected = tokens_bt[:, :-1][SPANS_BT[:, 1:] > 0]
    assert learned_from.tolist() == sorted(expected.tolist())


@pytest.mark.parametrize("answer_token", [0, 9])
def test_tokens_count_by_the_weights_that_they_carry(answer_token: int) -> None:
    student, plain_bt = Student(), torch.tensor([[~1, ~2, 3, 4, 5, 9, 6]])
    steps_bt = torch.tensor([[0, 0, -30, 15, 0, 30, -15]])
    batch = Batch(CrossEntropy(answer_token), mark_weights(plain_bt, steps_bt))
    ce_t = -student.logprobs(torch.tensor([2, 3, 4, 5, 9])).gather(1, plain_bt[0, 2:, None])[:, 0]
    weights_t = torch.tensor([0.25, 2, 1, 4, 0.5])
    weights_t /= torch.tensor([6.5, 6.5, 6.5, 9, 9]) if answer_token else weights_t.sum()
    assert accumulate_batch(student, batch, 1) == pytest.approx(float(ce_t @ weights_t), rel=1e-5)


def gradient(losses: Tensor, logits: Tensor) -> Tensor:
    return torch.autograd.grad(losses.sum(), logits)[0]


def test_both_objectives_have_the_reverse_kl_gradient() -> None:
    generator = torch.Generator().manual_seed(3)
    logits = torch.randn(1, VOCAB, generator=generator, dtype=torch.float64).requires_grad_()
    teacher = torch.randn(1, VOCAB, generator=generator).double().div(2).log_softmax(1)
    log_p = logits.log_softmax(1)
    exact = gradient(log_p.exp() * (log_p - teacher), logits)

    top = teacher.topk(VOCAB - 1, dim=1)
    found = gradient(reverse_divergence(logits.log_softmax(1), top.indices, top.values), logits)
    torch.testing.assert_close(found, exact)

    every = torch.arange(VOCAB)
    p_v = logits.softmax(1)[0].detach()
    all_log_p = logits.log_softmax(1).expand(VOCAB, -1)
    sampled = sampled_divergence(all_log_p, every[:, None], teacher.T)
    torch.testing.assert_close(gradient(p_v * sampled, logits), exact)


def test_reverse_kl_is_bounded_for_a_confident_student() -> None:
    logits = torch.zeros(1, VOCAB)
    logits[0, 39] = 60.0  # not among the teacher's tokens, which have all of its probability
    logits.requires_grad_()
    top_ids = torch.arange(8)[None]
    losses = reverse_divergence(logits.log_softmax(1), top_ids, torch.full((1, 8), 0.125).log())
    assert 0 < losses.item() < 8
    assert gradient(losses, logits).isfinite().all()
