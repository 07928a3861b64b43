"""Run TRL's own sft.py, unchanged, on two machines and then on one, and compare time and loss.

Each script is pinned to a core with its launcher, and computes for real, so this PC must be idle.
Both sides get the same arguments: LoRA, paged_adamw_8bit, and one epoch of the State of the Union
addresses, in 20 steps of 8 rows with up to 128 tokens. The host waits for the second machine,
which is started when the code appears. The full size takes about ten minutes.
"""

from __future__ import annotations

import json
import random
import shutil
import time
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

import click
import torch
from transformers import AutoModelForCausalLM, AutoTokenizer

from lab.bench.figures import (
    Figure,
    RegressionBaseline,
    Result,
    print_figures,
    remember,
    seed_option,
    shared_options,
)
from lab.bench.network import bench_folder
from lab.bench.speedup.finetune import MODEL, list_cores, pin
from lab.localnet.options import stop_on_signals
from lab.scripts.machines import WATCHED, open_machines
from lab.text import read_speeches
from psyche_p2p.common.errors import ExitCode, LocalError
from psyche_p2p.model.checkpoint.pretrained import find_model

_STEPS = 20
_QUICK_STEPS = 6
_MICRO_BATCH = 4
_ACCUMULATION = 2
_LENGTH = 128
_ROW_WORDS = 100
_HELDOUT_ROWS = 32
_MAX_LOSS_GAP = 0.01
_MAX_CLAIM_ERROR = 0.15
_MIN_SPEEDUP = RegressionBaseline(1.62).least
_PATIENCE_S = 3600.0


@dataclass(frozen=True, slots=True)
class Trial:
    """One comparison, and the directory of its files."""

    folder: Path
    base: Path
    steps: int
    seed: int

    def list_rows(self) -> list[str]:
        """Return the held-out rows, and then those of one epoch."""
        words = read_speeches(range(1988, 2021)).decode().split()
        rows = [" ".join(words[i : i + _ROW_WORDS]) for i in range(0, len(words), _ROW_WORDS)]
        random.Random(self.seed).shuffle(rows)
        return rows[: _HELDOUT_ROWS + self.steps * _MICRO_BATCH * _ACCUMULATION]

    def write_command(self) -> list[object]:
        """Write the data, and return the words that run the script on it."""
        (data := self.folder / "data").mkdir(parents=True, exist_ok=True)
        lines = (json.dumps({"text": row}) + "\n" for row in self.list_rows()[_HELDOUT_ROWS:])
        (data / "train.jsonl").write_text("".join(lines))
        arguments = (
            "--output_dir out --use_cpu --bf16 false --gradient_checkpointing false --use_peft "
            "--num_train_epochs 1 --learning_rate 1e-3 --optim paged_adamw_8bit "
            f"--per_device_train_batch_size {_MICRO_BATCH} --max_length {_LENGTH} "
            f"--gradient_accumulation_steps {_ACCUMULATION} --disable_tqdm true --seed {self.seed}"
        )
        places = ("--model_name_or_path", self.base, "--dataset_name", data)
        return [WATCHED, 0, "trl.scripts.sft", *places, *arguments.split()]


def time_peers(trial: Trial) -> Result:
    words = trial.write_command()
    root = trial.folder / "peers"
    shutil.rmtree(root, ignore_errors=True)
    began_s = time.monotonic()
    with open_machines(root) as machines:
        host = machines.launch("host", "--machines", 2, *words, prefix=pin(0, ()))
        worker = machines.launch("worker", "--join", host.code, *words, prefix=pin(1, ()))
        host.finish(_PATIENCE_S)
        wall_s = time.monotonic() - began_s
        worker.finish()
    adapters = {
        (s.folder / "out" / "adapter_model.safetensors").read_bytes() for s in (host, worker)
    }
    return {
        "wall_s": wall_s,
        "training_s": host.training_s,
        "train_call_s": host.train_call_s,
        "claimed": host.claimed_speedup or 0.0,
        "steps": host.steps_done,
        "adapters": len(adapters),
        "loss": _score(trial, host.folder / "out"),
    }


def time_alone(trial: Trial) -> Result:
    words = trial.write_command()
    shutil.rmtree(trial.folder / "alone", ignore_errors=True)
    began_s = time.monotonic()
    with open_machines(trial.folder) as machines:
        alone = machines.run("alone", *words, prefix=pin(0, ()))
        alone.finish(_PATIENCE_S)
    return {
        "wall_s": time.monotonic() - began_s,
        "training_s": alone.training_s,
        "train_call_s": alone.train_call_s,
        "steps": alone.steps_done,
        "loss": _score(trial, alone.folder / "out"),
        "base_loss": _score(trial, trial.base),
    }


@torch.no_grad()
def _score(trial: Trial, folder: Path) -> float:
    model = AutoModelForCausalLM.from_pretrained(folder, dtype=torch.float32)
    tokenizer = AutoTokenizer.from_pretrained(trial.base)
    total = 0.0
    for row in trial.list_rows()[:_HELDOUT_ROWS]:
        ids_bt = tokenizer(row, max_length=_LENGTH, truncation=True, return_tensors="pt").input_ids
        total += float(model(ids_bt, labels=ids_bt).loss)
    return total / _HELDOUT_ROWS


def compare(peers: Result, alone: Result, *, is_full: bool) -> Iterator[Figure]:
    speedup = alone["training_s"] / peers["training_s"]
    least = _MIN_SPEEDUP if is_full else 1.0
    yield Figure("speedup, first step to last", speedup, least=least)
    yield Figure("speedup, command to exit", alone["wall_s"] / peers["wall_s"])
    of_call = alone["train_call_s"] / peers["train_call_s"]
    yield Figure("speedup of train()", of_call)
    error = _MAX_CLAIM_ERROR * of_call
    yield Figure("the host's claim", peers["claimed"], least=of_call - error, most=of_call + error)
    for side, result in (("single machine", alone), ("two machines", peers)):
        yield Figure(f"{side}, first step to last", result["training_s"], "s")
        yield Figure(f"{side}, command to exit", result["wall_s"], "s")
    yield Figure("held-out loss before", alone["base_loss"])
    yield Figure("held-out loss of a single machine", alone["loss"])
    yield Figure("held-out loss of two machines", peers["loss"], most=alone["loss"] + _MAX_LOSS_GAP)
    yield Figure("steps of two machines", peers["steps"], least=alone["steps"], most=alone["steps"])
    yield Figure("different adapters", peers["adapters"], most=1)


@click.command(help=__doc__, epilog="Example: tools/bench launch sft --check")
@click.option(
    "--from", "model", metavar="MODEL", default=MODEL, show_default=True, help="The base model."
)
@seed_option
@shared_options
def sft(model: str, seed: int, keep: Path | None, **flags: bool) -> ExitCode:
    if len(list_cores()) < 2:
        raise LocalError("pinning two machines takes Linux and two cores", "use another machine")
    stop_on_signals()
    steps = _QUICK_STEPS if flags["quick"] else _STEPS
    with bench_folder(keep) as kept:
        folder = kept.absolute() / f"script-{Path(model).name}-{steps}-steps-seed-{seed}"
        trial = Trial(folder, find_model(model).absolute(), steps, seed)
        peers = remember(folder, "peers", lambda: time_peers(trial))
        alone = remember(folder, "alone", lambda: time_alone(trial))
    figures = compare(peers, alone, is_full=not flags["quick"])
    return print_figures("launch.sft", figures, flags["as_json"], flags["check"])
