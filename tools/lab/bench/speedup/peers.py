"""Measure what more peers gain from the rising outer momentum and the linear decay.

A one-layer Llama of 102k parameters trains for 96 rounds of four local steps in one process, with
the package's optimizer, codec and sharded sums. The rule `default` has the protocol's momentum and
the schedule of llama-100m. The rule `constant` is the baseline: a momentum of 0.6, and a learning
rate that decays to a tenth over the last tenth of the run.

Losses are measured, and figures are the mean of two seeds. A speedup is at equal loss over a single
machine, if exchanges take no time. Learning rates and batch sizes were chosen on seed 0,
and --tune compares them with the neighbouring ones.

This takes about a CPU hour. --quick compares only eight equal peers, on one seed.
"""

import math
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from functools import cached_property
from pathlib import Path
from statistics import fmean
from typing import Any

import click
import torch
from torch import Tensor

from lab.bench.figures import (
    Figure,
    RegressionBaseline,
    Result,
    print_figures,
    remember,
    shared_options,
)
from lab.bench.network import bench_folder
from lab.bench.speedup.contest import Recipe, find_length, make_config
from lab.dense import RIVAL_MUON
from lab.simulate_training import Setting, Simulation, train_dense
from lab.text import make_samples, tokenize_speeches
from psyche_p2p.common.errors import ExitCode
from psyche_p2p.config import ModelConfig
from psyche_p2p.config.optimizers import COARSE_BITS

_LENGTH = 32
MODEL = ModelConfig(
    vocab_size=512,
    hidden_size=64,
    intermediate_size=272,
    num_layers=1,
    num_attention_heads=2,
    num_key_value_heads=2,
    max_seq_len=_LENGTH,
    tie_word_embeddings=True,
    max_tier=0,
)
ROUNDS = 96
_LOCAL_STEPS = 4
_GROUP_SIZE = 4
_HELDOUT_SAMPLES = 2048
_WARMUP_SHARE = 0.02
"""The share of the tokens that warm up, as in llama-100m."""
_TUNING_SEED = 0
_TUNING_FACTOR = 1.5
"""The ratio of neighbouring learning rates."""
_OLDER_TEXT = slice(2_500_000)
_NEWER_TEXT = slice(2_500_000, None)
_ALL_TEXT = slice(None)


@dataclass(frozen=True, slots=True)
class Rule:
    """An outer momentum, a learning rate schedule and a size of updates."""

    name: str
    kind: str = "linear"
    final_ratio: float = 0.0
    decay_share: float = 0.0
    momentum_permille: int | None = None
    """None for the protocol's."""
    bits: float = 2


DEFAULT = Rule("default")
CONSTANT = Rule(
    "constant", "warmup_stable_decay", final_ratio=0.1, decay_share=0.1, momentum_permille=600
)
COSINE = Rule("cosine", "cosine", final_ratio=0.1)
COARSE = Rule("coarse", bits=COARSE_BITS)


@dataclass(frozen=True, slots=True)
class Fleet:
    """The peers of a run, and their peak learning rates."""

    name: str
    batches: tuple[int, ...]
    """Each peer's samples in a round."""
    learning_rate: float
    baseline_rate: float
    """The learning rate for the rule `constant`."""
    later_batches: tuple[int, ...] = ()
    is_pretrained: bool = False

    def choose_rate(self, rule: Rule) -> float:
        return self.baseline_rate if rule is CONSTANT else self.learning_rate


TWO = Fleet("2", (64,) * 2, 0.012, 0.012)
EIGHT = Fleet("8", (32,) * 8, 0.018, 0.012)
SIXTEEN = Fleet("16", (24,) * 16, 0.018, 0.018)
THIRTY_TWO = Fleet("32", (20,) * 32, 0.0405, 0.027)
UNEQUAL = replace(EIGHT, name="unequal", batches=(80, 64, 40, 32, 16, 12, 8, 4))
HALVED = replace(EIGHT, name="halved", later_batches=(64,) * 4)
PRETRAINED = Fleet("pretrained", EIGHT.batches, 0.004, 0.004, is_pretrained=True)
SINGLE_RECIPES = {
    8192: Recipe(0.018, 8),
    16_384: Recipe(0.027, 16),
    32_768: Recipe(0.027, 32),
}
"""A single machine's tuned recipes, by the samples of its run."""


@dataclass(frozen=True)
class Experiment:
    """The runs of one seed, each of which is trained once and saved in `folder`."""

    folder: Path
    seed: int

    def train_peers(self, fleet: Fleet, rule: Rule, rate: float | None = None) -> float:
        """Return a run's held-out loss, by default with its tuned learning rate."""
        rate = rate or fleet.choose_rate(rule)
        samples = ROUNDS * sum(fleet.batches)
        changes = {
            "optimizer.local_steps": _LOCAL_STEPS,
            "optimizer.bits": rule.bits,
            "schedule.kind": rule.kind,
            "schedule.learning_rate": rate,
            "schedule.final_ratio": rule.final_ratio,
            "schedule.warmup_tokens": round(_WARMUP_SHARE * samples * _LENGTH),
            "schedule.decay_tokens": round(rule.decay_share * samples * _LENGTH),
        }

        def train() -> Result:
            text = _NEWER_TEXT if fleet.is_pretrained else _ALL_TEXT
            setting = replace(
                self._make_setting(samples, fleet.batches, changes, text),
                groups=max(1, len(fleet.batches) // _GROUP_SIZE),
                later_batches=fleet.later_batches,
                momentum_permille=rule.momentum_permille,
                pretrained=self._pretrained if fleet.is_pretrained else None,
            )
            return {"loss": setting.measure(Simulation(setting).run(), _HELDOUT_SAMPLES)[0]}

        name = f"peers-{fleet.name}-{rule.name}-{rate:.3g}-{self.seed}"
        return remember(self.folder, name, train)["loss"]

    def train_single(self, samples: int, recipe: Recipe, kind: str = RIVAL_MUON) -> float:
        """Return a single machine's held-out loss after a full schedule of so many samples."""

        def train() -> Result:
            setting = self._make_single_setting(samples, recipe, _ALL_TEXT)
            return {"loss": setting.measure(train_dense(setting, kind), _HELDOUT_SAMPLES)[0]}

        name = f"single-{kind}-{samples}-{recipe.batch}-{recipe.learning_rate:.3g}-{self.seed}"
        return remember(self.folder, name, train)["loss"]

    def compute_speedup(self, fleet: Fleet, rule: Rule) -> float:
        """Return a run's speedup at equal loss over its fastest machine, on free links."""
        curve: dict[float, float] = {
            samples: self.train_single(samples, recipe)
            for samples, recipe in SINGLE_RECIPES.items()
        }
        return find_length(curve, self.train_peers(fleet, rule)) / (ROUNDS * max(fleet.batches))

    @cached_property
    def _pretrained(self) -> dict[str, Tensor]:
        """The weights that a single machine has trained on the older speeches."""
        samples = max(SINGLE_RECIPES)
        setting = self._make_single_setting(samples, SINGLE_RECIPES[samples], _OLDER_TEXT)
        return train_dense(setting).state_dict()

    def _make_single_setting(self, samples: int, recipe: Recipe, text: slice) -> Setting:
        changes = {
            "schedule.kind": "linear",
            "schedule.final_ratio": 0.0,
            "schedule.learning_rate": recipe.learning_rate,
        }
        return self._make_setting(samples, (recipe.batch,), changes, text)

    def _make_setting(
        self, samples: int, batches: tuple[int, ...], changes: dict[str, Any], text: slice
    ) -> Setting:
        config = make_config(MODEL, _LENGTH, samples, self.seed, changes)
        tokens = tokenize_speeches(MODEL.vocab_size, self.folder)[text]
        return Setting(config, make_samples(tokens, config.data), batches)


def compare_speedups(
    experiments: Sequence[Experiment], fleet: Fleet, least_gain: float
) -> Iterator[Figure]:
    """Yield the loss and the speedup of both rules, and the ratio of their speedups."""
    speedups = {}
    for rule in (CONSTANT, DEFAULT):
        loss = fmean(each.train_peers(fleet, rule) for each in experiments)
        speedups[rule] = fmean(each.compute_speedup(fleet, rule) for each in experiments)
        yield Figure(f"{fleet.name}.{rule.name}.loss", loss, "nats")
        yield Figure(f"{fleet.name}.{rule.name}.speedup", speedups[rule])
    gain = speedups[DEFAULT] / speedups[CONSTANT]
    yield Figure(f"{fleet.name}.gain", gain, least=least_gain)


def compare_losses(
    experiments: Sequence[Experiment], fleet: Fleet, rule: Rule, other: Rule, most: float = math.inf
) -> Figure:
    """Return the loss that one rule ends above another."""
    excess = fmean(
        each.train_peers(fleet, rule) - each.train_peers(fleet, other) for each in experiments
    )
    return Figure(f"{fleet.name}.{rule.name}_minus_{other.name}", excess, "nats", most=most)


def list_figures(folder: Path, seed: int, *, quick: bool) -> Iterator[Figure]:
    """Yield the comparisons, on this seed and the next."""
    seeds = [seed] if quick else [seed, seed + 1]
    experiments = [Experiment(folder, each) for each in seeds]
    yield from compare_speedups(experiments, EIGHT, least_gain=1.15)
    if quick:
        return
    yield from compare_speedups(experiments, THIRTY_TWO, least_gain=RegressionBaseline(1.18).least)
    for fleet in (TWO, UNEQUAL, HALVED, PRETRAINED):
        yield compare_losses(experiments, fleet, DEFAULT, CONSTANT, most=0.02)
    yield compare_losses(experiments, TWO, DEFAULT, COSINE)
    for fleet in (SIXTEEN, THIRTY_TWO):
        yield compare_losses(experiments, fleet, COARSE, DEFAULT, most=0.015)
        speedup = fmean(each.compute_speedup(fleet, COARSE) for each in experiments)
        yield Figure(f"{fleet.name}.coarse.speedup", speedup)


def list_neighbours(experiment: Experiment) -> Iterator[Figure]:
    """Yield the loss that each neighbour of a tuned setting adds."""
    for fleet in (EIGHT, THIRTY_TWO):
        for rule in (CONSTANT, DEFAULT):
            tuned = experiment.train_peers(fleet, rule)
            for rate in _list_near_rates(fleet.choose_rate(rule)):
                excess = experiment.train_peers(fleet, rule, rate) - tuned
                yield Figure(f"{fleet.name}.{rule.name}.{rate:.3g}", excess, "nats", least=0)
    for samples, recipe in SINGLE_RECIPES.items():
        tuned = experiment.train_single(samples, recipe)
        others = [Recipe(rate, recipe.batch) for rate in _list_near_rates(recipe.learning_rate)]
        others += [replace(recipe, batch=batch) for batch in (recipe.batch // 2, recipe.batch * 2)]
        for other in others:
            name = f"single.{samples}.{other.batch}.{other.learning_rate:.3g}"
            yield Figure(name, experiment.train_single(samples, other) - tuned, "nats", least=0)


def _list_near_rates(rate: float) -> tuple[float, float]:
    return rate / _TUNING_FACTOR, rate * _TUNING_FACTOR


@click.command(help=__doc__, epilog="Example: tools/bench speedup peers --quick --check")
@click.option("--tune", is_flag=True, help="Try other learning rates and batch sizes instead.")
@click.option(
    "--seed", type=click.IntRange(0), default=1, show_default=True, help="The first of two seeds."
)
@shared_options
def peers(
    seed: int, tune: bool, quick: bool, keep: Path | None, as_json: bool, check: bool
) -> ExitCode:
    torch.set_num_threads(1)
    with bench_folder(keep) as folder:
        if tune:
            figures = list_neighbours(Experiment(folder, _TUNING_SEED))
        else:
            figures = list_figures(folder, seed, quick=quick)
        return print_figures("speedup.peers", figures, as_json, check)
