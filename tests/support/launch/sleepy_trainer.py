"""A tiny Trainer with dropout. As a script, it trains with simulated compute until `finish`."""

from __future__ import annotations

import time
from pathlib import Path
from typing import Any

import torch
from torch import Tensor, nn
from transformers import Trainer, TrainerCallback, TrainingArguments, set_seed


class _Model(nn.Module):
    def __init__(self, row_s: float) -> None:
        super().__init__()
        self.layers = nn.Sequential(nn.Linear(4, 16), nn.Dropout(0.1), nn.Linear(16, 1))
        self.row_s = row_s

    def forward(self, inputs: Tensor, labels: Tensor) -> dict[str, Tensor]:
        time.sleep(self.row_s * len(inputs))
        return {"loss": (self.layers(inputs).squeeze(1) - labels).square().mean()}


def make_trainer(folder: Path, row_s: float = 0.0, **changes: Any) -> Any:
    """Return a trainer of 12 steps, of which 5 make an epoch."""
    set_seed(0)
    rows = [{"inputs": inputs, "labels": inputs.sum()} for inputs in torch.randn(80, 4)]
    settings = {
        "max_steps": 12,
        "per_device_train_batch_size": 4,
        "gradient_accumulation_steps": 4,
        "learning_rate": 0.01,
        "use_cpu": True,
        "disable_tqdm": True,
    }
    args = TrainingArguments(str(folder), **settings | changes)
    return Trainer(_Model(row_s), args, train_dataset=rows)


class _StopWhenTold(TrainerCallback):  # type: ignore[misc]
    def on_step_end(self, _args: Any, _state: Any, control: Any, **_: Any) -> None:
        control.should_training_stop = Path("finish").exists()


if __name__ == "__main__":
    trainer = make_trainer(Path("out"), 0.05, max_steps=10_000, dataloader_num_workers=1)
    trainer.add_callback(_StopWhenTold)
    trainer.train()
    trainer.save_model()
