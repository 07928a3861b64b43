"""Compare tier mixes with and without the suffix gate, distillation and helper mode.

Peers run in one process, with `muloco`, on the State of the Union addresses since
1946. They start from scratch, or from a model pretrained on the earlier addresses. Arms are paired
by seed: those of three peers read the same batches. Runs that are already in FOLDER are skipped,
so an interrupted comparison resumes.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from functools import partial
from itertools import product
from pathlib import Path
from statistics import mean, stdev
from typing import Any

import click
import numpy as np
import torch
from torch import Tensor

from lab.bench.figures import Result, remember
from lab.bench.report import report
from lab.bench.speedup.contest import make_config
from lab.simulate_training import Setting, Simulation, train_dense
from lab.text import make_samples, read_speeches
from psyche_p2p.cli.options import PATH
from psyche_p2p.config import ModelConfig
from psyche_p2p.model.checkpoint.pretrained import sort_ffn_by_importance

_MODEL = ModelConfig(
    vocab_size=256,
    hidden_size=32,
    intermediate_size=128,
    num_layers=2,
    num_attention_heads=2,
    num_key_value_heads=2,
    max_seq_len=64,
    max_tier=2,
)
_EARLIER, _LATER = range(1946), range(1946, 10_000)
_LEARNING_RATES = {"scratch": 1.2e-2, "pretrained": 3e-3}
_BATCH, _PRETRAINING_STEPS_A_ROUND = 32, 20
_PHASE_A_SHARE, _RAMP_SHARE = 0.2, 0.3
_OPTIONS = ("", "+gate", "+kd", "+gate+kd", "+helper")
ARMS = (
    "0",
    "0,0,0",
    *(mix + option for mix in ("0,1,1", "0,2,2") for option in _OPTIONS),
    "0,1,1+gate+scalar",
)


def make_setting(arm: str, start: str, seed: int, rounds: int) -> Setting:
    """Build the settings of an arm: its peers' tiers, and options after plus signs."""
    mix, *options = arm.split("+")
    tiers = tuple(map(int, mix.split(",")))
    changes = {
        "schedule.learning_rate": _LEARNING_RATES[start],
        "model.learned_gate_tier": max(tiers) if "scalar" in options else 0,
        "distillation.enabled": "kd" in options,
        "distillation.suffix_gate.enabled": "gate" in options,
        "distillation.suffix_gate.prefix_tier": max(1, *tiers),
    }
    if {"kd", "gate"} & set(options):
        changes["distillation.synergy.phase_a_rounds"] = round(rounds * _PHASE_A_SHARE)
        changes["distillation.synergy.ramp_rounds"] = round(rounds * _RAMP_SHARE)
    setting = _make_run(_LATER, len(tiers), rounds, seed, changes)
    if "helper" in options:
        return replace(setting, helper_percents=tuple(100 >> tier if tier else 0 for tier in tiers))
    return replace(setting, tiers=tiers)


def _make_run(years: range, peers: int, rounds: int, seed: int, changes: dict[str, Any]) -> Setting:
    changes = {"data.heldout_fraction": 0.05, **changes}
    config = make_config(_MODEL, _MODEL.max_seq_len, rounds * peers * _BATCH, seed, changes)
    samples = make_samples(np.frombuffer(read_speeches(years), np.uint8), config.data)
    return Setting(config, samples, (_BATCH,) * peers)


def _pretrain(folder: Path, steps: int) -> dict[str, Tensor]:
    """Train with dense Muon and sort the FFN neurons, as `run create --from` does; cached."""
    path = folder / f"pretrained-{steps}.pt"
    if not path.exists():
        model = train_dense(setting := _make_run(_EARLIER, 1, steps, 0, {}))
        sort_ffn_by_importance(model, torch.from_numpy(setting.samples.heldout_samples(0, 64)))
        torch.save(model.state_dict(), path.with_suffix(".part"))
        path.with_suffix(".part").replace(path)
    return dict(torch.load(path))


def _train(folder: Path, arm: str, start: str, seed: int, rounds: int) -> Result:
    setting = make_setting(arm, start, seed, rounds)
    if start == "pretrained":
        setting = replace(
            setting, pretrained=_pretrain(folder, _PRETRAINING_STEPS_A_ROUND * rounds)
        )
    losses = setting.measure(Simulation(setting).run(), 1024)
    return {f"tier{tier}": loss for tier, loss in enumerate(losses)}


def _run_once(folder: Path, *run: Any) -> Result:
    return remember(folder, "-".join(map(str, run)), partial(_train, folder, *run))


def _summarize(values: Sequence[float]) -> tuple[float, float]:
    """Return the mean and the standard deviation over seeds."""
    return round(mean(values), 4), round(stdev(values), 4) if len(values) > 1 else 0.0


@click.command(help=__doc__, epilog="Example: tools/bench synergy results --arm 0,1,1+gate")
@click.argument("folder", type=PATH)
@click.option(
    "--arm",
    "arms",
    multiple=True,
    type=click.Choice(ARMS),
    help="A variant to train.  [default: all]",
)
@click.option(
    "--start",
    "starts",
    multiple=True,
    type=click.Choice(list(_LEARNING_RATES)),
    help="The weights to start from.",
)
@click.option(
    "--seeds", type=click.IntRange(1), default=3, show_default=True, help="The number of seeds."
)
@click.option(
    "--rounds", type=click.IntRange(4), default=80, show_default=True, help="The number of rounds."
)
def bench(
    folder: Path, arms: tuple[str, ...], starts: tuple[str, ...], seeds: int, rounds: int
) -> None:
    torch.set_num_threads(1)
    folder.mkdir(parents=True, exist_ok=True)
    for start, arm in product(starts or _LEARNING_RATES, arms or ARMS):
        own, plain = (
            [_run_once(folder, name, start, seed, rounds) for seed in range(seeds)]
            for name in (arm, arm.partition("+")[0])
        )
        for tier in own[0]:
            losses, against = ([run[tier] for run in runs] for runs in (own, plain))
            loss, spread = _summarize(losses)
            report(
                f"synergy.{tier}",
                loss,
                "nats",
                spread=spread,
                start=start,
                arm=arm,
                against_plain=_summarize(np.subtract(losses, against).tolist()),
            )
