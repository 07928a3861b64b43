"""Run a module unchanged, and write down each step of its Trainer in `steps.jsonl`.

    watched.py ROW_S MODULE [ARGUMENT ...]

With ROW_S above 0, each row takes so many seconds longer, which simulates a slower device.
While there is a file `hold`, the script pauses after its second step. While there is a file `hang`,
it pauses within a pass.

It adds no callback and keeps no state, since `launch` would spend time on mirroring those.
"""

from __future__ import annotations

import json
import runpy
import sys
import time
from functools import wraps
from hashlib import sha256
from pathlib import Path
from traceback import walk_stack
from typing import Any

from transformers import DefaultFlowCallback, Trainer

_FIRST_HELD_STEP = 2


def _name_rows(trainer: Any, inputs: Any) -> list[str]:
    if isinstance(inputs, list):  # GRPO's prompts, of which a micro-batch is yet to be made
        return ["rollout"] * int(trainer.args.train_batch_size)
    if "advantages" in inputs:
        return ["rollout"] * len(inputs["advantages"])
    ids_bt = next(value for key, value in inputs.items() if key.endswith("input_ids"))
    masks_bt = next(value for key, value in inputs.items() if key.endswith("attention_mask"))
    rows = (ids_t[mask_t.bool()].tolist() for ids_t, mask_t in zip(ids_bt, masks_bt, strict=True))
    return [sha256(repr(row).encode()).hexdigest()[:16] for row in rows]


def _is_check() -> bool:
    """Return True within a pass whose gradient `launch` only compares."""
    return any(
        frame.f_code.co_name == "measure_gradient" for frame, _ in walk_stack(sys._getframe())
    )


def _note(**entry: Any) -> None:
    with Path("steps.jsonl").open("a") as file:
        file.write(json.dumps(entry) + "\n")


def _pause_for(file: str, step: int) -> None:
    if Path(file).exists():
        print(f"{file} after step {step}.", flush=True)
    while Path(file).exists():
        time.sleep(0.1)


def _watch(row_s: float) -> None:
    train = Trainer.train
    take_step = Trainer.training_step
    end_step = DefaultFlowCallback.on_step_end

    @wraps(train)
    def train_timed(trainer: Any, *arguments: Any, **named: Any) -> Any:
        began_s = time.monotonic()
        result = train(trainer, *arguments, **named)
        _note(train_s=time.monotonic() - began_s, steps_done=result.global_step)
        return result

    @wraps(take_step)
    def take_watched_step(trainer: Any, model: Any, inputs: Any, *more: Any) -> Any:
        rows = _name_rows(trainer, inputs)
        if not _is_check():
            _note(step=trainer.state.global_step, began_s=time.time(), rows=rows)
        _pause_for("hang", trainer.state.global_step)
        time.sleep(row_s * len(rows))
        return take_step(trainer, model, inputs, *more)

    @wraps(end_step)
    def end_watched_step(callback: Any, args: Any, state: Any, *more: Any, **named: Any) -> Any:
        _note(steps_done=state.global_step, ended_s=time.time())
        if state.global_step >= _FIRST_HELD_STEP:
            _pause_for("hold", state.global_step)
        return end_step(callback, args, state, *more, **named)

    Trainer.train = train_timed
    Trainer.training_step = take_watched_step
    DefaultFlowCallback.on_step_end = end_watched_step


if __name__ == "__main__":
    _watch(float(sys.argv.pop(1)))
    runpy.run_module(sys.argv.pop(1), run_name="__main__", alter_sys=True)
