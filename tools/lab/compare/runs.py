"""The runs of a comparison: their settings, their training and their estimated time."""

import math
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from statistics import fmean

import torch

from lab.compare.entry import Entry
from lab.compare.rule import replaces
from lab.compare.trial import VERDICTS, Trial
from lab.dense import make_optimizer
from lab.localnet.plan import require_tiers
from lab.simulate_training import DEFAULT_BITS, Setting
from psyche_p2p.common.errors import ConfigError, LossDiverged
from psyche_p2p.config import RunConfig
from psyche_p2p.config.load import with_changes
from psyche_p2p.config.optimizers import estimate_encoded_bits
from psyche_p2p.data.load import load_samples
from psyche_p2p.model.nn.transformer import Transformer
from psyche_p2p.model.spec.schema import count_parameters
from psyche_p2p.objectives.objective import Batch, make_objective
from psyche_p2p.optim.aggregation import choose_sum_bits
from psyche_p2p.training.gradients import GradientAccumulator

_POINTS = 8
_CONSENSUS_S = 0.25


@dataclass(frozen=True, slots=True)
class Conditions:
    """What all rules of a comparison share. The command's options describe the fields."""

    config: RunConfig
    data_dir: Path | None
    tiers: tuple[int, ...]
    batch_sizes: tuple[int, ...]
    groups: int
    early_steps: int
    device: str
    micro_batch: int
    heldout_samples: int
    link_mbit: float
    parameters: float
    step_s: float


@dataclass(slots=True)
class Run:
    """The result of one rule on one seed."""

    seed: int
    rounds: int
    early_steps: int
    losses: dict[int, float] = field(default_factory=dict)
    """The full model's held-out loss, by the tokens trained."""
    tier_losses: list[float] = field(default_factory=list)
    """The final held-out loss of each tier; empty if the run diverged."""
    divergence: str | None = None
    update_bytes: float = 0.0
    """The mean size of a round's largest message."""
    round_s: float = 0.0
    auditable: str | None = None


def plan_configs(entries: Sequence[Entry], conditions: Conditions) -> list[RunConfig]:
    """Return each rule's run. All end after whole rounds, so that they train the same samples."""
    configs = [_configure(entry, conditions) for entry in entries]
    steps = math.lcm(*(config.optimizer.steps_per_round for config in configs))
    planned = []
    for config in configs:
        unit = steps * sum(conditions.batch_sizes) * config.data.sequence_length
        tokens = config.run.total_tokens // unit * unit
        if tokens < 2 * unit:
            remedy = f"add --set run.total_tokens={2 * unit}, or more"
            raise ConfigError("the run is too short for an audit of every rule", remedy)
        planned.append(with_changes(config, {"run.total_tokens": tokens}))
    return planned


def _configure(entry: Entry, conditions: Conditions) -> RunConfig:
    try:
        config = with_changes(conditions.config, entry.rule.settings)
    except ConfigError as error:
        raise ConfigError(f"{entry.name}: {error}") from error
    require_tiers(conditions.tiers, config)
    needs_more = config.resume.param_root or config.model.lora.rank
    if needs_more or config.objective != type(config.objective)():
        raise ConfigError("only pre-training from scratch can be compared", "choose a preset")
    if entry.attackers >= len(conditions.tiers):
        raise ConfigError(f"{entry.name} leaves no honest trainer", "list more --tiers")
    # A single machine has no tiers, and so neither a teacher nor a gate.
    return with_changes(config, {"distillation": {}}) if entry.is_single else config


def _count_early_steps(entry: Entry, config: RunConfig, conditions: Conditions) -> int:
    """Limit the early steps as `training/clock.py` does. AdamW's one step may be early."""
    optimizer = config.optimizer
    has_teachers = config.distillation.enabled and any(conditions.tiers)
    # The prediction and the rebase are made for the shipped local and outer steps.
    if entry.is_single or not optimizer.overlap or replaces(entry.rule, "local", "outer"):
        return 0
    wanted = conditions.early_steps if entry.rule.early_steps is None else entry.rule.early_steps
    if not optimizer.traits.has_local_steps:
        return min(wanted, 1)
    return 0 if has_teachers else min(wanted, 5 * optimizer.local_steps // 6)


def train(entry: Entry, config: RunConfig, conditions: Conditions, seed: int) -> Run:
    """Train a rule on one seed. A divergence ends the run, and is part of the result."""
    early_steps = _count_early_steps(entry, config, conditions)
    changes = {"run.seed": seed, "data.shuffle_seed": seed, "optimizer.overlap": early_steps > 0}
    config = with_changes(config, changes)
    steps = 1 if entry.is_single else config.optimizer.steps_per_round
    setting = Setting(
        config,
        load_samples(config, conditions.data_dir),
        tuple(steps * size for size in conditions.batch_sizes),
        conditions.tiers,
        conditions.groups,
        early_steps=early_steps if config.optimizer.traits.has_local_steps else 0,
        device=conditions.device,
        micro_batch=conditions.micro_batch,
    )
    run = Run(seed, setting.rounds, early_steps)
    if entry.is_single:
        model = setting.make_model()
        _follow(run, setting, _train_single(setting, model), lambda: model, conditions)
        run.round_s = conditions.step_s * sum(setting.batches) / max(setting.batches)
        return run
    with entry.showing_own_lines():
        trial = Trial(setting, entry)
        _follow(run, setting, trial.train_rounds(), trial.load_full_model, conditions)
    run.auditable = max(trial.verdicts, key=VERDICTS.index, default=None)
    run.update_bytes = fmean(trial.sent_bytes or [0])
    exchange_s = _estimate_exchange_s(config, run.update_bytes, conditions)
    late_s = (steps - early_steps) * conditions.step_s
    run.round_s = late_s + max(early_steps * conditions.step_s, exchange_s)
    return run


def _follow(
    run: Run,
    setting: Setting,
    rounds: Iterator[float],
    load_model: Callable[[], Transformer],
    conditions: Conditions,
) -> None:
    """Train all rounds, and record the held-out loss at a few evenly spaced ones."""
    round_tokens = setting.config.run.total_tokens // setting.rounds
    marks = {math.ceil(setting.rounds * point / _POINTS) for point in range(1, _POINTS + 1)}
    done = 0
    try:
        for done, _ in enumerate(rounds, 1):
            if done in marks:
                losses = setting.measure(load_model(), conditions.heldout_samples, done)
                _require_sane(losses[0], setting.config)
                run.losses[done * round_tokens] = losses[0]
        run.tier_losses = losses
    except LossDiverged as error:
        run.divergence = f"after {done} of {setting.rounds} rounds, {error.cause}"


def _require_sane(loss: float, config: RunConfig) -> None:
    """Weights that explode can stay finite, and then predict far worse than a uniform guess."""
    if not loss < 2 * math.log(config.model.vocab_size):
        raise LossDiverged(f"the held-out loss is {loss:.3g}")


def _train_single(setting: Setting, model: Transformer) -> Iterator[float]:
    """Take a step of dense Muon or AdamW on all trainers' samples, and yield its loss."""
    config = setting.config
    kind = "muon" if config.optimizer.traits.orthogonalizes else "adamw"
    optimizer = make_optimizer(kind, model, setting.samples)
    gradients = GradientAccumulator(config, model, setting.micro_batch, print)
    objective = make_objective(config)
    step_tokens = config.run.total_tokens // setting.rounds
    decay_tokens = config.optimizer.weight_decay_tokens or step_tokens
    decay = config.optimizer.weight_decay * step_tokens / decay_tokens
    for index in range(setting.rounds):
        loss = gradients.compute(index, Batch(objective, torch.cat(setting.load_batches(index))))
        torch.nn.utils.clip_grad_norm_(
            model.parameters(), config.optimizer.max_grad_norm or math.inf
        )
        rate = setting.compute_rate(index)
        for parameter in model.parameters():
            if parameter.ndim > 1:
                parameter.detach().mul_(1 - rate * decay)
        optimizer.param_groups[0]["lr"] = rate
        optimizer.step()
        yield loss


def _estimate_exchange_s(config: RunConfig, update_bytes: float, conditions: Conditions) -> float:
    """Estimate a trainer's upload, scaled to a model of `parameters`, and the consensus."""
    peers = len(conditions.tiers)
    groups = conditions.groups
    scale = conditions.parameters / count_parameters(conditions.config.model)
    update_bits = 8 * update_bytes * scale
    # Each piece of an update goes to one group, and that group's sum to all other groups.
    bits = config.optimizer.bits or DEFAULT_BITS[config.optimizer.name]
    sum_bits = scale * estimate_encoded_bits(count_parameters(config.model), choose_sum_bits(bits))
    sent_bits = (update_bits * (peers - 1) + sum_bits * (groups - 1)) / groups
    return sent_bits / (1e6 * conditions.link_mbit) + _CONSENSUS_S
