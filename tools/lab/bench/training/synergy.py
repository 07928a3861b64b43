"""Measure how much peers with little memory improve the full model, as slices and as helpers.

A Llama of 41k parameters, 60% of them in the FFNs, learns a dictionary in one process, with the
package's model, optimizer and codec. It sees 51 tokens per parameter, so its width matters. The mix
`pretrained` continues such a model on the State of the Union addresses.

A share is the part of the gain in held-out loss that the same peers would give as full peers.
Figures are the mean of --seeds. Learning rates were chosen on seed 0.

The mixes `majority` and `minority`, named after their full peers, train on half as many tokens.
They measure what the suffix gate and distillation between tiers give to each tier.

One seed takes about 20 CPU minutes. This needs Debian's package dict-gcide. --quick runs only the
pretrained mix.
"""

import math
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from functools import cached_property
from pathlib import Path
from statistics import fmean
from typing import Any, Literal

import click
import torch
from torch import Tensor

from lab.bench.figures import Figure, Result, print_figures, remember, shared_options
from lab.bench.network import bench_folder
from lab.simulate_training import Setting, Simulation, make_config, train_dense
from lab.text import make_samples, tokenize_like_dictionary
from psyche_p2p.common.errors import ExitCode
from psyche_p2p.common.ids import Helper, Tier
from psyche_p2p.config import ModelConfig
from psyche_p2p.model.checkpoint.pretrained import sort_ffn_by_importance
from psyche_p2p.model.nn.transformer import Transformer
from psyche_p2p.model.spec.tiers import UNIVERSAL

_LENGTH = 32
_MODEL = ModelConfig(
    vocab_size=256,
    hidden_size=32,
    intermediate_size=128,
    num_layers=2,
    num_attention_heads=2,
    num_key_value_heads=2,
    max_seq_len=_LENGTH,
    tie_word_embeddings=True,
    max_tier=2,
)
_LOCAL_STEPS = 4
_HELDOUT_SAMPLES = 2048
_PHASE_A_SHARE, _RAMP_SHARE = 0.15, 0.25
_PRETRAINING_STEPS, _PRETRAINING_BATCH, _PRETRAINING_RATE = 1024, 64, 0.02


@dataclass(frozen=True, slots=True)
class Arm:
    """What the peers with little memory do."""

    name: str
    work: Literal["nothing", "full", "slice", "helper"]
    beta: float = 0.0
    """The weight of distillation between tiers."""
    has_gate: bool = False
    """Whether the run has the suffix gate, which opens together with distillation."""


ALONE = Arm("alone", "nothing")
FULL = Arm("full", "full")
SLICES = Arm("slices", "slice")
HELPERS = Arm("helpers", "helper")
GATED = Arm("gated", "slice", beta=0.2, has_gate=True)
DISTILLED = Arm("distilled", "slice", beta=1.0)


@dataclass(frozen=True, slots=True)
class Mix:
    """The peers of a comparison."""

    name: str
    halvings: tuple[int, ...]
    """For each peer, how often the FFN must be halved to fit it."""
    batch: int
    """Each peer's samples in a round."""
    least_share: float = 0.0
    """The aim for helpers."""
    rounds: int = 128
    learning_rate: float = 0.045
    alone_rate: float = 0.025
    """The learning rate of the full peers by themselves."""
    is_pretrained: bool = False


HALVES = Mix("halves", (0, 1, 1, 1), 128, 0.8)
PRETRAINED = Mix(
    "pretrained",
    HALVES.halvings,
    batch=64,
    least_share=0.7,
    rounds=64,
    learning_rate=0.03,
    alone_rate=0.015,
    is_pretrained=True,
)
MAJORITY = Mix("majority", (0, 0, 0, 1), 64)
MINORITY = Mix("minority", HALVES.halvings, 64)
MIXES = {mix.name: mix for mix in (HALVES, PRETRAINED, MAJORITY, MINORITY)}


@dataclass(frozen=True)
class Experiment:
    """The runs of one seed, each of which is trained once and saved in `folder`."""

    folder: Path
    seed: int

    def train(self, mix: Mix, arm: Arm) -> Result:
        """Return the held-out losses of both tiers, and how large the suffix has grown."""

        def compute() -> Result:
            setting = self.make_setting(mix, arm)
            model = Simulation(setting).run()
            losses = setting.measure(model, _HELDOUT_SAMPLES)
            return {"loss": losses[0], "tier1_loss": losses[1], "suffix": _measure_suffix(model)}

        return remember(self.folder, f"synergy-{mix.name}-{arm.name}-{self.seed}", compute)

    def make_setting(self, mix: Mix, arm: Arm) -> Setting:
        peers = _list_peers(mix, arm)
        batches = [mix.batch] * len(peers)
        changes: dict[str, Any] = {
            "schedule.learning_rate": mix.alone_rate if arm is ALONE else mix.learning_rate
        }
        if arm.beta:
            changes |= {"distillation.enabled": True, "distillation.beta_max": arm.beta}
        if arm.has_gate:
            changes |= {
                "distillation.suffix_gate.enabled": True,
                "distillation.synergy.phase_a_rounds": round(mix.rounds * _PHASE_A_SHARE),
                "distillation.synergy.ramp_rounds": round(mix.rounds * _RAMP_SHARE),
            }
        return replace(
            self._make_run(
                "speeches" if mix.is_pretrained else "dictionary", mix.rounds, batches, changes
            ),
            tiers=tuple(tier for tier, _ in peers),
            helper_percents=tuple(helper.percent if helper else 0 for _, helper in peers),
            pretrained=self._pretrained if mix.is_pretrained else None,
        )

    @cached_property
    def _pretrained(self) -> dict[str, Tensor]:
        """A single machine's model, with its neurons sorted as by `run create --from`."""
        changes = {"schedule.learning_rate": _PRETRAINING_RATE}
        setting = self._make_run("dictionary", _PRETRAINING_STEPS, [_PRETRAINING_BATCH], changes)
        model = train_dense(setting)
        sort_ffn_by_importance(model, torch.from_numpy(setting.samples.heldout_samples(0, 256)))
        return model.state_dict()

    def _make_run(
        self,
        corpus: Literal["dictionary", "speeches"],
        rounds: int,
        batches: Sequence[int],
        changes: dict[str, Any],
    ) -> Setting:
        common = {
            "optimizer.local_steps": _LOCAL_STEPS,
            "schedule.kind": "linear",
            "schedule.final_ratio": 0.0,
        }
        config = make_config(_MODEL, _LENGTH, rounds * sum(batches), self.seed, common | changes)
        tokens = tokenize_like_dictionary(corpus, _MODEL.vocab_size, self.folder)
        return Setting(config, make_samples(tokens, config.data), tuple(batches))


def _list_peers(mix: Mix, arm: Arm) -> list[tuple[Tier, Helper | None]]:
    peers: list[tuple[Tier, Helper | None]] = []
    for halvings in mix.halvings:
        if halvings == 0 or arm.work == "full":
            peers.append((UNIVERSAL, None))
        elif arm.work == "slice":
            peers.append((Tier(halvings), None))
        elif arm.work == "helper":
            peers.append((UNIVERSAL, Helper(100 >> halvings)))
    return peers


def _measure_suffix(model: Transformer) -> float:
    """Return the mean norm of the suffix's neurons, divided by that of the prefix's."""
    inputs = [weight for name, weight in model.state_dict().items() if "up_proj" in name]
    prefix, suffix = torch.stack(inputs).norm(dim=2).chunk(2, dim=1)
    return round(float(suffix.mean() / prefix.mean()), 4)


def compare_teaching(experiments: Sequence[Experiment], mix: Mix) -> Iterator[Figure]:
    """Yield what the gate and distillation change at each tier."""

    def average(arm: Arm, key: str) -> float:
        return fmean(each.train(mix, arm)[key] for each in experiments)

    for arm in (SLICES, GATED, DISTILLED):
        yield Figure(f"{mix.name}.{arm.name}.loss", average(arm, "loss"), "nats")
        yield Figure(f"{mix.name}.{arm.name}.tier1_loss", average(arm, "tier1_loss"), "nats")
        least = 0.6 if mix is MAJORITY else -math.inf
        yield Figure(f"{mix.name}.{arm.name}.suffix", average(arm, "suffix"), least=least)
    if mix is MAJORITY:
        lead = average(GATED, "tier1_loss") - average(GATED, "loss")
        gain = average(SLICES, "tier1_loss") - average(DISTILLED, "tier1_loss")
        cost = average(DISTILLED, "loss") - average(SLICES, "loss")
        yield Figure(f"{mix.name}.gated.tier0_lead", lead, "nats", least=0.04)
        yield Figure(f"{mix.name}.distilled.tier1_gain", gain, "nats", least=0.01)
        yield Figure(f"{mix.name}.distilled.tier0_cost", cost, "nats", most=0.02)


def compare_arms(experiments: Sequence[Experiment], mix: Mix) -> Iterator[Figure]:
    """Yield each arm's loss, and its share of the gain from full peers."""
    if mix in (MAJORITY, MINORITY):
        yield from compare_teaching(experiments, mix)
        return

    def average(arm: Arm, key: str = "loss") -> float:
        return fmean(each.train(mix, arm)[key] for each in experiments)

    for arm in (ALONE, FULL, SLICES, HELPERS):
        yield Figure(f"{mix.name}.{arm.name}.loss", average(arm), "nats")
    for arm in (SLICES, HELPERS):
        share = (average(ALONE) - average(arm)) / (average(ALONE) - average(FULL))
        least = mix.least_share if arm is HELPERS else -math.inf
        yield Figure(f"{mix.name}.{arm.name}.share", share, least=least)
        yield Figure(f"{mix.name}.{arm.name}.tier1_loss", average(arm, "tier1_loss"), "nats")


@click.command(help=__doc__, epilog="Example: tools/bench synergy --quick --check")
@click.option(
    "--seed", type=click.IntRange(0), default=1, show_default=True, help="The first seed."
)
@click.option(
    "--seeds", type=click.IntRange(1), default=1, show_default=True, help="The number of seeds."
)
@click.option(
    "--mix", "names", type=click.Choice(MIXES), multiple=True, help="Run only this mix. Repeatable."
)
@shared_options
def bench(
    seed: int,
    seeds: int,
    names: tuple[str, ...],
    quick: bool,
    keep: Path | None,
    as_json: bool,
    check: bool,
) -> ExitCode:
    torch.set_num_threads(1)
    with bench_folder(keep) as folder:
        experiments = [Experiment(folder, seed + each) for each in range(seeds)]
        if not names:
            names = (PRETRAINED.name,) if quick else tuple(MIXES)
        mixes = [MIXES[name] for name in names]
        figures = (figure for mix in mixes for figure in compare_arms(experiments, mix))
        return print_figures("synergy", figures, as_json, check)
