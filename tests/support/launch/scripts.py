"""The data for the scripts that TRL ships, and checks of their runs."""

from __future__ import annotations

import random
from pathlib import Path
from typing import Any

import psutil
import torch
from lab.scripts.machines import WATCHED, Machines, Script
from lab.text import read_speeches

from tests.support.model.chat_model import write_chat_model, write_rows

_REWARD = """
def count_e(completions, **_):
    return [float(text.count("e") + text.count(" ")) for text in completions]
"""
SFT = (
    "--max_length 32 --use_peft --optim paged_adamw_8bit "
    "--per_device_train_batch_size 4 --gradient_accumulation_steps 4"
)


class Recipes:
    """A tiny model and English rows in a directory, and the command lines of TRL's scripts."""

    def __init__(self, root: Path) -> None:
        text = " ".join(read_speeches(range(1950, 2000)).decode().split())
        # The beginnings differ, so that a row can be told by its tokens even if it is cut short.
        by_beginning = {line[:20]: line[:90] for line in text.split(". ") if len(line) > 60}
        self.sentences = sorted(by_beginning.values())
        random.Random(0).shuffle(self.sentences)
        self._root = root
        self._model = write_chat_model(root / "model")

    def make_rows(self, script: str, rows: slice) -> list[dict[str, Any]]:
        lines = self.sentences[rows]
        if script in ("dpo", "reward"):
            return [{"chosen": s[:40], "rejected": s[:40].upper()} | _prompt(script) for s in lines]
        if script == "kto":
            return [
                {"prompt": s[:20] + ":", "completion": " " + s[20:40], "label": i % 2 == 0}
                for i, s in enumerate(lines)
            ]
        return [{"prompt": s[:30]} if script == "grpo" else {"text": s} for s in lines]

    def list_arguments(self, script: str, rows: slice, flags: str) -> list[str]:
        """Return a script's own arguments: those of its README, but for a CPU and a tiny model."""
        data = self._root / f"{script}-{rows.start}-{rows.stop}"
        write_rows(data / "train.jsonl", self.make_rows(script, rows))
        write_rows(data / "test.jsonl", self.make_rows(script, slice(-40, None)))
        return (
            f"--model_name_or_path {self._model} --dataset_name {data} --output_dir out "
            "--use_cpu --bf16 false --gradient_checkpointing false --disable_tqdm true "
            f"--learning_rate 3e-3 --num_train_epochs 1 {flags}"
        ).split()

    def watch(self, script: str, rows: slice, flags: str, row_s: float = 0.0) -> list[object]:
        """Return the words that run one of TRL's scripts, and record its steps."""
        return [WATCHED, row_s, f"trl.scripts.{script}", *self.list_arguments(script, rows, flags)]

    def write_reward(self, machine: str) -> None:
        (self._root / machine).mkdir(exist_ok=True)
        (self._root / machine / "rewards.py").write_text(_REWARD)

    @torch.no_grad()
    def measure_loss(self, script: Script, rows: slice = slice(-200, None)) -> float:
        """Return the loss of the model that a script has saved, by default on held-out rows."""
        from transformers import AutoModelForCausalLM, AutoTokenizer

        model = AutoModelForCausalLM.from_pretrained(script.folder / "out")
        tokenizer = AutoTokenizer.from_pretrained(self._model)
        batch = tokenizer(
            self.sentences[rows], max_length=32, truncation=True, padding=True, return_tensors="pt"
        )
        labels_bt = batch.input_ids.masked_fill(batch.attention_mask == 0, -100)
        return float(model(input_ids=batch.input_ids, labels=labels_bt).loss)


def _prompt(script: str) -> dict[str, str]:
    return {"prompt": "Say:"} if script == "dpo" else {}


def join_late(machines: Machines, folder: Path, words: list[object]) -> tuple[Script, Script]:
    """Start a host alone, and a worker that enters after a few steps, however slowly it loads."""
    (folder / "host").mkdir(exist_ok=True)
    (hold := folder / "host" / "hold").touch()
    host = machines.launch("host", *words)
    worker = machines.launch("worker", "--join", host.code, *words)
    host.wait_for_steps(2)
    host.read("worker has joined")
    hold.unlink()
    return host, worker


def cut_power(script: Script) -> None:
    """Kill a script with all its processes, so that nothing announces its end."""
    for process in (*psutil.Process(script.process.pid).children(recursive=True), script.process):
        process.kill()


def read_weights(script: Script) -> bytes:
    (path,) = (script.folder / "out").glob("*.safetensors")
    return path.read_bytes()
