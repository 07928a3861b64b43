"""Span-normalized losses in a run, and the trainer's utilization."""

from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import patch

import pytest
import torch
from lab.trainer.commands import make_train

from psyche_p2p.annotators.targets import make_targets
from psyche_p2p.model.spec.packing import to_ids
from psyche_p2p.objectives.distillation import DistillationPlan, with_targets
from psyche_p2p.objectives.objective import Batch
from psyche_p2p.training import batches, gradients
from psyche_p2p.training import trainer as trainer_module
from psyche_p2p.training.ipc.messages import Evaluate
from tests.unit.training.test_distillation import BITS, config_with, trainer_in

TOKENS_BT = torch.tensor([[~5, 1, 2, 3, 4, 6, 9, 7], [~5, ~8, 1, 9, 2, ~0, ~0, ~0]])
SPANS_BT = torch.tensor([[1, 1, 1, 1, 1, 2, 2], [0, 1, 2, 2, 0, 0, 0]])


@pytest.mark.slow
@pytest.mark.parametrize("is_student", [False, True])
def test_each_span_has_its_own_mean(tmp_path: Path, is_student: bool) -> None:
    config = config_with(data={"answer_token_id": 9, "answer_weight": 0.7})
    trainer = trainer_in(tmp_path, 0, config, micro_batch=1)
    model, batch = trainer._state.model, Batch(trainer._state.objective, TOKENS_BT)
    if is_student:  # of itself, which adds nothing to the cross-entropy
        plan = DistillationPlan(1.0, 1.0, 1.0, 1.0)
        batch = with_targets(batch, plan, make_targets(model, TOKENS_BT, config.distillation))
    value = trainer.gradients.compute(0, batch)
    read_bt = torch.where(TOKENS_BT < 0, ~TOKENS_BT, TOKENS_BT)
    ce_bt = -model(read_bt[:, :-1]).log_softmax(-1).gather(2, read_bt[:, 1:, None])[..., 0]
    expected = 0.3 * ce_bt[SPANS_BT == 1].mean() + 0.7 * ce_bt[SPANS_BT == 2].mean()
    assert value == pytest.approx(expected.item(), rel=1e-4)
    (gradient,) = torch.autograd.grad(expected, model.output_weight)
    torch.testing.assert_close(model.output_weight.grad, gradient, rtol=1e-3, atol=1e-4)


@pytest.mark.slow
def test_evaluation_reports_each_span_and_the_canary(tmp_path: Path) -> None:
    trainer = trainer_in(tmp_path, 0, config_with(data={"answer_token_id": 9}))
    state = trainer._state
    without_answer_bt = torch.tensor([[~5, 1, 2, ~0, ~0, ~0, ~0, ~0]])
    tokens_bt = torch.cat([TOKENS_BT, without_answer_bt])
    spans_bt = torch.cat([SPANS_BT, torch.tensor([[1, 1, 0, 0, 0, 0, 0]])])
    trainer._canary = "Text of another kind."
    with patch.object(state.samples, "heldout_samples", return_value=tokens_bt.numpy()):
        evaluated = trainer.evaluate(Evaluate(3))
    read_bt = to_ids(tokens_bt)
    ce_bt = -state.model(read_bt[:, :-1]).log_softmax(-1).gather(2, read_bt[:, 1:, None])[..., 0]
    assert evaluated.losses[0] == pytest.approx(ce_bt[spans_bt > 0].mean().item(), rel=1e-5)
    expected = {
        "heldout_span_loss/span=reasoning": ce_bt[spans_bt == 1].mean().item(),
        "heldout_span_loss/span=answer": ce_bt[spans_bt == 2].mean().item(),
        "general_loss": evaluated.general_loss,
    }
    assert evaluated.metrics == pytest.approx(expected, rel=1e-5)


def test_utilization_is_the_share_of_time_in_steps(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    now = [0.0]
    clock = SimpleNamespace(perf_counter=lambda: now[0], monotonic=lambda: now[0])
    for module in (trainer_module, gradients):
        monkeypatch.setattr(module, "time", clock)
    monkeypatch.setattr(
        trainer_module.Trainer, "_on_micro_batch", lambda *_: now.append(now.pop() + 3)
    )
    trainer = trainer_in(tmp_path, 0, config_with())
    for index, (idle_s, expected) in enumerate(((1, 0.75), (9, 0.25))):
        now[0] += idle_s
        metrics = trainer.train(make_train(index, 0, 2, BITS)).metrics
        assert metrics["device_utilization_ratio"] == expected


def test_time_for_reading_data_is_no_part_of_the_stated_speed(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    now = [0.0]
    clock = SimpleNamespace(perf_counter=lambda: now[0], monotonic=lambda: now[0])
    for module in (trainer_module, gradients, batches):
        monkeypatch.setattr(module, "time", clock)
    read_batch = batches.read_batch

    def read_slowly(*arguments: Any) -> Batch:
        now[0] += 100
        return read_batch(*arguments)

    monkeypatch.setattr(batches, "read_batch", read_slowly)
    monkeypatch.setattr(
        trainer_module.Trainer, "_on_micro_batch", lambda *_: now.append(now.pop() + 4)
    )
    trained = trainer_in(tmp_path, 0, config_with()).train(make_train(0, 0, 2, BITS))
    assert trained.seconds == 104
    assert (trained.speed.tokens_per_s, trained.speed.step_s) == (trained.tokens / 4, 0)
