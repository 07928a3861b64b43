"""The student's loss: the effect of the teacher's top-k mass, and micro-batch invariance."""

from dataclasses import fields
from typing import Any

import pytest
import torch

from psyche_p2p.annotators.targets import TeacherTargets, make_targets
from psyche_p2p.common.ids import Tier
from psyche_p2p.config import DistillationConfig
from psyche_p2p.model.nn.precision import Precision
from psyche_p2p.model.nn.transformer import initial_model
from psyche_p2p.objectives.cross_entropy import as_text
from psyche_p2p.objectives.distillation import (
    Distillation,
    DistillationPlan,
    DistillationStats,
    plan_distillation,
    with_targets,
)
from psyche_p2p.objectives.gradients import accumulate_gradients
from tests.support.model.configs import tiny_config
from tests.support.model.gradients import accumulate_text, compute_loss

CONFIG = tiny_config(init_std=0.3)  # so that teacher and student are not both uniform
TEACHER = initial_model(CONFIG, seed=1)
TOKENS = torch.randint(CONFIG.vocab_size, (6, 13), generator=torch.Generator().manual_seed(0))


def settings() -> DistillationConfig:
    return DistillationConfig(enabled=True, top_k=5)


def targets_with_mass(mass: float) -> TeacherTargets:
    """Build targets that give two tokens half of `mass` each, at every position."""
    logits = torch.zeros(6, 12, 2)
    total = -torch.log(torch.tensor(mass / 2)).expand(6, 12)
    return TeacherTargets(torch.tensor([3, 7]).expand(6, 12, 2), logits, total)


def learn(
    student: Any, tokens: torch.Tensor, plan: DistillationPlan, targets: TeacherTargets, **how: Any
) -> tuple[float, DistillationStats]:
    batch = with_targets(as_text(tokens), plan, targets)
    terms = accumulate_gradients(student, batch, **how)
    assert isinstance(batch.objective, Distillation)
    return terms["loss"], batch.objective.summarize(terms)


def gradients(
    micro_batch: int, tokens: torch.Tensor = TOKENS
) -> tuple[float, dict[str, torch.Tensor], Any]:
    student = initial_model(CONFIG, seed=2, held_tier=Tier(1))
    config = settings()
    targets = make_targets(TEACHER, tokens, config)
    plan = plan_distillation(config, 0.5, targets.mean_top_mass(tokens))
    value, stats = learn(student, tokens, plan, targets, micro_batch=micro_batch)
    found = {name: value.grad for name, value in student.named_parameters()}
    return value, {name: grad for name, grad in found.items() if grad is not None}, stats


def test_micro_batches_change_neither_gradients_nor_statistics() -> None:
    whole, expected, unsplit = gradients(6)
    value, found, parts = gradients(4)
    assert value == pytest.approx(whole, rel=1e-5)
    for name, gradient in expected.items():
        torch.testing.assert_close(found[name], gradient, rtol=1e-3, atol=1e-6)
    for field in fields(unsplit):
        left, right = (getattr(stats, field.name) for stats in (unsplit, parts))
        assert left == pytest.approx(right, rel=1e-4), field.name


@pytest.mark.slow
def test_micro_batches_change_nothing_with_uneven_loss_masks() -> None:
    is_masked = torch.rand(TOKENS.shape, generator=torch.Generator().manual_seed(1)) < 0.7
    is_masked[:3, 8:] = False
    tokens = torch.where(is_masked, ~TOKENS, TOKENS)
    whole, expected, _ = gradients(6, tokens)
    value, found, _ = gradients(1, tokens)
    assert value == pytest.approx(whole, rel=1e-5)
    for name, gradient in expected.items():
        torch.testing.assert_close(found[name], gradient, rtol=1e-3, atol=1e-6)


def test_loss_matches_its_statistics() -> None:
    value, _, stats = gradients(6)
    assert stats.kd_raw > 0
    assert stats.kd == pytest.approx(stats.kd_raw * stats.kd_scale)
    assert value == pytest.approx(stats.ce + stats.beta * stats.kd, rel=1e-5)
    student = initial_model(CONFIG, seed=2, held_tier=Tier(1))
    assert stats.ce == pytest.approx(compute_loss(student, TOKENS).item(), rel=1e-5)


@pytest.mark.parametrize(("mass", "scale"), [(1.0, 1.0), (0.5, 2.0), (0.05, 20.0), (0.03, 20.0)])
def test_low_top_k_mass_scales_kd_up_to_a_bound(mass: float, scale: float) -> None:
    plan = plan_distillation(settings(), 0.2, targets_with_mass(mass).mean_top_mass(TOKENS))
    assert plan.q_topk_mass == pytest.approx(mass, rel=1e-5)
    assert plan.kd_scale == pytest.approx(scale, rel=1e-5)


def test_top_k_mass_below_minimum_disables_kd() -> None:
    targets = targets_with_mass(0.0199)
    plan = plan_distillation(settings(), 0.2, targets.mean_top_mass(TOKENS))
    assert (plan.beta_requested, plan.beta) == (0.2, 0.0)
    student, plain = (initial_model(CONFIG, seed=2) for _ in range(2))
    value, stats = learn(student, TOKENS, plan, targets)
    assert value == pytest.approx(accumulate_text(plain, TOKENS), rel=1e-6)
    for parameter, other in zip(student.parameters(), plain.parameters(), strict=True):
        torch.testing.assert_close(parameter.grad, other.grad, rtol=1e-4, atol=1e-6)
    assert stats.beta == 0
    assert stats.kd_raw > 0


def test_there_are_eight_statistics() -> None:
    _, _, stats = gradients(6)
    assert [field.name for field in fields(stats)] == [
        "ce", "kd_raw", "kd_scale", "kd", "beta_requested", "beta", "q_topk_mass", "p_topk_mass",
    ]  # fmt: skip


def test_bf16_loss_and_gradient_are_close_to_fp32() -> None:
    config, values, gradients_found = settings(), [], []
    for precision in (Precision.FLOAT32, Precision.BFLOAT16):
        student = initial_model(CONFIG, seed=2)
        targets = make_targets(TEACHER, TOKENS, config, precision=precision)
        plan = plan_distillation(config, 0.5, targets.mean_top_mass(TOKENS))
        values.append(learn(student, TOKENS, plan, targets, precision=precision)[0])
        gradients_found.append(torch.cat([p.grad.flatten() for p in _trained(student)]))
    assert values[1] == pytest.approx(values[0], rel=0.03)
    assert values[1] != values[0]
    exact, rounded = gradients_found
    assert float(torch.cosine_similarity(exact, rounded, dim=0)) > 0.98


def _trained(model: torch.nn.Module) -> list[Any]:
    return [parameter for parameter in model.parameters() if parameter.grad is not None]


def test_padding_affects_neither_ce_nor_kd() -> None:
    student, config = initial_model(CONFIG, seed=2, held_tier=Tier(1)), settings()
    losses = []
    for tokens in (TOKENS, torch.nn.functional.pad(TOKENS, (0, 4), value=~0)):
        targets = make_targets(TEACHER, tokens, config)
        plan = plan_distillation(config, 0.5, targets.mean_top_mass(tokens))
        value, stats = learn(student, tokens, plan, targets)
        losses.append((value, stats.ce, stats.kd_raw, stats.q_topk_mass))
    assert losses[1] == pytest.approx(losses[0], rel=1e-4)
