"""Compare tier mixes with and without the suffix gate, distillation and helper mode.

Peers run in one process, with updates one round late, on the State of the Union addresses since
1946. They start from scratch, or from a model pretrained on the earlier addresses. Arms are paired
by seed: a peer reads the same batches in all of them. Runs that are already in FOLDER are skipped,
so an interrupted comparison resumes.
"""

from __future__ import annotations

import json
from collections.abc import Sequence
from dataclasses import replace
from itertools import product
from pathlib import Path
from statistics import mean, stdev
from typing import Any

import click
import numpy as np
import torch
from torch import Tensor

from lab.bench.report import report
from lab.dense import clip_and_step, make_optimizer, set_learning_rate
from lab.mixed.setting import compute_schedule, read_speeches
from lab.simulate_training import Setting, simulate
from psyche_p2p.cli.options import PATH
from psyche_p2p.config import (
    DataConfig,
    DistillationConfig,
    ModelConfig,
    OptimizerConfig,
    ScheduleConfig,
    SuffixGateConfig,
    SynergyConfig,
)
from psyche_p2p.data.manifest import make_manifest
from psyche_p2p.data.samples import TokenSamples
from psyche_p2p.ids import BatchInterval
from psyche_p2p.model.checkpoint.pretrained import sort_ffn_by_importance
from psyche_p2p.model.nn.gradients import accumulate_gradients
from psyche_p2p.model.nn.transformer import initial_model, initial_state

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
_DATA = DataConfig(sequence_length=64, heldout_fraction=0.05)
_EARLIER, _LATER = range(1946), range(1946, 10_000)
_LEARNING_RATES = {"scratch": 1.2e-2, "pretrained": 6e-3}
"""The default of a run, and that of `run create --from` for this width."""
_BATCH, _PEERS, _PRETRAINING_STEPS_A_ROUND = 16, 3, 10
_PHASE_A_SHARE, _RAMP_SHARE = 0.2, 0.3
_HELPER_PERCENTS = {1: 50, 2: 34}
"""By tier: either way a quarter of the full FFN."""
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
    return Setting(
        model=_MODEL.model_copy(update={"learned_gate_tier": max(tiers) * ("scalar" in options)}),
        data=_DATA,
        optimizer=OptimizerConfig(),
        schedule=ScheduleConfig(learning_rate=_LEARNING_RATES[start], warmup_tokens=rounds // 16),
        tiers=tiers,
        steps=rounds,
        delay=1,
        seed=seed,
        samples_per_step=_BATCH,
        heldout_samples=1024,
        helper_percent=_HELPER_PERCENTS[max(tiers)] if "helper" in options else 0,
        batches_a_step=_PEERS,
        distillation=DistillationConfig(
            enabled="kd" in options,
            suffix_gate=SuffixGateConfig(enabled="gate" in options, prefix_tier=max(1, *tiers)),
            synergy=SynergyConfig(
                phase_a_rounds=round(rounds * _PHASE_A_SHARE),
                ramp_rounds=round(rounds * _RAMP_SHARE),
            ),
        ),
        samples=_load_samples(_LATER),
    )


def _load_samples(years: range) -> TokenSamples:
    text = read_speeches(years)
    manifest = make_manifest("bytes", [("speeches", text)])
    return TokenSamples(manifest, np.frombuffer(text, np.uint8), _DATA)


def _pretrain(folder: Path, steps: int) -> dict[str, Tensor]:
    """Train with dense Muon and sort the FFN neurons, as `run create --from` does; cached."""
    path = folder / f"pretrained-{steps}.pt"
    if not path.exists():
        model, samples = initial_model(_MODEL, 0), _load_samples(_EARLIER)
        optimizer = make_optimizer("muon", dict(model.named_parameters()))
        for step in range(steps):
            set_learning_rate(
                optimizer, _LEARNING_RATES["scratch"] * compute_schedule(step / steps)
            )
            batch = BatchInterval(step * _BATCH, (step + 1) * _BATCH)
            model.zero_grad(set_to_none=True)
            accumulate_gradients(model, torch.from_numpy(samples.train_samples(batch)))
            clip_and_step(model, optimizer)
        sort_ffn_by_importance(model, torch.from_numpy(samples.heldout_samples(0, 64)))
        torch.save(model.state_dict(), path.with_suffix(".part"))
        path.with_suffix(".part").replace(path)
    return dict(torch.load(path))


def _run_once(folder: Path, arm: str, start: str, seed: int, rounds: int) -> dict[str, Any]:
    path = folder / f"{start}-{arm}-seed{seed}-rounds{rounds}.json"
    if not path.exists():
        setting = make_setting(arm, start, seed, rounds)
        if start == "pretrained":
            weights = _pretrain(folder, _PRETRAINING_STEPS_A_ROUND * rounds)
            setting = replace(setting, pretrained=initial_state(setting.model, seed) | weights)
        outcome = simulate(setting)[0]
        path.with_suffix(".part").write_text(json.dumps(outcome))
        path.with_suffix(".part").replace(path)
        click.echo(f"{path.stem}: {outcome['heldout']} in {outcome['seconds']} s", err=True)
    return dict(json.loads(path.read_text()))


def _summarize(values: Sequence[float]) -> tuple[float, float]:
    """Return the mean and the standard deviation over seeds."""
    return round(mean(values), 4), round(stdev(values), 4) if len(values) > 1 else 0.0


@click.command(help=__doc__, epilog="Example: tools/bench synergy results --arm 0,1,1+gate")
@click.argument("folder", type=PATH)
@click.option("--arm", "arms", multiple=True, type=click.Choice(ARMS), help="Default: all.")
@click.option("--start", "starts", multiple=True, type=click.Choice(list(_LEARNING_RATES)))
@click.option("--seeds", type=click.IntRange(1), default=3, show_default=True)
@click.option("--rounds", type=click.IntRange(4), default=160, show_default=True)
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
        excluded = sum(sum(outcome["excluded_rounds"]) for outcome in own)
        for tier in own[0]["heldout"]:
            losses, against = ([run["heldout"][tier] for run in runs] for runs in (own, plain))
            loss, spread = _summarize(losses)
            report(
                f"synergy.{tier}",
                loss,
                "nats",
                spread=spread,
                start=start,
                arm=arm,
                against_plain=_summarize(np.subtract(losses, against).tolist()),
                excluded_updates=excluded,
            )
