"""TRL's `GRPOTrainer` on the task of `grpo_task.py`, given a JSON file of `train`'s arguments."""

from __future__ import annotations

import json
import sys
import time
from pathlib import Path
from typing import Any

from datasets import Dataset
from peft import LoraConfig
from transformers import TrainerCallback
from trl import GRPOConfig, GRPOTrainer

from lab.bench.speedup.grpo_task import reward


def train(recipe: dict[str, Any], model: str, rows: list[Any]) -> list[tuple[float, float]]:
    """Return each step's time and mean reward."""
    curve: list[tuple[float, float]] = []

    class Timer(TrainerCallback):  # type: ignore[misc]
        def on_log(self, *_: Any, **given: Any) -> None:
            if "reward" in given["logs"]:
                curve.append((time.time(), float(given["logs"]["reward"])))

    adapters = LoraConfig(r=8, lora_alpha=16, target_modules="all-linear", task_type="CAUSAL_LM")
    settings = GRPOConfig(
        loss_type="dr_grpo",
        scale_rewards="none",
        beta=0.0,
        use_cpu=True,
        bf16=False,  # slower on a CPU without its instructions
        gradient_checkpointing=False,
        lr_scheduler_type="constant",
        logging_steps=1,
        save_strategy="no",
        report_to="none",
        **recipe,
    )
    data = Dataset.from_list(rows)
    GRPOTrainer(model, reward, settings, data, callbacks=[Timer()], peft_config=adapters).train()
    return curve


if __name__ == "__main__":
    job = Path(sys.argv[1])
    job.with_name("curve.json").write_text(json.dumps(train(*json.loads(job.read_text()))))
