"""Measure what clipping and false alarms cost honest runs.

A one-layer Llama of about 33k parameters trains for 48 rounds in one process, with the package's
optimizer, codec and alarm. Its tensors are cut into strips of 64 rows, so that some strips hold
only rare tokens, as in a large model. A cost is the held-out loss with clipping minus the loss
without, which varies by about 0.01 nats between seeds. The thresholds were chosen on seed 0.

Three unequal virtual peers then measure how much longer a run takes than one without alarms.

This takes about eight CPU minutes. --quick runs only three unequal trainers.
"""

from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field, replace
from functools import cache, partial
from pathlib import Path
from random import Random
from statistics import fmean
from typing import Any
from unittest.mock import patch

import click
import torch
from torch import Tensor

from lab.bench.figures import Figure, Result, print_figures, remember, shared_options
from lab.bench.network import bench_folder
from lab.bench.speedup.contest import make_config
from lab.simulate_training import Setting, Simulation, train_dense
from lab.text import make_samples, tokenize_speeches
from lab.virtual.scenes import ADAMW, lasting, tiny_run
from lab.virtual.world import open_world
from psyche_p2p.common.errors import ExitCode
from psyche_p2p.common.events import PhaseEntered
from psyche_p2p.common.ids import PeerId, RoundIndex
from psyche_p2p.config import ModelConfig
from psyche_p2p.node.jobs.suspicion import Readers, Suspicion, measure_deviations
from psyche_p2p.optim.aggregation import Clipping, PeerUpdate, list_stripes
from psyche_p2p.optim.replica import Means

MAX_COST = 0.01
MAX_DELAY_PERCENT = 2
_ROUNDS = 48
_VIRTUAL_ROUNDS = 100
_MACHINES = ((0, 4), (0, 1), (1, 1))
"""The tier and the relative speed of each virtual peer."""
_LENGTH = 32
_STRIP_ROWS = 64
_HELDOUT_SAMPLES = 1024
_MODEL = ModelConfig(
    vocab_size=512,
    hidden_size=32,
    intermediate_size=128,
    num_layers=1,
    num_attention_heads=2,
    num_key_value_heads=2,
    max_seq_len=_LENGTH,
    tie_word_embeddings=True,
    max_tier=0,
)
_RECIPE = {
    "optimizer.name": "muloco",
    "optimizer.local_steps": 4,
    "schedule.kind": "linear",
    "schedule.final_ratio": 0.0,
    "schedule.learning_rate": 0.018,
}
_OLDER_TOKENS = 2_500_000
"""The start of the text, on which LoRA's base model trains. All cases train on the rest."""
_LORA = {"model.lora.rank": 4, "model.lora.files": (f"model.safetensors 1 {'0' * 64}",)}
"""The base model is in memory, so nothing reads this file."""


@dataclass(frozen=True, slots=True)
class Case:
    """Honest trainers, by their samples in a round."""

    batches: tuple[int, ...]
    changes: Mapping[str, Any] = field(default_factory=dict)
    tiers: tuple[int, ...] = ()
    helper_percents: tuple[int, ...] = ()


CASES = {
    "lone": Case((32,)),
    "2": Case((64, 4)),
    "3": Case((64, 8, 4), {"model.tie_word_embeddings": False}),
    "8": Case((64, 32, 24, 16, 12, 8, 4, 4)),
    "few-samples": Case((32, 16, 8, 2, 1), {"optimizer.local_steps": 8}),
    "tiers": Case((32, 8, 32, 8, 4), {"model.max_tier": 2}, tiers=(0, 1, 2, 2, 2)),
    "helpers": Case((32, 32, 8), helper_percents=(0, 25, 50)),
    "experts": Case((64, 8, 4), {"model.num_experts": 4, "model.intermediate_size": 32}),
    "lora": Case((64, 8, 4), _LORA),
}


class _Recorded(Simulation):
    """A simulation that keeps each round's updates."""

    def __init__(self, setting: Setting) -> None:
        super().__init__(setting)
        self.rounds: list[Sequence[PeerUpdate]] = []

    def _average(self, updates: Sequence[PeerUpdate], groups: int = 1) -> Means:
        self.rounds.append(updates)
        return super()._average(updates, groups)


class _Unclipped(Simulation):
    """The baseline, whose updates are averaged as gradients are."""

    def _average(self, updates: Sequence[PeerUpdate], groups: int = 1) -> Means:
        return super()._average([replace(u, local_steps=None) for u in updates], groups)


@contextmanager
def _short_strips() -> Iterator[None]:
    list_stripes.cache_clear()
    with patch("psyche_p2p.codec.stripes._MOST_ROWS", _STRIP_ROWS):
        yield
    list_stripes.cache_clear()


@cache
def _pretrain(folder: Path) -> dict[str, Tensor]:
    config = make_config(_MODEL, _LENGTH, 4096, 0, _RECIPE)
    tokens = tokenize_speeches(_MODEL.vocab_size, folder)[:_OLDER_TOKENS]
    return train_dense(Setting(config, make_samples(tokens, config.data), (16,))).state_dict()


def _make_setting(case: Case, seed: int, folder: Path) -> Setting:
    changes = {**_RECIPE, **case.changes}
    config = make_config(_MODEL, _LENGTH, _ROUNDS * sum(case.batches), seed, changes)
    tokens = tokenize_speeches(_MODEL.vocab_size, folder)[_OLDER_TOKENS:]
    return Setting(
        config,
        make_samples(tokens, config.data),
        case.batches,
        case.tiers,
        helper_percents=case.helper_percents,
        pretrained=_pretrain(folder) if config.model.lora.rank else None,
    )


def _find_clipped(model: ModelConfig, updates: Sequence[PeerUpdate]) -> Iterator[bool]:
    """Yield whether each strip of a round's updates is clipped."""
    limits = Clipping(model, updates)
    for stripe in list_stripes(model):
        factors_ps = limits.compute_factors(stripe, [update.decode(stripe) for update in updates])
        yield from (factors_ps < 1).flat


def _count_alarms(setting: Setting, rounds: Sequence[Sequence[PeerUpdate]]) -> int:
    """Return the alarms of one peer that watches these rounds."""
    samples = {PeerId(str(peer)): batch for peer, batch in enumerate(setting.batches)}
    stripes = list_stripes(setting.config.model)
    secret = Random(setting.config.run.seed)
    suspicion = Suspicion()
    previous: Readers = {}
    alarms = 0
    for index, updates in enumerate(rounds):
        current = {peer: update.decode for peer, update in zip(samples, updates, strict=True)}
        deviations = measure_deviations(stripes, samples, current, previous, secret)
        suspicion.on_round(RoundIndex(index), deviations)
        alarms += suspicion.take_suspect(RoundIndex(index), samples) is not None
        previous = current
    return alarms


def measure_case(case: Case, seed: int, folder: Path) -> Result:
    """Return clipping's cost for the full model, the share of clipped strips, and the alarms."""
    with _short_strips():
        setting = _make_setting(case, seed, folder)
        simulation = _Recorded(setting)
        loss = setting.measure(simulation.run(), _HELDOUT_SAMPLES)[0]
        model = setting.config.model
        clipped = fmean(fmean(_find_clipped(model, updates)) for updates in simulation.rounds)
        baseline = loss  # if nothing was clipped, the baseline is the same run
        if clipped:
            baseline = setting.measure(_Unclipped(setting).run(), _HELDOUT_SAMPLES)[0]
        alarms = _count_alarms(setting, simulation.rounds)
    return {"cost": loss - baseline, "clipped": clipped, "alarms": alarms}


def _play(changes: Sequence[str], seed: int) -> tuple[float, int]:
    """Return the virtual seconds of an honest run, and the alarms of all its peers."""
    with open_world(seed) as world:
        for tier, speed in _MACHINES:
            world.add(tier).device.tokens_per_s *= speed
        seeded = f"run.seed={seed}", f"data.shuffle_seed={seed}"
        world.start_run(tiny_run(lasting(_VIRTUAL_ROUNDS), *seeded, *changes))
        began_s = world.now_s
        world.until(lambda: world.machines[0].seen(PhaseEntered, phase="FINISHED"), 3600)
        lines = (line for machine in world.machines for line in machine.log)
        return world.now_s - began_s, sum("auditing a suspect" in line for line in lines)


def time_false_alarms(changes: Sequence[str], seed: int) -> Result:
    """Return the share by which alarms lengthen an honest run of virtual peers."""
    seconds, alarms = _play(changes, seed)
    baseline_s = seconds
    if alarms:
        with patch.object(Suspicion, "take_suspect", return_value=None):
            baseline_s, _ = _play(changes, seed)
    return {"delay": seconds / baseline_s - 1, "alarms": alarms}


def _list_figures(folder: Path, seeds: range, *, is_quick: bool) -> Iterator[Figure]:
    def average(name: str, measure: Callable[[int], Result]) -> Result:
        runs = [remember(folder, f"{name}-{seed}", partial(measure, seed)) for seed in seeds]
        return {key: fmean(run[key] for run in runs) for key in runs[0]}

    alarms = []
    for name in ("3",) if is_quick else CASES:
        mean = average(f"clipping-{name}", partial(measure_case, CASES[name], folder=folder))
        yield Figure(f"{name}.cost", mean["cost"], "nats", most=MAX_COST)
        yield Figure(f"{name}.clipped", 100 * mean["clipped"], "% of strips")
        alarms.append(mean["alarms"])
    # Among equal machines, an alarm costs at most one round.
    yield Figure("alarms", 100 * fmean(alarms) / _ROUNDS, "% of rounds", most=MAX_DELAY_PERCENT)
    if is_quick:
        return
    for name, changes in {"muloco": (), "adamw": ADAMW}.items():
        mean = average(f"alarms-{name}", partial(time_false_alarms, changes))
        yield Figure(f"virtual.{name}.alarms", mean["alarms"], "per run")
        yield Figure(f"virtual.{name}.delay", 100 * mean["delay"], "%", most=MAX_DELAY_PERCENT)


@click.command(help=__doc__, epilog="Example: tools/bench audits clipping --quick --check")
@click.option(
    "--seeds",
    type=click.IntRange(1),
    default=1,
    show_default=True,
    help="Average over this many seeds, from seed 1.",
)
@shared_options
def clipping(seeds: int, quick: bool, keep: Path | None, as_json: bool, check: bool) -> ExitCode:
    torch.set_num_threads(1)
    with bench_folder(keep) as folder:
        figures = _list_figures(folder, range(1, seeds + 1), is_quick=quick)
        return print_figures("audits.clipping", figures, as_json, check)
