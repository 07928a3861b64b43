"""The parts that check the recipes of fine-tuning, in one process and without a clock."""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

import click
import torch
from peft import set_peft_model_state_dict
from tokenizers import Tokenizer

from lab.bench.figures import (
    Figure,
    Result,
    print_figures,
    remember,
    seed_option,
    shared_options,
)
from lab.bench.network import bench_folder
from lab.bench.speedup import contest, peft_alone
from lab.bench.speedup.finetune import MODEL, RANK, make_job, measure_loss
from lab.simulate_training import Setting, Simulation
from lab.text import make_samples, read_speeches
from psyche_p2p.common.errors import ExitCode
from psyche_p2p.config import LoRAConfig
from psyche_p2p.config.load import with_changes
from psyche_p2p.data.tokens import READ_ONLY
from psyche_p2p.model.checkpoint.base_model import describe_base
from psyche_p2p.model.checkpoint.pretrained import find_model
from psyche_p2p.model.checkpoint.reader import open_checkpoint
from psyche_p2p.runs.creation.defaults import LORA_OPTIMIZER, with_default_rate
from psyche_p2p.runs.creation.request import Choices

MAX_DISTANCE, MIN_RATE_SHARE = 0.003, 0.9
AS_DDP = {"optimizer.bits": 8, "optimizer.overlap": False, "optimizer.max_grad_norm": 0.0}
_MODELS = (MODEL, "distilbert/distilgpt2")
_YEARS = range(2009, 2021)
_LENGTH, _HELDOUT_SAMPLES, _ROUNDS = 64, 32, 96
_LORA_RATES = (2e-4, 5e-4, 1.25e-3, 3e-3)


def make_lora_setting(
    base: Path, tokens: Any, batches: tuple[int, ...], rounds: int, changes: Mapping[str, Any]
) -> Setting:
    """Return a LoRA run of a pretrained model, with the default optimizer and learning rate."""
    checkpoint = open_checkpoint(base)
    lora = LoRAConfig(rank=RANK, alpha=2 * RANK, files=describe_base(checkpoint))
    model = checkpoint.config.model_copy(update={"lora": lora, "max_tier": 0})
    config = contest.make_config(model, _LENGTH, rounds * sum(batches), 0, {})
    changes = {"optimizer.name": LORA_OPTIMIZER, "data.heldout_fraction": 0.05, **changes}
    config = with_changes(config, changes)
    config = with_default_rate(config, Choices(changes=changes), is_pretrained=True)
    samples = make_samples(tokens, config.data)
    return Setting(config, samples, batches, pretrained=checkpoint.read_state())


def compare_with_peft(setting: Setting, base: Path) -> Result:
    """Train the peers and peft from the same adapters, and return the losses that peft measures."""
    job = make_job(setting, base)
    rival = peft_alone.add_adapters(job)
    heldout_bt = torch.from_numpy(setting.samples.heldout_samples(0, _HELDOUT_SAMPLES))

    def measure(model: torch.nn.Module) -> float:
        adapters = {f"base_model.model.{name}": value for name, value in model.named_parameters()}
        set_peft_model_state_dict(rival, adapters)
        return measure_loss(rival, heldout_bt)

    losses = {"peers": measure(Simulation(setting).run()), "before": measure(setting.make_model())}
    peft_alone.train(rival, job)
    return losses | {"peft": measure_loss(rival, heldout_bt)}


def _encode_speeches(base: Path) -> list[int]:
    tokenizer = Tokenizer.from_file(str(base / "tokenizer.json"))
    return list(tokenizer.encode(read_speeches(_YEARS).decode()).ids)


def _encode_chats(base: Path) -> list[int]:
    """Make chats of the addresses' sentences, in turns; only the assistant's are predicted."""
    tokenizer, tokens = Tokenizer.from_file(str(base / "tokenizer.json")), list[int]()
    for turn, sentence in enumerate(re.split(r"(?<=\.)\s+", read_speeches(_YEARS).decode())):
        role, mask = ("assistant", 0) if turn % 2 else ("user", READ_ONLY)
        tokens += [token + READ_ONLY for token in tokenizer.encode(f"<|im_start|>{role}\n").ids]
        tokens += [token + mask for token in tokenizer.encode(f"{sentence}<|im_end|>\n").ids]
    return tokens


def _seeded(seed: int) -> dict[str, Any]:
    return {"run.seed": seed, "data.shuffle_seed": seed}


@click.command(epilog="Example: tools/bench speedup parity --check")
@seed_option
@shared_options
def parity(seed: int, quick: bool, keep: Path | None, as_json: bool, check: bool) -> ExitCode:
    """Check that three unequal peers follow peft with `torch.optim.AdamW`.

    They train LoRA adapters of SmolLM2-135M on masked chats, at 8 bits, without overlap or
    clipping, for 24 rounds; with --quick, for 8.
    """
    torch.set_num_threads(1)
    base, rounds = find_model(MODEL), 8 if quick else 24

    def run() -> Result:
        changes = AS_DDP | _seeded(seed)
        return compare_with_peft(
            make_lora_setting(base, _encode_chats(base), (3, 2, 1), rounds, changes), base
        )

    with bench_folder(keep) as folder:
        losses = remember(folder, f"parity-{rounds}-{seed}", run)
    figures = [Figure(name, loss, "nats") for name, loss in losses.items()]
    distance = Figure("distance", abs(losses["peers"] - losses["peft"]), "nats", most=MAX_DISTANCE)
    return print_figures("speedup.parity", [*figures, distance], as_json, check)


@click.command(epilog="Example: tools/bench speedup lora-rate --check")
@seed_option
@shared_options
def lora_rate(seed: int, quick: bool, keep: Path | None, as_json: bool, check: bool) -> ExitCode:
    """Check that the default learning rate of LoRA gains 90% of what the best one does.

    SmolLM2-135M and distilgpt2 train for 96 rounds of 2 x 64 tokens; with --quick, only distilgpt2.
    Peers have no LoRA for the latter, so peft trains both: `parity` checks that peers follow it.
    """
    torch.set_num_threads(1)
    with bench_folder(keep) as folder:
        models = _MODELS[1:] if quick else _MODELS
        figures = (figure for model in models for figure in _sweep_lora(model, seed, folder))
        return print_figures("speedup.lora_rate", figures, as_json, check)


def _sweep_lora(model: str, seed: int, folder: Path) -> Iterator[Figure]:
    base, name = find_model(model), Path(model).name
    setting = make_lora_setting(base, _encode_speeches(base), (2,), _ROUNDS, _seeded(seed))
    default = setting.config.schedule.learning_rate
    rates = sorted({default, *_LORA_RATES})
    gains = _sweep(setting, rates, base, folder, f"{name}-{seed}")
    yield from (Figure(f"{name}.{rate:g}.gain", gain, "nats") for rate, gain in gains.items())
    yield Figure(f"{name}.share", gains[default] / max(gains.values()), least=MIN_RATE_SHARE)


def _train_peft(base: Path, setting: Setting, *, trains: bool) -> float:
    model = peft_alone.add_adapters(job := make_job(setting, base))
    if trains:
        peft_alone.train(model, job)
    heldout_bt = torch.from_numpy(setting.samples.heldout_samples(0, _HELDOUT_SAMPLES))
    return measure_loss(model, heldout_bt)


def _sweep(
    setting: Setting, rates: Sequence[float], base: Path, folder: Path, name: str
) -> dict[float, float]:
    """Return the fall of the held-out loss at each learning rate."""

    def measure(rate: float) -> Result:
        config = with_changes(setting.config, {"schedule.learning_rate": rate} if rate else {})
        return {"loss": _train_peft(base, replace(setting, config=config), trains=bool(rate))}

    losses = {
        r: remember(folder, f"{name}-{r:g}", partial(measure, r))["loss"] for r in (0, *rates)
    }
    return {rate: losses[0] - losses[rate] for rate in rates}
