"""Compare a trainer's tokens per CPU second with a plain loop of transformers and AdamW.

    psyche-peer run create --from HuggingFaceTB/SmolLM2-135M-Instruct --data docs --out my-run
    tools/bench speed my-run

Both take turns on the same samples, one at a time, in float32 on one thread; a LoRA run is compared
with peft. The trainer's round has one step, and includes encoding, applying and hashing its
update. Neither side evaluates, and each has a warm-up turn. With --samples, a turn has fewer
samples than the run's batch, and the gradients' time is scaled to the batch. With `--check`, the
exit code is 11 if the ratio is below 1 for LoRA, or below 0.9 for all weights.
"""

from __future__ import annotations

import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

import click
import torch
from torch import Tensor

from lab.bench.network import bench_folder
from lab.bench.report import check_bounds, check_option, report
from lab.trainer.commands import make_apply, make_train
from psyche_p2p.cli.options import PATH
from psyche_p2p.common.errors import ExitCode
from psyche_p2p.common.ids import BatchInterval
from psyche_p2p.config import RunConfig, canonical_bytes, load_run_config
from psyche_p2p.config.schema import MAX_BLOB_BYTES
from psyche_p2p.coordinator.state.schedule import learning_rate_to_bits
from psyche_p2p.crypto.identity import Identity
from psyche_p2p.model.nn.loss import split_tokens
from psyche_p2p.model.nn.precision import Precision
from psyche_p2p.node.options import BASE_FOLDER, CHECKPOINT_FOLDER, RUN_FILE, TOKENS_FOLDER
from psyche_p2p.training.devices.memory import share_one_heap
from psyche_p2p.training.gradients import GradientAccumulator
from psyche_p2p.training.ipc.messages import Setup
from psyche_p2p.training.state import TrainingState, open_training_state
from psyche_p2p.training.trainer import Trainer

_MIN_LORA_RATIO, _MIN_FULL_RATIO = 1.0, 0.9
Turn = Callable[[int, BatchInterval], tuple[float, float]]
"""Trains a round on a batch; returns the CPU seconds of its gradients, and of all of it."""


@click.command(help=__doc__, epilog="Example: tools/bench speed my-run --samples 2")
@click.argument("run", type=PATH)
@click.option("--samples", type=click.IntRange(1), help="Per turn.  [default: the run's batch]")
@click.option("--turns", type=click.IntRange(1), default=2, show_default=True)
@check_option
def bench(run: Path, samples: int | None, turns: int, check: bool) -> ExitCode:
    share_one_heap()  # as in a trainer process; the plain loop gains from it too
    config = load_run_config(run / RUN_FILE)
    batch, is_lora = config.rounds.global_batch_size, bool(config.model.lora.rank)
    count, model = samples or batch, run / (BASE_FOLDER if is_lora else CHECKPOINT_FOLDER)
    with bench_folder(None) as folder:
        setup = Setup(
            canonical_bytes(config).decode(),
            str(folder),
            MAX_BLOB_BYTES,
            Identity.generate().peer_id,
            tier=0,
            device="cpu",
            threads=1,
            micro_batch=1,
            data_dir=run / TOKENS_FOLDER,
            checkpoint=None if is_lora else model,
            base=str(model) if is_lora else "",
        )
        state = open_training_state(setup)
        sides = {"trainer": _open_trainer(state), "plain": _open_plain(config, model, state)}
        seconds = {name: [0.0, 0.0] for name in sides}
        for take_turn in sides.values():  # a first turn grows the heap, and allocates state
            take_turn(0, BatchInterval(0, 1))
        for index in range(1, turns + 1):
            for name, take_turn in sides.items():
                gradients_s, all_s = take_turn(
                    index, BatchInterval(index * count, (index + 1) * count)
                )
                seconds[name][0] += gradients_s / count / turns
                seconds[name][1] += (all_s - gradients_s) / turns
    speeds = {}
    for name, (sample_s, step_s) in seconds.items():
        speeds[name] = batch * config.data.sequence_length / (batch * sample_s + step_s)
        parts = {"sample_s": round(sample_s, 2), "step_s": round(step_s, 2)}
        report(f"speed.{name}", round(speeds[name], 1), "tokens per CPU second", **parts)
    shape = {"batch": batch, "length": config.data.sequence_length, "timed": count * turns}
    ratio = speeds["trainer"] / speeds["plain"]
    report("speed.ratio", round(ratio, 3), "", **shape)
    least = _MIN_LORA_RATIO if is_lora else _MIN_FULL_RATIO
    return check_bounds({"speed.ratio": ratio >= least}, check)


class _TimedGradients(GradientAccumulator):
    seconds = 0.0

    def compute(self, *arguments: Any, **named: Any) -> float:
        began_s = time.process_time()
        loss = super().compute(*arguments, **named)
        self.seconds += time.process_time() - began_s
        return loss


def _open_trainer(state: TrainingState) -> Turn:
    config, rate = state.config, learning_rate_to_bits(state.config.schedule.learning_rate)
    gradients = _TimedGradients(config, state.model, 1, print, Precision.FLOAT32)
    trainer, state.working.dtype = Trainer(state, lambda _: None, gradients), torch.float32

    def take_turn(index: int, batch: BatchInterval) -> tuple[float, float]:
        began_s, gradients.seconds = time.process_time(), 0.0
        made = trainer.train(make_train(index, batch.start, batch.end, rate))
        trainer.apply(make_apply(index, (made.commitment.blob_hash,), rate))
        return gradients.seconds, time.process_time() - began_s

    return take_turn


def _open_plain(config: RunConfig, folder: Path, state: TrainingState) -> Turn:
    from peft import LoraConfig, get_peft_model  # seconds, which --help need not wait for
    from transformers import AutoModelForCausalLM

    model: Any = AutoModelForCausalLM.from_pretrained(str(folder), dtype=torch.float32)
    if rank := config.model.lora.rank:
        model = get_peft_model(model, LoraConfig(r=rank, target_modules="all-linear"))
    parameters = [parameter for parameter in model.parameters() if parameter.requires_grad]
    optimizer = torch.optim.AdamW(parameters, lr=1e-4, fused=True)  # as transformers' Trainer

    def backpropagate(sample_1t: Tensor) -> None:
        inputs_1t, targets_1t = split_tokens(sample_1t)
        named = {"labels": targets_1t, "shift_labels": targets_1t, "use_cache": False}
        model(input_ids=inputs_1t, **named).loss.backward()

    def take_turn(_index: int, batch: BatchInterval) -> tuple[float, float]:
        began_s = time.process_time()
        for sample_1t in torch.split(torch.as_tensor(state.samples.train_samples(batch)), 1):
            backpropagate(sample_1t)
        gradients_s = time.process_time() - began_s
        torch.nn.utils.clip_grad_norm_(parameters, 1.0)
        optimizer.step()
        optimizer.zero_grad()
        return gradients_s, time.process_time() - began_s

    return take_turn
