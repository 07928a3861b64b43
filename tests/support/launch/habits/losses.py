"""Scripts with their own loss, or with state that changes during the training."""

from __future__ import annotations

import copy
import os
from collections.abc import Callable
from functools import partial
from typing import Any

import numpy as np
import torch
import transformers as hf
from torch import Tensor, nn
from torch.nn.functional import cross_entropy, mse_loss

from tests.support.launch.habits.scripts import (
    Rows,
    at_step,
    lora_head,
    make_bert,
    make_rows,
    make_trainer,
)
from tests.support.launch.habits.trainers import causal, random_frozen

_CHANGE_STEP = 4
_penalty = 0.0


def _with_loss(compute: Callable[[Tensor, Any], Tensor], **settings: Any) -> Any:
    """Return a classifier's trainer whose loss is a function of the logits and the batch."""

    class OwnLossTrainer(hf.Trainer):  # type: ignore[misc]
        def compute_loss(self, model: Any, inputs: Any, **_: Any) -> Tensor:
            return compute(model(inputs["input_ids"], inputs["attention_mask"]).logits, inputs)

    return make_trainer(kind=OwnLossTrainer, **settings)


def _with_penalty(read_weight: Callable[[], float], **settings: Any) -> Any:
    def compute(logits: Tensor, batch: Any) -> Tensor:
        return cross_entropy(logits, batch["labels"]) + read_weight() * logits.square().mean()

    return _with_loss(compute, **settings)


def _once(trainer: Any, action: Callable[[], object]) -> Any:
    def act() -> None:
        if trainer.state.global_step == _CHANGE_STEP:
            action()

    return at_step(trainer, "on_step_end", 0, act)


# Losses without state


def weighted() -> Any:
    weights = torch.tensor([1.0, 2.0, 3.0])
    return _with_loss(lambda logits, batch: cross_entropy(logits, batch["labels"], weights))


def focal() -> Any:
    def compute(logits: Tensor, batch: Any) -> Tensor:
        losses = cross_entropy(logits, batch["labels"], reduction="none")
        return (torch.expm1(-losses).square() * losses).mean()

    return _with_loss(compute)


def contrastive() -> Any:
    return _with_loss(lambda logits, _: cross_entropy(logits @ logits.T, torch.arange(len(logits))))


def own_noise() -> Any:
    return _with_loss(
        lambda logits, batch: cross_entropy(torch.randn_like(logits) + logits, batch["labels"])
    )


def neftune() -> Any:
    """Each micro-batch seeds its own noise, so that the weights can be compared."""

    def seed(_model: Any, inputs: Any) -> None:
        torch.default_generator.manual_seed(int(inputs[0].sum()))

    trainer = _with_penalty(lambda: 0.0, neftune_noise_alpha=5.0)
    trainer.model.register_forward_pre_hook(seed)
    return trainer


def numpy_labels() -> Any:
    trainer = _with_loss(lambda logits, batch: cross_entropy(logits, torch.tensor(batch["labels"])))
    pad = trainer.data_collator

    def collate(rows: Rows) -> Any:
        return {**pad(rows), "labels": np.array([row["labels"] for row in rows])}

    trainer.data_collator = collate
    return trainer


# Losses inside a model that are no mean over rows, although most batches suggest so


class _OwnClassifier(nn.Module):
    def __init__(self, compute: Callable[[Tensor, Tensor], Tensor]) -> None:
        super().__init__()
        self.body = make_bert()
        self._compute = compute

    def forward(self, input_ids: Tensor, attention_mask: Tensor, labels: Tensor) -> Any:
        return {"loss": self._compute(self.body(input_ids, attention_mask).logits, labels)}


def rare_class() -> Any:
    weights = torch.tensor([1.0, 20.0, 1.0])
    rows = [row | {"labels": int(number % 25 == 0)} for number, row in enumerate(make_rows())]
    return make_trainer(_OwnClassifier(partial(cross_entropy, weight=weights)), rows)


def late_contrastive() -> Any:
    def compute(logits: Tensor, labels: Tensor) -> Tensor:
        loss = cross_entropy(logits, labels)
        if trainer.state.global_step > _CHANGE_STEP:
            return loss + cross_entropy(logits @ logits.T, torch.arange(len(logits)))
        return loss

    trainer = make_trainer(_OwnClassifier(compute))
    return trainer


def hardest_tokens() -> Any:
    def compute(logits: Tensor, labels: Tensor, **_: Any) -> Tensor:
        losses = cross_entropy(logits[:, :-1].mT, labels[:, 1:], reduction="none").flatten()
        return losses.topk(1 + len(losses) // 4).values.mean()

    trainer = causal()
    trainer.model.loss_function = compute
    return trainer


# State that the loss reads


def global_step() -> Any:
    trainer: Any = _with_penalty(lambda: trainer.state.global_step / 10)
    return trainer


def reads_rate() -> Any:
    trainer: Any = _with_penalty(lambda: 50 * trainer.optimizer.param_groups[0]["lr"])
    return trainer


def attribute() -> Any:
    trainer: Any = _with_penalty(lambda: trainer.penalty)
    trainer.penalty = 0.0
    return _once(trainer, lambda: setattr(trainer, "penalty", 1.0))


def closure() -> Any:
    weights = {"penalty": 0.0}
    return _once(_with_penalty(lambda: weights["penalty"]), lambda: weights.update(penalty=1.0))


def alternating() -> Any:
    """Checks at a fixed interval would always see the same value."""
    weights: dict[str, float] = {}
    trainer = _with_penalty(lambda: weights["penalty"])
    return at_step(
        trainer, "on_step_begin", 0, lambda: weights.update(penalty=trainer.state.global_step % 2)
    )


def growing_global() -> Any:
    def grow() -> None:
        global _penalty
        _penalty += 0.02

    return at_step(_with_penalty(lambda: _penalty), "on_step_end", 0, grow)


def on_log() -> Any:
    class Settings:
        penalty = 0.0

    trainer = _with_penalty(lambda: Settings.penalty)
    return at_step(trainer, "on_log", _CHANGE_STEP, lambda: setattr(Settings, "penalty", 1.0))


def array() -> Any:
    weights = np.zeros(2)
    return _once(_with_penalty(lambda: float(weights[0])), lambda: weights.fill(1))


def environment() -> Any:
    trainer = _with_penalty(lambda: float(os.getenv("PENALTY", "0")), max_steps=26)
    return _once(trainer, lambda: os.environ.update(PENALTY="1"))


def substep() -> Any:
    penalty = 0.0

    def grow() -> None:
        nonlocal penalty
        penalty += 0.05

    return at_step(_with_penalty(lambda: penalty), "on_substep_end", 0, grow)


def ema(*, is_attribute: bool = True) -> Any:
    def distill(logits: Tensor, batch: Any) -> Tensor:
        return cross_entropy(logits, batch["labels"]) + mse_loss(logits, teacher(**batch).logits)

    def follow() -> None:
        for average, weight in zip(teacher.parameters(), trainer.model.parameters(), strict=True):
            average.data.lerp_(weight.data, 0.2)

    trainer = _with_loss(distill)
    teacher = copy.deepcopy(trainer.model).requires_grad_(False)
    if is_attribute:
        trainer.teacher = teacher
    return at_step(trainer, "on_step_end", 0, follow)


def ema_in_closure() -> Any:
    return ema(is_attribute=False)


# State that a pass writes


def counter() -> Any:
    def count() -> float:
        trainer.passes += 1
        return float(trainer.passes / 50)

    trainer = _with_penalty(count)
    trainer.passes = 0
    return trainer


def _collect_labels(seen: list[int]) -> Any:
    def compute(logits: Tensor, batch: Any) -> Tensor:
        seen.extend(batch["labels"].tolist())
        return cross_entropy(logits, batch["labels"])

    return _with_loss(compute)


def collects() -> Any:
    """The learning rate depends on what the loss has put aside."""
    seen: list[int] = []
    trainer = _collect_labels(seen)
    return at_step(
        trainer,
        "on_step_end",
        0,
        lambda: trainer.optimizer.param_groups[0].update(lr=0.5 / len(seen)),
    )


def logs() -> Any:
    """What the loss puts aside is only for the log, which is common and harmless."""
    seen: list[int] = []
    return at_step(_collect_labels(seen), "on_log", 0, seen.clear)


def queue() -> Any:
    def compute(logits: Tensor, batch: Any) -> Tensor:
        negatives = trainer.model.queue.clone()
        trainer.model.queue.copy_(torch.cat([negatives[len(logits) :], logits.detach()]))
        similarity = torch.logsumexp(logits @ negatives.T, dim=1).mean()
        return cross_entropy(logits, batch["labels"]) + 0.1 * similarity

    trainer = _with_loss(compute)
    trainer.model.register_buffer("queue", torch.zeros(32, 3))
    return trainer


class _AdversarialTrainer(hf.Trainer):  # type: ignore[misc]
    """FGM (Miyato et al., 2017): a second pass, with the embeddings moved along their gradient."""

    def training_step(self, model: Any, *batch: Any) -> Any:
        loss = super().training_step(model, *batch)
        table = model.get_input_embeddings().weight
        original = table.data.clone()
        table.data.add_(table.grad / table.grad.norm(), alpha=0.5)
        super().training_step(model, *batch)
        table.data.copy_(original)
        return loss


def adversarial() -> Any:
    return make_trainer(kind=_AdversarialTrainer)


# Callbacks beside a library's own loss


def generates() -> Any:
    trainer = causal()
    return _once(trainer, lambda: trainer.model.generate(torch.tensor([[5]]), max_new_tokens=2))


def calls_evaluate() -> Any:
    trainer = causal()
    return _once(trainer, trainer.evaluate)


def lora_scale() -> Any:
    def double() -> None:
        for module in trainer.model.modules():
            if hasattr(module, "scale_layer"):
                module.scale_layer(2)

    trainer = lora_head()
    return _once(trainer, double)


def smoothing() -> Any:
    trainer = make_trainer(label_smoothing_factor=0.01)
    return _once(trainer, lambda: setattr(trainer.label_smoother, "epsilon", 0.3))


def frozen_row() -> Any:
    trainer = random_frozen()
    return _once(trainer, trainer.model.get_input_embeddings().weight.data[5].neg_)


def new_hook() -> Any:
    trainer = make_trainer()
    register = trainer.model.classifier.register_forward_hook
    return _once(trainer, lambda: register(lambda _module, _inputs, logits: logits / 2))
