"""The top-k and tail-bucket KL: against the full KL, against finite differences, and its sign."""

from typing import Any
from unittest import mock

import pytest
import torch
import torch.nn.functional as F
from hypothesis import given
from hypothesis import strategies as st
from torch import Tensor
from torch.overrides import TorchFunctionMode

from psyche_p2p.annotators.targets import TeacherTargets
from psyche_p2p.model.nn.loss import IGNORED, linear_loss
from psyche_p2p.objectives.cross_entropy import WEIGHTS, weigh_evenly
from psyche_p2p.objectives.distillation import EVEN, DistilledLoss

VOCAB, HIDDEN, SAMPLES, POSITIONS = 29, 12, 3, 7


def draw(seed: int, *shape: int) -> Tensor:
    return torch.randn(*shape, generator=torch.Generator().manual_seed(seed))


def targets_of(logits_btv: Tensor, k: int) -> TeacherTargets:
    """Build the targets of these teacher logits, by the definition."""
    indices = logits_btv.topk(k, dim=2).indices.sort(dim=2).values
    return TeacherTargets(indices, logits_btv.gather(2, indices), logits_btv.logsumexp(dim=2))


def labels(seed: int = 0) -> Tensor:
    generator = torch.Generator().manual_seed(seed)
    return torch.randint(VOCAB, (SAMPLES, POSITIONS), generator=generator)


def make_loss(labels_bt: Tensor, targets: TeacherTargets, kd_weight: float) -> DistilledLoss:
    shares = dict.fromkeys((WEIGHTS, EVEN), weigh_evenly(labels_bt != IGNORED))
    return DistilledLoss(labels_bt, targets, kd_weight, shares)


def run(
    logits_btv: Tensor, labels_bt: Tensor, targets: TeacherTargets, kd_weight: float
) -> tuple[Tensor, DistilledLoss]:
    """Compute the loss of these logits, through an identity output layer."""
    loss = make_loss(labels_bt, targets, kd_weight)
    eye = torch.eye(VOCAB, dtype=logits_btv.dtype)
    return linear_loss(logits_btv.flatten(0, 1), eye, loss), loss


def divergence_of(logits_btv: Tensor, labels_bt: Tensor, targets: TeacherTargets) -> Tensor:
    """Return what distillation adds to the cross-entropy."""
    return run(logits_btv, labels_bt, targets, 1.0)[0] - run(logits_btv, labels_bt, targets, 0.0)[0]


def bucketed(logits: Tensor, indices: Tensor) -> Tensor:
    """Return reference probabilities of the indexed tokens and of the tail bucket."""
    p = logits.double().softmax(dim=-1)
    top = p.gather(-1, indices)
    rest = p.scatter(-1, indices, 0.0).sum(dim=-1, keepdim=True)
    return torch.cat([top, rest], dim=-1)


def reference_kl(teacher: Tensor, student: Tensor, indices: Tensor) -> Tensor:
    q, p = (bucketed(logits, indices) for logits in (teacher, student))
    return (q * (q / p).log()).sum(dim=-1).mean()


def test_top_k_of_whole_vocabulary_gives_the_full_kl() -> None:
    teacher, student = (3 * draw(seed, SAMPLES, POSITIONS, VOCAB) for seed in (1, 2))
    value = divergence_of(student, labels(), targets_of(teacher, VOCAB))
    p, q = (each.log_softmax(dim=2).flatten(0, 1) for each in (student, teacher))
    expected = F.kl_div(p, q, log_target=True, reduction="batchmean")
    torch.testing.assert_close(value, expected, rtol=1e-5, atol=1e-5)


@pytest.mark.parametrize("k", [1, 5, VOCAB - 1])
def test_tokens_outside_top_k_form_one_bucket(k: int) -> None:
    teacher, student = (3 * draw(seed, SAMPLES, POSITIONS, VOCAB) for seed in (3, 4))
    targets = targets_of(teacher, k)
    value, loss = run(student, labels(), targets, 1.3)
    divergence = reference_kl(teacher, student, targets.indices_btk)
    ce = F.cross_entropy(student.flatten(0, 1), labels().flatten())
    assert float(loss.sums.cross_entropy) == pytest.approx(ce.item(), rel=1e-5)
    assert float(loss.sums.divergence) == pytest.approx(divergence.item(), rel=1e-4)
    assert value.item() == pytest.approx(ce.item() + 1.3 * divergence.item(), rel=1e-5)
    mass = bucketed(student, targets.indices_btk)[..., :-1].sum(dim=-1).mean()
    assert float(loss.sums.student_top_mass) == pytest.approx(mass.item(), rel=1e-5)


finite = st.floats(-30, 30, width=32)


@pytest.mark.slow
@given(st.data())
def test_kl_is_never_negative(data: st.DataObject) -> None:
    """This holds for any logits, even if the teacher's logsumexp is off."""
    rows = st.lists(finite, min_size=VOCAB, max_size=VOCAB)
    teacher, student = (torch.tensor(data.draw(rows)).view(1, 1, VOCAB) for _ in range(2))
    k = data.draw(st.integers(1, VOCAB))
    exact = targets_of(teacher, k)
    off = data.draw(st.floats(-0.125, 0.125, width=32))
    targets = TeacherTargets(exact.indices_btk, exact.logits_btk, exact.logsumexp_bt + off)
    student.requires_grad_()
    value = divergence_of(student, labels()[:1, :1], targets)
    (gradient,) = torch.autograd.grad(value, student)
    assert value.item() >= 0
    assert bool(torch.isfinite(value))
    assert bool(torch.isfinite(gradient).all())


@pytest.mark.slow
@given(st.lists(finite, min_size=VOCAB, max_size=VOCAB), st.integers(1, VOCAB))
def test_student_equal_to_teacher_has_zero_loss_and_gradient(logits: list[float], k: int) -> None:
    student = torch.tensor(logits).view(1, 1, VOCAB).requires_grad_()
    value = divergence_of(student, labels()[:1, :1], targets_of(student.detach(), k))
    (gradient,) = torch.autograd.grad(value, student)
    assert value.item() == pytest.approx(0, abs=1e-4)
    assert gradient.abs().max().item() < 1e-4


def test_positions_without_labels_are_ignored() -> None:
    teacher, student = (draw(seed, SAMPLES, POSITIONS, VOCAB) for seed in (8, 9))
    labels_bt, targets = labels(), targets_of(teacher, 4)
    labels_bt[:, -1] = IGNORED
    _, loss = run(student, labels_bt, targets, 1.0)
    expected = reference_kl(teacher[:, :-1], student[:, :-1], targets.indices_btk[:, :-1])
    assert float(loss.sums.divergence) == pytest.approx(expected.item(), rel=1e-5)
    ce = F.cross_entropy(student.flatten(0, 1), labels_bt.flatten(), ignore_index=IGNORED)
    assert float(loss.sums.cross_entropy) == pytest.approx(ce.item(), rel=1e-5)


class CountSoftmax(TorchFunctionMode):
    """Counts softmax and logsumexp over a whole vocabulary."""

    def __init__(self) -> None:
        super().__init__()
        self.calls = 0

    def __torch_function__(
        self, func: Any, types: Any, args: Any = (), kwargs: dict[str, Any] | None = None
    ) -> Any:
        self.calls += func.__name__ in ("log_softmax", "softmax", "logsumexp")
        return func(*args, **(kwargs or {}))


def test_one_softmax_serves_both_terms() -> None:
    logits_nv = draw(1, SAMPLES * POSITIONS, VOCAB)
    targets = targets_of(draw(2, SAMPLES, POSITIONS, VOCAB), 4)
    loss = make_loss(labels(), targets, 1.0)
    with CountSoftmax() as counted:
        loss.run(logits_nv, slice(0, 21), wants_gradient=True)
    assert counted.calls == 1


def test_evaluation_makes_no_gradients() -> None:
    teacher, student = (draw(seed, SAMPLES, POSITIONS, VOCAB) for seed in (1, 2))
    targets = targets_of(teacher, 4)
    wanted, _ = run(student.clone().requires_grad_(), labels(), targets, 1.0)
    with mock.patch.object(Tensor, "scatter_add_", side_effect=AssertionError), torch.no_grad():
        value, _ = run(student, labels(), targets, 1.0)
    torch.testing.assert_close(value, wanted.detach())
