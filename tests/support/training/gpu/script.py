"""A user's Trainer on a GPU, with its step divided or with local steps."""

from __future__ import annotations

from functools import partial
from pathlib import Path
from typing import Any
from unittest.mock import patch

import torch

import psyche_p2p
from tests.support.script_group import Group
from tests.support.script_node import deal
from tests.support.training.gpu.scenes import Stage

_ROWS = [{"input_ids": [n, n + 1, n + 2], "labels": [n, n + 1, n + 2]} for n in range(4)]


def _make_trainer(folder: Path, precision: str, **settings: Any) -> Any:
    import transformers
    from accelerate.state import AcceleratorState
    from peft import LoraConfig, get_peft_model

    class PeekingTrainer(transformers.Trainer):  # type: ignore[misc]
        def training_step(self, model: Any, inputs: Any, *more: Any) -> Any:
            assert inputs["input_ids"].device == model.device
            return super().training_step(model, inputs, *more)

    AcceleratorState._reset_state(reset_partial_state=True)  # it keeps a process's first precision
    torch.manual_seed(0)
    sizes = {"hidden_size": 16, "intermediate_size": 16, "num_attention_heads": 1, "vocab_size": 8}
    llama = transformers.LlamaForCausalLM(transformers.LlamaConfig(num_hidden_layers=1, **sizes))
    arguments = transformers.TrainingArguments(
        str(folder),
        per_device_train_batch_size=2,
        gradient_accumulation_steps=2,
        save_strategy="no",
        dataloader_pin_memory=False,
        disable_tqdm=True,
        **{precision: True, "max_steps": 1, **settings},
    )
    return PeekingTrainer(get_peft_model(llama, LoraConfig(r=2)), arguments, train_dataset=_ROWS)


def _list_precisions(stage: Stage) -> tuple[str, ...]:
    if stage.kind != "cuda":
        return ("bf16",)
    return ("bf16", "fp16") if stage.precision.dtype == torch.bfloat16 else ("fp16",)


def train_a_script(stage: Stage) -> None:
    # accelerate would find the private backend, which the simulation needs for its device guard.
    with patch.object(
        torch.accelerator, "current_accelerator", return_value=torch.device(stage.kind)
    ):
        _train(stage)


def _train(stage: Stage) -> None:
    for precision in _list_precisions(stage):
        folder = stage.folder / precision
        trainer = _make_trainer(folder, precision)
        assert trainer.model.device.type == stage.kind
        with deal(folder, range(1), range(1, 4)) as dealer:
            psyche_p2p.attach(trainer)
            trainer.train()
        ids_bt = torch.tensor([row["input_ids"] for row in _ROWS]).to(stage.kind)
        trainer.model(input_ids=ids_bt, labels=ids_bt).loss.backward()
        dealer.expect_gradient_of(trainer.model)


def exchange_weights(stage: Stage) -> None:
    """Two Trainers with bf16 weights, in which small corrections round away; and fp16's scaler."""

    def make(folder: Path, precision: str) -> Any:
        trainer = _make_trainer(folder, precision, max_steps=12, learning_rate=0.01)
        if precision == "bf16":
            trainer.model.bfloat16()
        return trainer

    def train(trainer: Any, place: dict[str, Any]) -> None:
        psyche_p2p.attach(trainer, **place)
        trainer.train()

    def measure_loss(trainer: Any) -> float:
        ids_bt = torch.tensor([row["input_ids"] for row in _ROWS]).to(stage.kind)
        return float(trainer.model(input_ids=ids_bt, labels=ids_bt).loss.detach())

    device = torch.device(stage.kind)
    with patch.object(torch.accelerator, "current_accelerator", return_value=device):
        for precision in _list_precisions(stage):
            folder = stage.folder / precision
            alone, *pair = (make(folder, precision) for _ in range(3))
            before = measure_loss(alone)
            alone.train()
            for outcome in Group(folder, (2, 2)).play(*(partial(train, each) for each in pair)):
                outcome.result()
            assert all(map(torch.equal, *(trainer.model.parameters() for trainer in pair)))
            assert before - measure_loss(pair[0]) > 0.7 * (before - measure_loss(alone)) > 0
