"""A Trainer whose steps are sleeps, and whose weights take a random walk. It knows no workers.

    paced_script.py MILLIONS STEP_S STEPS

It writes to `steps.json` when its first pass began, and when each step ended.
"""

from __future__ import annotations

import json
import sys
import time
from pathlib import Path
from typing import Any

import torch
import transformers
from torch import Tensor, nn

_SHAPE = (400, 1024)
_MOVED_TENSORS = 7
"""In each step. That takes a CPU about as long as a GPU needs for all, and a round moves all."""


class _Model(nn.Module):
    def __init__(self, millions: float, step_s: float) -> None:
        super().__init__()
        count = round(1e6 * millions / _SHAPE[0] / _SHAPE[1])
        self.bias = nn.Parameter(torch.zeros(1))
        self.matrices = nn.ParameterList(torch.ones(_SHAPE) for _ in range(count))
        self._step_s = step_s
        self.began_s: float | None = None

    def forward(self, x: Tensor) -> dict[str, Tensor]:
        self.began_s = self.began_s or time.monotonic()
        time.sleep(self._step_s)
        return {"loss": (self.bias - x).square().mean()}


class _Clock(transformers.TrainerCallback):  # type: ignore[misc]
    def __init__(self) -> None:
        self.times_s: list[float] = []

    def on_step_end(self, *_: Any, **__: Any) -> None:
        self.times_s.append(time.monotonic())


def main(millions: str, step_s: str, steps: str) -> None:
    model = _Model(float(millions), float(step_s))
    noise = torch.randn(8 * _SHAPE[0], _SHAPE[1])
    adamw = torch.optim.AdamW(model.parameters())

    def move(*_: object) -> None:
        for index in torch.randperm(len(model.matrices))[:_MOVED_TENSORS].tolist():
            first = int(torch.randint(len(noise) - _SHAPE[0], ()))
            rate = adamw.param_groups[0]["lr"]
            model.matrices[index].data.add_(noise[first : first + _SHAPE[0]], alpha=rate)

    adamw.register_step_post_hook(move)
    args = transformers.TrainingArguments(
        "out", max_steps=int(steps), save_strategy="no", disable_tqdm=True, use_cpu=True
    )
    clock = _Clock()
    rows = [{"x": x} for x in torch.rand(4096, 1)]
    transformers.Trainer(
        model, args, train_dataset=rows, optimizers=(adamw, None), callbacks=[clock]
    ).train()
    Path("steps.json").write_text(json.dumps([model.began_s, *clock.times_s]))


if __name__ == "__main__":
    main(*sys.argv[1:])
