"""A user's Trainer on the simulated GPU, alone and with its step divided."""

from __future__ import annotations

from pathlib import Path
from typing import Any
from unittest.mock import patch

import torch

import psyche_p2p
from tests.support.script_node import deal
from tests.support.training.gpu.scenes import Stage

_ROWS = [{"input_ids": [n, n + 1, n + 2], "labels": [n, n + 1, n + 2]} for n in range(4)]


def _make_trainer(folder: Path, precision: str) -> Any:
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
        max_steps=1,
        per_device_train_batch_size=2,
        gradient_accumulation_steps=2,
        save_strategy="no",
        dataloader_pin_memory=False,
        disable_tqdm=True,
        **{precision: True},
    )
    return PeekingTrainer(get_peft_model(llama, LoraConfig(r=2)), arguments, train_dataset=_ROWS)


def train_a_script(stage: Stage) -> None:
    # accelerate would find the private backend, which the simulation needs for its device guard.
    with patch.object(
        torch.accelerator, "current_accelerator", return_value=torch.device(stage.kind)
    ):
        _train(stage)


def _train(stage: Stage) -> None:
    for precision in ("bf16", "fp16") if stage.kind == "cuda" else ("bf16",):
        folder = stage.folder / precision
        trainer = _make_trainer(folder, precision)
        assert trainer.model.device.type == stage.kind
        with deal(folder, range(1), range(1, 4)) as dealer:
            psyche_p2p.attach(trainer)
            trainer.train()
        ids_bt = torch.tensor([row["input_ids"] for row in _ROWS]).to(stage.kind)
        trainer.model(input_ids=ids_bt, labels=ids_bt).loss.backward()
        dealer.expect_gradient_of(trainer.model)
