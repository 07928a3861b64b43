"""Run a module unchanged, and write down each step of its Trainer in `steps.jsonl`.

    watched.py ROW_S MODULE [ARGUMENT ...]

With ROW_S above 0, each row takes so many seconds longer: a sleep stands in for a slower device.
While there is a file `hold`, the script pauses after its second step.
"""

from __future__ import annotations

import json
import runpy
import sys
import time
from hashlib import sha256
from pathlib import Path
from typing import Any

import transformers

_FIRST_HELD_STEP = 2


def _name_rows(inputs: Any) -> list[str]:
    if isinstance(inputs, list):  # GRPO's prompts, one for each rollout
        return [row["prompt"] for row in inputs]
    ids_bt = next(value for key, value in inputs.items() if key.endswith("input_ids"))
    masks_bt = next(value for key, value in inputs.items() if key.endswith("attention_mask"))
    rows = (ids_t[mask_t.bool()].tolist() for ids_t, mask_t in zip(ids_bt, masks_bt, strict=True))
    return [sha256(repr(row).encode()).hexdigest()[:16] for row in rows]


class _Recorder(transformers.TrainerCallback):  # type: ignore[misc]
    def __init__(self) -> None:
        self.rows: list[str] = []
        self._step = 0
        self._began_s = 0.0

    def on_step_begin(self, _args: Any, state: Any, _control: Any, **_: Any) -> None:
        self.rows = []
        self._step = state.global_step
        self._began_s = time.time()

    def on_pre_optimizer_step(self, *_: Any, **__: Any) -> None:
        _note({"step": self._step, "began_s": self._began_s, "rows": self.rows})

    def on_step_end(self, _args: Any, state: Any, _control: Any, **_: Any) -> None:
        _note({"steps_done": state.global_step, "ended_s": time.time()})
        while state.global_step >= _FIRST_HELD_STEP and Path("hold").exists():
            time.sleep(0.1)


def _note(entry: dict[str, Any]) -> None:
    with Path("steps.jsonl").open("a") as file:
        file.write(json.dumps(entry) + "\n")


def _watch(row_s: float) -> None:
    recorder = _Recorder()
    initialize = transformers.Trainer.__init__
    take_step = transformers.Trainer.training_step
    train = transformers.Trainer.train

    def train_timed(*arguments: Any, **named: Any) -> Any:
        began_s = time.monotonic()
        result = train(*arguments, **named)
        _note({"train_s": time.monotonic() - began_s})
        return result

    def initialize_watched(trainer: Any, *arguments: Any, **named: Any) -> None:
        initialize(trainer, *arguments, **named)
        trainer.add_callback(recorder)

    def take_watched_step(trainer: Any, model: Any, inputs: Any, *more: Any) -> Any:
        rows = _name_rows(inputs)
        if isinstance(inputs, list):  # each micro-batch is handed all of the step's prompts
            recorder.rows = rows
            time.sleep(row_s * trainer.args.train_batch_size)
        else:
            recorder.rows += rows
            time.sleep(row_s * len(rows))
        return take_step(trainer, model, inputs, *more)

    transformers.Trainer.__init__ = initialize_watched
    transformers.Trainer.training_step = take_watched_step
    transformers.Trainer.train = train_timed


if __name__ == "__main__":
    _watch(float(sys.argv.pop(1)))
    runpy.run_module(sys.argv.pop(1), run_name="__main__", alter_sys=True)
