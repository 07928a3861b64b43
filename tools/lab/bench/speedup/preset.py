"""Compare the recipe of fineweb-124m with an untuned one, at equal estimated time.

A model of 640k parameters with the preset's proportions learns the State of the Union addresses on
eight peers in one process, with the package's optimizer, 2-bit updates and sharded sums. The
untuned recipe has a learning rate of 1.7e-3, twice the batch size, and neither weight decay nor
QK-norm. The smaller batch needs more exchanges, so the preset's recipe gets fewer tokens.

Learning rates and initial weights are scaled by the square root of the ratio of the widths. The
weight decay stays the preset's, as `run create` would leave it for so short a run.

Six of the eight peers then become helpers, which train a half or a quarter of each FFN. Their share
is the part of the gain in held-out loss that they would give as full peers.

This takes about 25 CPU minutes. --quick compares the recipes on one seed and a third of the tokens.
"""

import math
from collections.abc import Iterator
from dataclasses import dataclass, replace
from pathlib import Path

import click
import torch

from lab.bench.figures import (
    Figure,
    RegressionBaseline,
    Result,
    print_figures,
    remember,
    shared_options,
)
from lab.bench.network import bench_folder
from lab.bench.speedup.contest import make_config
from lab.simulate_training import Setting, Simulation
from lab.text import make_samples, tokenize_speeches
from psyche_p2p.common.errors import ExitCode
from psyche_p2p.config import load_run_config

_LENGTH = 32
_SHAPE = {
    "vocab_size": 2048,
    "hidden_size": 96,
    "intermediate_size": 256,
    "num_layers": 4,
    "num_attention_heads": 3,
    "num_key_value_heads": 3,
    "max_seq_len": _LENGTH,
}
_PRESET = load_run_config(Path("fineweb-124m"))
_TOKENS_IN_EQUAL_TIME = 0.81
"""Eight RTX 4090s at 20 Mbit/s need an estimated 6.7 hours with that batch, and 5.4 with 4.2M."""
_LOCAL_STEPS = 8
_GROUP_SIZE = 4
_HELDOUT_SAMPLES = 2048


@dataclass(frozen=True, slots=True)
class Arm:
    """One run. Its learning rate is that at the preset's size."""

    name: str
    architecture: str
    learning_rate: float
    weight_decay: float
    batch: int
    """Each peer's samples in a step."""
    rounds: int
    helper_percents: tuple[int, ...] = (0,) * 8
    """The percentage of each FFN that each peer trains as a helper; 0 for a full peer."""


UNTUNED = Arm("untuned", "llama", learning_rate=1.7e-3, weight_decay=0.0, batch=24, rounds=48)
TUNED = Arm(
    "tuned",
    _PRESET.model.architecture,
    _PRESET.schedule.learning_rate,
    _PRESET.optimizer.weight_decay,
    batch=UNTUNED.batch // 2,
    rounds=math.floor(2 * UNTUNED.rounds * _TOKENS_IN_EQUAL_TIME),
)
HELPERS = replace(TUNED, name="helpers", helper_percents=(0, 0, 50, 50, 50, 25, 25, 25))
TWO_PEERS = replace(TUNED, name="two_peers", helper_percents=(0, 0))


def make_setting(arm: Arm, seed: int, folder: Path) -> Setting:
    """Scale a run down to the small model."""
    scale = math.sqrt(_PRESET.model.hidden_size / _SHAPE["hidden_size"])
    model = _PRESET.model.model_copy(update=_SHAPE)
    peers = len(arm.helper_percents)
    batches = (_LOCAL_STEPS * arm.batch,) * peers
    samples = arm.rounds * sum(batches)
    warmup_share = _PRESET.schedule.warmup_tokens / _PRESET.run.total_tokens
    changes = {
        "model.architecture": arm.architecture,
        "model.init_std": model.init_std * scale,
        "optimizer.local_steps": _LOCAL_STEPS,
        "optimizer.weight_decay": arm.weight_decay,
        "schedule.kind": "linear",
        "schedule.final_ratio": 0.0,
        "schedule.learning_rate": arm.learning_rate * scale,
        "schedule.warmup_tokens": round(warmup_share * samples * _LENGTH),
    }
    config = make_config(model, _LENGTH, samples, seed, changes)
    text = make_samples(tokenize_speeches(model.vocab_size, folder), config.data)
    groups = max(1, peers // _GROUP_SIZE)
    return Setting(config, text, batches, groups=groups, helper_percents=arm.helper_percents)


def train(arm: Arm, seed: int, folder: Path) -> float:
    """Return a run's held-out loss, which is computed once and saved in `folder`."""

    def compute() -> Result:
        setting = make_setting(arm, seed, folder)
        return {"loss": setting.measure(Simulation(setting).run(), _HELDOUT_SAMPLES)[0]}

    return remember(folder, f"preset-{arm.name}-{seed}", compute)["loss"]


def list_figures(seed: int, folder: Path, *, quick: bool) -> Iterator[Figure]:
    """Yield the gain of the preset's recipe on one seed, and the share of its helpers."""
    arms = [UNTUNED, TUNED]
    if quick:
        arms = [replace(arm, name=f"{arm.name}_quick", batch=arm.batch // 3) for arm in arms]
    untuned, tuned = (train(arm, seed, folder) for arm in arms)
    yield Figure(f"seed{seed}.gain", untuned - tuned, "nats", least=RegressionBaseline(0.041).least)
    if quick:
        return
    two_peers = train(TWO_PEERS, seed, folder)
    share = (two_peers - train(HELPERS, seed, folder)) / (two_peers - tuned)
    yield Figure(f"seed{seed}.helpers.share", share, least=0.75)


@click.command(help=__doc__, epilog="Example: tools/bench speedup preset --quick --check")
@click.option(
    "--seed", type=click.IntRange(0), default=2, show_default=True, help="The first of two seeds."
)
@shared_options
def preset(seed: int, quick: bool, keep: Path | None, as_json: bool, check: bool) -> ExitCode:
    torch.set_num_threads(1)
    seeds = [seed] if quick else [seed, seed + 1]
    with bench_folder(keep) as folder:
        figures = (figure for each in seeds for figure in list_figures(each, folder, quick=quick))
        return print_figures("speedup.preset", figures, as_json, check)
