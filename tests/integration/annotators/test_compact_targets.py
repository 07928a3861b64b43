"""The encoding of targets: its size, and its effect on the loss."""

from dataclasses import replace

import pytest
import torch
from torch import Tensor

from psyche_p2p.annotators.targets import TeacherTargets
from psyche_p2p.blobs import (
    SealedBlob,
    read_layout,
    read_teacher_targets,
    seal_teacher_targets,
    validate_blob,
)
from psyche_p2p.codec import TopLogits
from psyche_p2p.common.ids import BatchInterval
from tests.support.blobs.builders import ORIGIN, expect
from tests.unit.objectives.test_distillation_losses import make_loss

VOCAB, K, SAMPLES, POSITIONS = 32_000, 64, 4, 64


def teacher_and_student(agreement: float) -> tuple[Tensor, Tensor]:
    """Return realistic logits over 32,000 tokens: a Zipf prior plus per-position noise."""
    generator = torch.Generator().manual_seed(0)
    common = -1.2 * torch.arange(1, VOCAB + 1).log()[torch.randperm(VOCAB, generator=generator)]
    here, other = (
        1.5 * torch.randn(SAMPLES, POSITIONS, VOCAB, generator=generator) for _ in range(2)
    )
    return common + here, common + agreement * here + (1 - agreement) * other


def received(sealed: SealedBlob) -> TeacherTargets:
    assert validate_blob(sealed.to_bytes(), expect(sealed)) == []
    top = read_teacher_targets(read_layout(sealed.to_bytes()))
    return TeacherTargets.from_arrays(top.indices, top.logits, top.logsumexp, torch.device("cpu"))


def kd(student: Tensor, targets: TeacherTargets) -> tuple[float, Tensor]:
    """Return the distillation loss and its gradient in the student's logits."""
    labels = torch.zeros(SAMPLES, POSITIONS, dtype=torch.int64)
    logits_nv = student.flatten(0, 1)
    (both, gradient), (ce, of_ce) = (
        make_loss(labels, targets, weight).run(logits_nv, slice(None), wants_gradient=True)
        for weight in (1.0, 0.0)
    )
    assert gradient is not None
    assert of_ce is not None
    return float((both - ce).mean()), gradient - of_ce


@pytest.mark.ci_cases("0.5")
@pytest.mark.parametrize("agreement", [0.0, 0.5, 0.8])
def test_compact_targets_are_smaller_and_give_the_same_loss(agreement: float) -> None:
    teacher, student = teacher_and_student(agreement)
    top = teacher.topk(K, dim=2)
    largest = top.values[..., :1]
    order = top.indices.argsort(dim=2)
    targets = TeacherTargets(
        top.indices.gather(2, order),
        (top.values - largest).gather(2, order),
        (teacher - largest).logsumexp(dim=2),
    )
    origin = replace(ORIGIN, batch=BatchInterval(0, SAMPLES))
    compact = seal_teacher_targets(origin, TopLogits(*targets.to_arrays()), VOCAB)
    assert len(compact.to_bytes()) <= 0.6 * (4 * K + 4) * SAMPLES * POSITIONS  # of 16-bit tensors
    (exact, gradient), (loss, found) = kd(student, targets), kd(student, received(compact))
    assert loss == pytest.approx(exact, rel=0.01)
    assert float((found - gradient).norm() / gradient.norm()) < 0.05
    tokens = torch.zeros(SAMPLES, POSITIONS + 1)
    mass = targets.mean_top_mass(tokens)
    assert received(compact).mean_top_mass(tokens) == pytest.approx(mass, rel=1e-3)
