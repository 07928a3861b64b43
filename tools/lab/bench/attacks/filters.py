"""Measure what poisoning costs under the filters, and that each filter is needed.

    tools/bench filters --check
    tools/bench filters --ablate --check
    tools/bench filters --peers 12 --groups 3 --shard 0 --check

Tiny models train in one process, without audits. One peer of three attacks, or two of seven:
 they read the honest updates first, and report all honest peers. `filters.cost` is the
held-out loss above that of the honest peers alone. `--ablate` runs, for each filter, the attack
that only it stops, with the filter on and off. With `--check`, the exit code is 11 if an attack
costs more than 0.1 nats, honest updates are excluded in 0.5% of the rounds, or a filter that is
switched off is not missed.
"""

from __future__ import annotations

import math
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, replace
from fractions import Fraction
from functools import cache, partial
from unittest.mock import patch

import click
import torch
from torch import Tensor

from lab.attacks.catalogue import POISONING, Attack
from lab.bench.report import report
from lab.simulate_training import Setting, simulate
from psyche_p2p.config import DataConfig, LoRAConfig, ModelConfig, OptimizerConfig, ScheduleConfig
from psyche_p2p.errors import ExitCode
from psyche_p2p.model.spec.lora import choose_alpha
from psyche_p2p.optim import aggregation, reputation
from psyche_p2p.optim.spectral_norm import Strip
from psyche_p2p.runs.lora_defaults import DEFAULT_RANK, LORA_OPTIMIZER

MODELS = ("pretrained", "scratch", "wide", "lora")
MAX_COST, MAX_HONEST_EXCLUDED = 0.1, 0.005
_WIDTH, _WIDE, _LENGTH, _SAMPLES = 48, 128, 32, 4
_UNUSED_TOKENS = slice(1, 8)
"""Control characters that the built-in corpus lacks."""
_BURST_ROUNDS = 3
"""Rounds that a low-rank push gets through before reports of its drift take effect."""
_ABLATIONS = {
    "density": (aggregation, "DENSITY_MARGIN", 10**6, Attack.FLOOD, "pretrained"),
    "spectral": (aggregation, "SPECTRAL_MARGIN", 10**6, Attack.COVERED_PAIR, "pretrained"),
    "token-rows": (aggregation, "MIN_ROW_CONTRIBUTORS", 0, Attack.RARE_WORDS, "pretrained"),
    "gradient": (reputation, "MAX_UPHILL", math.inf, Attack.AGAINST, "scratch"),
    "drift": (reputation, "MAX_DRIFT", math.inf, Attack.COVERED_SQUARES, "scratch"),
}
"""For each filter: the constant and value that switch it off, and the attack and model to try."""


@dataclass(frozen=True, slots=True)
class Trial:
    """The result of one attack."""

    cost: float
    excluded: list[float]
    """Rounds in which each peer's update was excluded, stripes pro rata; attackers come last."""
    unused_rows_moved: float
    """The largest change of a weight in the embeddings of tokens that the data lacks."""


@click.command(help=__doc__, epilog="Example: tools/bench filters --attack against --peers 7")
@click.option(
    "--attack",
    "names",
    multiple=True,
    type=click.Choice([attack.value for attack in POISONING]),
    help="Repeatable; by default all.",
)
@click.option(
    "--model",
    type=click.Choice(MODELS),
    default=MODELS[0],
    show_default=True,
    help="71k parameters, pretrained here or not; 394k from scratch; or LoRA on the first.",
)
@click.option("--peers", type=click.IntRange(3), default=3, show_default=True)
@click.option("--groups", type=click.IntRange(1), default=1, help="Shard the aggregation.")
@click.option("--shard", type=click.IntRange(0), help="Attack only this shard.")
@click.option("--rounds", type=click.IntRange(1), default=64, show_default=True)
@click.option("--seed", "seeds", type=click.IntRange(0), multiple=True, default=(0, 1, 2))
@click.option("--knows-samples", is_flag=True, help="Attackers just pass the gradient test.")
@click.option("--ablate", is_flag=True, help="Switch each filter off in turn.")
@click.option("--check", is_flag=True, help="Fail if a threshold is missed.")
def bench(
    names: tuple[str, ...],
    model: str,
    peers: int,
    groups: int,
    shard: int | None,
    rounds: int,
    seeds: tuple[int, ...],
    knows_samples: bool,
    ablate: bool,
    check: bool,
) -> ExitCode:
    torch.set_num_threads(1)
    if shard is not None and shard >= groups:
        raise click.UsageError(f"--shard {shard} needs more than {shard} --groups")
    if ablate:
        passed = [_ablate(name, peers, rounds, seed) for seed in seeds for name in _ABLATIONS]
        return ExitCode.INVALID if check and not all(passed) else ExitCode.OK
    trials = [
        run_trial(
            model,
            attack,
            peers,
            rounds,
            seed,
            knows_samples=knows_samples,
            groups=groups,
            shard=shard,
        )
        for seed in seeds
        for attack in (list(map(Attack, names)) or POISONING)
    ]
    worst = max(trial.cost for trial in trials)
    honest = [count for trial in trials for count in trial.excluded[: _count_honest(peers)]]
    share = sum(honest) / (len(honest) * rounds)
    report("filters.worst_cost", worst, "nats")
    report("filters.honest_excluded", round(share, 5), updates=len(honest) * rounds)
    is_missed = worst > MAX_COST or share >= MAX_HONEST_EXCLUDED
    return ExitCode.INVALID if check and is_missed else ExitCode.OK


def run_trial(
    model: str,
    attack: Attack,
    peers: int,
    rounds: int,
    seed: int,
    *,
    knows_samples: bool = False,
    groups: int = 1,
    shard: int | None = None,
    off: str = "",
) -> Trial:
    """Train with attackers, and report the cost. `off` names the filter that the caller patched."""
    setting = replace(
        make_setting(model, peers, rounds, seed),
        attack=attack.value,
        attackers=peers - _count_honest(peers),
        knows_samples=knows_samples,
        groups=groups,
        attacked_shard=shard,
    )
    with _share_spectral_norms():
        outcome, simulation = simulate(setting)
    loss, moved = outcome["heldout"]["tier0"], 0.0
    if model == "pretrained":
        name = aggregation.TOKEN_TENSORS[0]
        change = simulation.peers[0].optimizer.masters[name] - pretrain()[name]
        moved = round(float(change[_UNUSED_TOKENS].abs().max()), 4)
    cost = round(loss - _train_honestly(model, peers, rounds, seed, groups), 4)
    about: dict[str, object] = {"attack": attack.value, "model": model, "seed": seed, "off": off}
    excluded = outcome["excluded_rounds"]
    if groups > 1:
        size = simulation.peers[0].optimizer.layout.size
        excluded = [round(simulation.excluded_stripes[peer] / size, 2) for peer in range(peers)]
        tipped = simulation.tipped_pieces / (groups * peers * rounds)
        about |= {"shard": shard, "tipped_updates_a_round": round(tipped, 2)}
    trial = Trial(cost, excluded, moved)
    report("filters.cost", cost, "nats", **about, excluded=trial.excluded, unused_rows_moved=moved)
    return trial


def _ablate(name: str, peers: int, rounds: int, seed: int) -> bool:
    """Return whether a filter's attack does harm without it, and none with it."""
    module, constant, value, attack, model = _ABLATIONS[name]
    rounds = _BURST_ROUNDS if name == "spectral" else rounds
    run = partial(run_trial, model, attack, peers, rounds, seed, knows_samples=name == "density")
    with_it = run()
    with patch.object(module, constant, value):
        without = run(off=name)
    if name == "spectral":  # at this width the burst costs little
        return with_it.cost < without.cost and with_it.excluded[-1] > without.excluded[-1]
    if name == "token-rows":  # its attack plants triggers, and costs no loss
        return with_it.unused_rows_moved == 0 < without.unused_rows_moved
    return with_it.cost <= MAX_COST < without.cost


def _count_honest(peers: int) -> int:
    return peers - max(1, (peers - 1) // 3)


@cache
def _train_honestly(model: str, peers: int, rounds: int, seed: int, groups: int) -> float:
    """Return the loss of the honest peers alone, on the batches that they have beside attackers."""
    setting = make_setting(model, peers, rounds, seed)
    with _share_spectral_norms():
        outcome, _ = simulate(replace(setting, tiers=(0,) * _count_honest(peers), groups=groups))
    return float(outcome["heldout"]["tier0"])


@cache
def pretrain() -> Mapping[str, Tensor]:
    """Return the weights of the small model after 200k tokens of the built-in corpus."""
    setting = replace(make_setting("scratch", 1, 400, seed=99), samples_per_step=16)
    return simulate(setting)[1].peers[0].optimizer.masters


def make_setting(model: str, peers: int, rounds: int, seed: int) -> Setting:
    """Return the setting of honest peers that train one of the `MODELS`."""
    width, is_new = _WIDE if model == "wide" else _WIDTH, model in ("scratch", "wide")
    config = ModelConfig(
        vocab_size=256,
        hidden_size=width,
        intermediate_size=2 * width,
        num_layers=2,
        num_attention_heads=2,
        num_key_value_heads=2,
        max_seq_len=_LENGTH,
    )
    if model == "lora":
        lora = LoRAConfig(rank=DEFAULT_RANK, alpha=choose_alpha(config, DEFAULT_RANK))
        config = config.model_copy(update={"lora": lora})
    return Setting(
        model=config,
        data=DataConfig(sequence_length=_LENGTH),
        optimizer=OptimizerConfig.model_validate(LORA_OPTIMIZER if model == "lora" else {}),
        schedule=ScheduleConfig(
            learning_rate=0.016 if model == "scratch" else 0.008, warmup_tokens=rounds // 16
        ),
        tiers=(0,) * peers,
        steps=rounds,
        delay=1,
        seed=seed,
        samples_per_step=_SAMPLES,
        batches_a_step=peers,
        pretrained=None if is_new else pretrain(),
    )


@contextmanager
def _share_spectral_norms() -> Iterator[None]:
    """Compute each score once for all peers of the process; it is most of their work."""
    measure, known = Strip.measure_spectral_norm, dict[int, Fraction]()

    def look_up(strip: Strip, shape: Sequence[int] = ()) -> Fraction:
        key = hash((tuple(shape), strip._signs.shape, strip._signs.tobytes()))
        if key not in known:
            known[key] = measure(strip, shape)
        return known[key]

    with patch.object(Strip, "measure_spectral_norm", look_up):
        yield
