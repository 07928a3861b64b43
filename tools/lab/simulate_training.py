"""`tools/simulate-training`: train peers of all tiers in one process, without a network.

Every peer has its own sliced model, optimizer and master weights. Updates go through the codec, and
all peers must end with identical weights. As in a network, teachers use their master weights from
before the students' round.

Rounds take equal wall time. With --speeds, slower peers train on the samples that they finish while
the fastest does its own; the fixed cost of a step and audits are left out.

The defaults are a byte-level model of 0.85M parameters and 512 tokens per peer and step. With
--dense, one model trains on all peers' batches, as in a data centre: this is the baseline.
"""

from __future__ import annotations

import json
import random
import sys
import time
from collections import Counter, deque
from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any

import click
import numpy as np
import torch
from torch import Tensor

from lab.attacks.catalogue import POISONING, Attack
from lab.attacks.poisoning import POISONING_ATTACKS, evade_gradient_test
from lab.dense import clip_and_step, make_optimizer, set_learning_rate
from lab.localnet.options import config_option
from psyche_p2p.cli.exit_codes import run_command
from psyche_p2p.cli.options import PATH
from psyche_p2p.codec import SignUpdate, StripeSum, VectorLayout, decode_signs, encode_signs
from psyche_p2p.config import (
    DataConfig,
    DistillationConfig,
    ModelConfig,
    OptimizerConfig,
    ScheduleConfig,
    load_run_config,
)
from psyche_p2p.coordinator.state.quorum import max_faulty
from psyche_p2p.coordinator.state.schedule import (
    compute_distillation_beta,
    compute_learning_rate,
    learning_rate_from_bits,
    learning_rate_to_bits,
)
from psyche_p2p.data.load import load_samples
from psyche_p2p.data.samples import SampleSource, load_builtin_samples
from psyche_p2p.distill.loss import StudentLoss, compute_gate, plan_distillation
from psyche_p2p.distill.targets import TeacherTargets, make_targets
from psyche_p2p.errors import LocalError
from psyche_p2p.ids import BatchInterval, Helper, PeerId, Tier
from psyche_p2p.model.nn.gradients import accumulate_gradients, best_precision, compute_loss
from psyche_p2p.model.nn.lora import adapted_model
from psyche_p2p.model.nn.moe import measure_loads
from psyche_p2p.model.nn.transformer import (
    Transformer,
    initial_model,
    initial_state,
    model_from_state,
)
from psyche_p2p.model.spec.param_root import param_root
from psyche_p2p.model.spec.schema import parameter_shapes
from psyche_p2p.model.spec.tiers import UNIVERSAL, draw_neurons, slice_state, tier_width
from psyche_p2p.optim.aggregation import Contribution, SignAggregator
from psyche_p2p.optim.helper import make_helper
from psyche_p2p.optim.optimizer import SignMuon
from psyche_p2p.optim.tips import draw_tips

_LOGITS_AT_ONCE = 1 << 22
"""Logits per evaluation micro-batch: allocating fresh memory costs more than using it."""
_PROGRESS_S = 5.0
_PAIRED_PEERS = 8
"""With --speeds, batches are reserved for so many, so a peer gets the same data in every mix."""


@dataclass(frozen=True, slots=True)
class Setting:
    """The settings of one simulated run."""

    model: ModelConfig
    data: DataConfig
    optimizer: OptimizerConfig
    schedule: ScheduleConfig
    """Rounds are of equal size here, so the schedule counts each as one token."""
    tiers: tuple[int, ...]
    steps: int
    delay: int
    seed: int
    samples_per_step: int
    """Of the fastest peer."""
    speeds: tuple[int, ...] = ()
    """Relative throughput per peer; empty if all are equal."""
    groups: int = 1
    """With more than one, stripes are filtered alone and their sums requantized."""
    helper_percent: int = 0
    """The share of their FFN suffix that the peers of smaller tiers also train, as helpers."""
    heldout_samples: int = 256
    batches_a_step: int = 0
    """Batches reserved per step; 0 for the number of peers."""
    distillation: DistillationConfig = field(default_factory=DistillationConfig)
    restarts: int = 0
    """Number of peer kills; a killed peer misses its round and loses its optimizer state."""
    attack: str = ""
    """The last peer's attack, the name of a `POISONING` attack; empty for none."""
    attackers: int = 1
    """With an attack, this many of the last peers carry it out."""
    attacked_shard: int | None = None
    """If given, the attackers are honest on all other shards."""
    knows_samples: bool = False
    """The attackers know the honest peers' secret gradient samples, and just pass that test."""
    tamper: Callable[[Peer, Tensor, SignUpdate], SignUpdate] | None = None
    """Changes the last peer's signs, given its last batch, before its optimizer commits to them."""
    is_last_trusted: bool = True
    pretrained: Mapping[str, Tensor] | None = None
    """The initial weights at tier 0, or with LoRA those of the base model."""
    samples: SampleSource | None = None
    """The dataset; None for the built-in corpus."""
    aggregates_once: bool = False
    """Peers of one tier copy the first one's weights: n times cheaper, but only it reports."""

    @property
    def rounds(self) -> int:
        return self.steps // self.optimizer.local_steps

    def find_killed(self, index: int) -> int | None:
        """Return the peer killed in this round, if any. Kills are evenly spaced and rotate."""
        moments = [turn * self.rounds // (self.restarts + 1) for turn in range(self.restarts + 1)]
        return moments.index(index) % len(self.tiers) if index in moments[1:] else None

    def count_samples(self, peer: int) -> int:
        """Return the samples that a peer finishes in a round."""
        most = self.samples_per_step * self.optimizer.local_steps
        return most * self.speeds[peer] // max(self.speeds) if self.speeds else most

    def find_batch(self, index: int, peer: int, step: int) -> BatchInterval:
        """Return a peer's batch for a local step. Batches are disjoint, also between seeds."""
        inner, count = self.optimizer.local_steps, self.count_samples(peer)
        places = self.batches_a_step or len(self.tiers)
        number = self.seed * self.steps * places + (index * places + peer) * inner
        first, steps = number * self.samples_per_step, min(inner, count)
        return BatchInterval(first + step * count // steps, first + (step + 1) * count // steps)

    def load_samples(self) -> SampleSource:
        return self.samples or load_builtin_samples(self.data)


@dataclass(slots=True)
class Peer:
    """A simulated peer: a model of its tier and its optimizer."""

    number: int
    tier: Tier
    model: Transformer
    optimizer: SignMuon
    helper: Helper | None = None
    sent_bytes: int = 0
    excluded: int = 0
    """Number of rounds in which its update was excluded."""
    losses: list[float] = field(default_factory=list)


@dataclass(slots=True)
class Simulation:
    """The state of a simulated run between two rounds."""

    setting: Setting
    samples: SampleSource
    peers: list[Peer]
    pending: deque[tuple[int, dict[int, Contribution], float]] = field(default_factory=deque)
    """Rounds not applied yet: index, contributions by peer and learning rate."""
    sum_bytes: int = 0
    tipped_pieces: int = 0
    excluded_stripes: Counter[int] = field(default_factory=Counter)
    """By peer, the parameters of all the stripes that its updates were excluded from."""
    secret: random.Random = field(default_factory=lambda: random.Random(0))


def simulate(
    setting: Setting, rounds: Iterable[int] | None = None
) -> tuple[dict[str, Any], Simulation]:
    """Train all peers, and return the summary statistics and the final state."""
    simulation, began = start(setting), time.monotonic()
    for index in rounds if rounds is not None else range(setting.rounds):
        run_round(simulation, index)
    return finish(simulation) | {"seconds": round(time.monotonic() - began, 1)}, simulation


def start(setting: Setting) -> Simulation:
    """Create the peers at their initial weights."""
    torch.manual_seed(setting.seed)
    peers = [_make_peer(setting, number, Tier(tier)) for number, tier in enumerate(setting.tiers)]
    return Simulation(setting, setting.load_samples(), peers)


def finish(simulation: Simulation) -> dict[str, Any]:
    """Apply the pending rounds, and return the summary statistics."""
    setting, peers = simulation.setting, simulation.peers
    while simulation.pending:
        _apply_oldest(simulation)
    _require_one_model(setting, peers)
    return {
        "heldout": _evaluate(simulation),
        "train_loss": _mean([loss for peer in peers for loss in peer.losses[-16:]]),
        "kilobytes_per_peer": round(sum(p.sent_bytes for p in peers) / len(peers) / 1e3, 1),
        "bits_per_parameter": _mean(
            [8 * p.sent_bytes / setting.rounds / _layout(setting, p.tier).size for p in peers]
        ),
        "sum_bits_per_parameter": round(
            8 * simulation.sum_bytes / setting.rounds / _layout(setting, Tier(0)).size, 4
        ),
        "excluded_rounds": [peer.excluded for peer in peers],
        "rounds": setting.rounds,
    }


def train_dense(setting: Setting, kind: str, rounds: Iterable[int]) -> dict[str, Any]:
    """Train the baseline: one model on the uncompressed mean gradient of all peers' batches."""
    torch.manual_seed(setting.seed)
    model, samples = initial_model(setting.model, setting.seed), setting.load_samples()
    optimizer = make_optimizer(kind, dict(model.named_parameters()), setting.optimizer.momentum)
    losses, began = [], time.monotonic()
    for index in rounds:
        rate = compute_learning_rate(setting.schedule, setting.rounds, range(index, index + 1))
        set_learning_rate(optimizer, float(rate))
        for step in range(setting.optimizer.local_steps):
            busy = (
                peer for peer in range(len(setting.tiers)) if step < setting.count_samples(peer)
            )
            batches = [setting.find_batch(index, peer, step) for peer in busy]
            tokens_bt = torch.cat([torch.from_numpy(samples.train_samples(b)) for b in batches])
            model.zero_grad(set_to_none=True)
            losses.append(accumulate_gradients(model, tokens_bt, precision=best_precision(model)))
            clip_and_step(model, optimizer)
    return {
        "heldout": _measure(setting, samples, model, Tier(0)),
        "train_loss": _mean(losses[-16:]),
        "rounds": setting.rounds,
        "seconds": round(time.monotonic() - began, 1),
    }


def _make_model(setting: Setting, tier: Tier) -> Transformer:
    if (pretrained := setting.pretrained) is None:
        return initial_model(setting.model, setting.seed, tier)
    if setting.model.lora.rank:
        adapters = initial_state(setting.model, setting.seed)
        return adapted_model(setting.model, adapters, pretrained.__getitem__)
    held = slice_state(pretrained, tier_width(setting.model, tier))
    return model_from_state(setting.model, held, tier)


def _make_peer(setting: Setting, number: int, tier: Tier) -> Peer:
    rng = np.random.default_rng([setting.seed, number])
    if tier and setting.helper_percent:
        helper, seed = Helper(tier, setting.helper_percent), _helper_seed(setting, number)
        full = _make_model(setting, UNIVERSAL)
        built = make_helper(setting.optimizer, full, helper, seed, torch.device("cpu"), rng)
        return Peer(number, UNIVERSAL, *built, helper)
    model = _make_model(setting, tier)
    parameters = dict(model.named_parameters())
    optimizer = SignMuon(setting.optimizer, setting.model, parameters, tier, rng=rng)
    return Peer(number, tier, model, optimizer)


def _helper_seed(setting: Setting, number: int) -> bytes:
    return f"{setting.seed} {number}".encode()


def run_round(simulation: Simulation, index: int) -> None:
    """Let every peer train a round, and apply the round that is due."""
    setting, peers = simulation.setting, simulation.peers
    rate = learning_rate_from_bits(
        learning_rate_to_bits(
            compute_learning_rate(setting.schedule, setting.rounds, range(index, index + 1))
        )
    )
    gate = compute_gate(setting.distillation, setting.model, index)
    for peer in peers:
        peer.model.suffix_gate = gate
    targets = _make_teacher_targets(simulation, index)
    killed = setting.find_killed(index)
    contributions = {
        peer.number: _train(simulation, peer, index, rate, targets)
        for peer in peers
        if peer.number != killed
    }
    if setting.attack:
        _attack(simulation, contributions)
    if killed is not None:
        peers[killed].optimizer.reset_state()
    simulation.pending.append((index, contributions, rate))
    if len(simulation.pending) > setting.delay:
        _apply_oldest(simulation)


def _attack(simulation: Simulation, contributions: dict[int, Contribution]) -> None:
    """Poison the last peers' updates, given the honest ones, and let them report every other."""
    setting, numbers = simulation.setting, sorted(contributions)
    honest = {number: contributions[number] for number in numbers[: -setting.attackers]}
    reported = tuple(update.peer for update in honest.values() if update.peer)
    secrets = [simulation.peers[number].optimizer._gradient_sample for number in honest]
    for number in numbers[-setting.attackers :]:
        own, attack = contributions[number], POISONING_ATTACKS[Attack(setting.attack)]
        layout = _layout(setting, own.tier)
        signs = attack(own.signs, [update.signs for update in honest.values()], layout)
        if setting.knows_samples:
            signs = evade_gradient_test(signs, list(filter(None, secrets)), layout)
        if setting.attacked_shard is not None:
            signs = _confine(setting, own, signs, setting.attacked_shard)
        contributions[number] = replace(
            own, signs=signs, distrusted=reported, is_trusted=setting.is_last_trusted
        )


def _confine(setting: Setting, own: Contribution, poisoned: SignUpdate, shard: int) -> SignUpdate:
    """Return an honest update with the poisoned signs on one shard."""
    signs_2n = np.zeros((2, _layout(setting, own.tier).size), np.int8)
    for signs_n, signs in zip(signs_2n, (own.signs, poisoned), strict=True):
        signs_n[signs.positions] = signs.values
    for stripe in SignAggregator(setting.model, own.tier).list_shards(setting.groups)[shard]:
        signs_2n[0, stripe.parts[own.tier]] = signs_2n[1, stripe.parts[own.tier]]
    return SignUpdate.of(signs_2n[0])


def _make_teacher_targets(simulation: Simulation, index: int) -> dict[int, list[TeacherTargets]]:
    """Compute the targets of every student's steps, assigning tier-0 teachers round-robin."""
    setting = simulation.setting
    if compute_distillation_beta(setting.distillation, index) == 0:
        return {}
    teachers = [peer for peer in simulation.peers if peer.tier == 0]
    students = [peer for peer in simulation.peers if peer.tier > 0]
    targets = {}
    for turn, student in enumerate(students):
        teacher = teachers[turn % len(teachers)]
        _load(teacher.model, teacher.optimizer.masters)
        steps = range(min(setting.optimizer.local_steps, setting.count_samples(student.number)))
        batches = [_tokens(simulation, student, index, step) for step in steps]
        targets[student.number] = [
            make_targets(teacher.model, tokens_bt, setting.distillation) for tokens_bt in batches
        ]
    return targets


def _train(
    simulation: Simulation,
    peer: Peer,
    index: int,
    rate: float,
    targets: dict[int, list[TeacherTargets]],
) -> Contribution:
    """Train one peer for one round, and return its contribution after a codec round trip."""
    peer.optimizer.begin_round(0, index, rate, 1, simulation.setting.count_samples(peer.number))
    for step in range(peer.optimizer.local_steps):
        tokens_bt = _tokens(simulation, peer, index, step)
        loss = _student_loss(simulation, index, targets.get(peer.number, []), step)
        peer.model.zero_grad(set_to_none=True)
        precision = best_precision(peer.model)
        peer.losses.append(
            accumulate_gradients(peer.model, tokens_bt, precision=precision, batch_loss=loss)
        )
        peer.optimizer.step(
            {name: _gradient(value) for name, value in peer.model.named_parameters()}
        )
    signs, tamper = peer.optimizer.choose_signs(), simulation.setting.tamper
    if tamper is not None and peer is simulation.peers[-1]:
        signs = tamper(peer, tokens_bt, signs)
    peer.optimizer.commit_update(index, signs)
    setting, contribution = simulation.setting, _through_bytes(peer, simulation.setting, signs)
    if peer.helper is None:
        return contribution
    seed, window = (
        _helper_seed(setting, peer.number),
        index // setting.optimizer.reset_interval_rounds,
    )
    return replace(contribution, neurons=draw_neurons(setting.model, peer.helper, seed, window))


def _student_loss(
    simulation: Simulation, index: int, targets: list[TeacherTargets], step: int
) -> StudentLoss | None:
    if not targets:
        return None
    config = simulation.setting.distillation
    beta = compute_distillation_beta(config, index)
    plan = plan_distillation(config, beta, targets[step].mean_top_mass())
    return StudentLoss(plan, targets[step])


def _tokens(simulation: Simulation, peer: Peer, index: int, step: int) -> Tensor:
    batch = simulation.setting.find_batch(index, peer.number, step)
    return torch.from_numpy(simulation.samples.train_samples(batch))


def _gradient(parameter: Tensor) -> Tensor:
    return torch.zeros_like(parameter) if parameter.grad is None else parameter.grad


def _through_bytes(peer: Peer, setting: Setting, signs: SignUpdate) -> Contribution:
    size = _layout(setting, peer.tier).size
    sections = encode_signs(signs, size)
    peer.sent_bytes += sum(len(data) for data in sections.values())
    name, distrusted = PeerId(str(peer.number)), peer.optimizer.reputation.peers
    weight = setting.count_samples(peer.number)
    return Contribution(peer.tier, decode_signs(sections, size), name, distrusted, weight=weight)


def _layout(setting: Setting, tier: Tier) -> VectorLayout:
    return VectorLayout.of(parameter_shapes(setting.model, tier))


@torch.no_grad()
def _apply_oldest(simulation: Simulation) -> None:
    index, contributions, rate = simulation.pending.popleft()
    setting, updates = simulation.setting, list(contributions.values())
    fault_bound = max_faulty(len(simulation.peers) - (not setting.is_last_trusted))
    absent = (peer.number for peer in simulation.peers if peer.number not in contributions)
    missing_samples = sum(map(setting.count_samples, absent))
    sums = _reduce(simulation, updates, fault_bound, missing_samples)
    for stripe_sum in sums:
        for number, is_included in zip(contributions, stripe_sum.included, strict=True):
            simulation.excluded_stripes[number] += (
                0 if is_included else stripe_sum.stripe.largest.size
            )
    first, counted = simulation.peers[0], tuple[bool, ...]()
    for peer in simulation.peers:
        if setting.aggregates_once and peer is not first:
            for name, master in peer.optimizer.masters.items():
                master.copy_(first.optimizer.masters[name])
            peer.optimizer.forget_before(index + 1)
        elif sums:
            _observe(simulation, peer, index, contributions)
            counted = peer.optimizer.apply_sums(index, sums, rate)
        else:
            counted = peer.optimizer.apply(index, updates, rate, 1, fault_bound, missing_samples)
        peer.excluded += not dict(zip(contributions, counted, strict=True)).get(peer.number, True)


def _observe(
    simulation: Simulation, peer: Peer, index: int, contributions: dict[int, Contribution]
) -> None:
    """Show a peer its shard's pieces, and those that it is tipped to; seats go round the groups."""
    if peer.number not in contributions:
        return
    groups, updates = simulation.setting.groups, list(contributions.values())
    seats, own = [number % groups for number in contributions], [*contributions].index(peer.number)
    tips = draw_tips(updates, seats, own, simulation.secret)
    simulation.tipped_pieces += len(tips)
    held = [(update, {seats[own]: update.signs}) for update in updates]
    for place, shard in tips:
        held[place][1][shard] = updates[place].signs
    peer.optimizer.observe_pieces(index, held, groups)


def _reduce(
    simulation: Simulation, updates: list[Contribution], fault_bound: int, missing_samples: int
) -> list[StripeSum]:
    """Return the sums of all shards, as honest reducers make them; none with one group."""
    setting = simulation.setting
    if setting.groups == 1:
        return []
    reducer = SignAggregator(setting.model, Tier(0))
    sums = [
        stripe_sum
        for stripes in reducer.list_shards(setting.groups)
        for stripe_sum in reducer.reduce(
            updates,
            stripes,
            fault_bound=fault_bound,
            missing_samples=missing_samples,
            local_steps=setting.optimizer.local_steps,
        )
    ]
    simulation.sum_bytes += sum(len(stripe_sum.encode()) for stripe_sum in sums)
    return sums


def _require_one_model(setting: Setting, peers: list[Peer]) -> None:
    """Require bit-identical master weights within the smallest peer's tier."""
    smallest = Tier(max(peer.tier for peer in peers))
    width = tier_width(setting.model, smallest)
    roots = {
        param_root(setting.model, slice_state(peer.optimizer.masters, width), smallest)
        for peer in peers
    }
    if len(roots) > 1:
        raise LocalError(f"{len(peers)} peers ended with {len(roots)} different models")


def _evaluate(simulation: Simulation) -> dict[str, float]:
    """Evaluate the largest peer's master weights at every tier."""
    peer = min(simulation.peers, key=lambda peer: peer.model.held_tier)
    _load(peer.model, peer.optimizer.masters)
    return _measure(simulation.setting, simulation.samples, peer.model, peer.tier)


@torch.no_grad()
def _measure(
    setting: Setting, samples: SampleSource, model: Transformer, largest: Tier
) -> dict[str, float]:
    """Return the held-out loss per tier and, for an MoE, the extreme relative expert loads."""
    model.suffix_gate = compute_gate(setting.distillation, setting.model, setting.rounds)
    tokens_bt = torch.from_numpy(samples.heldout_samples(0, setting.heldout_samples))
    logits_a_sample = setting.model.vocab_size * tokens_bt.shape[1]
    micro_batch, losses = max(1, _LOGITS_AT_ONCE // logits_a_sample), {}
    for tier in range(largest, setting.model.max_tier + 1):
        view = model.view_at(Tier(tier))
        sums = [
            float(compute_loss(model, part_bt, view)) * len(part_bt)
            for part_bt in torch.split(tokens_bt, micro_batch)
        ]
        losses[f"tier{tier}"] = round(sum(sums) / len(tokens_bt), 4)
    loads = measure_loads(model)
    if loads:
        losses |= {"idlest_expert": loads[0], "busiest_expert": loads[-1]}
    return losses


@torch.no_grad()
def _load(model: Transformer, values: Mapping[str, Tensor]) -> None:
    for name, parameter in model.named_parameters():
        parameter.copy_(values[name])


def _mean(values: list[float]) -> float:
    return round(sum(values) / len(values), 4)


def _with_progress(rounds: int) -> Iterator[int]:
    """Yield round indices, printing progress every few seconds if stderr is a terminal."""
    printed_s = time.monotonic()
    for index in range(rounds):
        if sys.stderr.isatty() and time.monotonic() - printed_s > _PROGRESS_S:
            printed_s = time.monotonic()
            click.echo(f"round {index} of {rounds}", err=True)
        yield index


def _parse_tiers(text: str) -> tuple[int, ...]:
    try:
        tiers = tuple(int(part) for part in text.split(","))
    except ValueError:
        tiers = (-1,)
    if not all(0 <= tier <= 2 for tier in tiers):
        raise click.BadParameter(f"{text!r} is not a list like 0,1,2", param_hint="--tiers")
    return tiers


def _parse_speeds(text: str | None, peers: int, most_samples: int) -> tuple[int, ...]:
    parts = text.split(",") if text else []
    if text and (len(parts) != peers or not all(part.isdecimal() and int(part) for part in parts)):
        cause = f"{text!r} is not a list like 16,1,1, with a number for each of {peers} peers"
        raise click.BadParameter(cause, param_hint="--speeds")
    speeds = tuple(map(int, parts))
    if speeds and most_samples * min(speeds) < max(speeds):
        cause = "the slowest peer finishes no sample in a round; raise --batch-size"
        raise click.BadParameter(cause, param_hint="--speeds")
    return speeds


def load_run(
    path: Path | None, data_dir: Path | None, *, is_micro: bool
) -> tuple[ModelConfig, DataConfig, SampleSource | None]:
    """Load a run's model and data, or default to a small byte-level model."""
    if path is not None:
        config = load_run_config(path)
        return config.model, config.data, load_samples(config, data_dir)
    width, layers, heads, length = (32, 2, 2, 32) if is_micro else (128, 3, 4, 64)
    model = ModelConfig(
        vocab_size=256,
        hidden_size=width,
        intermediate_size=4 * width,
        num_layers=layers,
        num_attention_heads=heads,
        num_key_value_heads=heads,
        max_seq_len=length,
        max_tier=2,
    )
    return model, DataConfig(sequence_length=length), None


def _make_setting(options: dict[str, Any]) -> Setting:
    rounds = options["steps"] // options["local_steps"]
    if not rounds:
        cause = f"must be at least --local-steps ({options['local_steps']})"
        raise click.BadParameter(cause, param_hint="--steps")
    tiers = _parse_tiers(options["tiers"])
    if options["attack"] and (any(tiers) or len(tiers) < 2):
        raise click.BadParameter("needs at least two peers, all at tier 0", param_hint="--attack")
    if options["untrusted"] and not options["attack"]:
        raise click.BadParameter("needs --attack", param_hint="--untrusted")
    model, data, samples = load_run(options["path"], options["data_dir"], is_micro=options["micro"])
    return Setting(
        model=model,
        data=data,
        samples=samples,
        optimizer=OptimizerConfig(
            **{
                key: options[key]
                for key in ("sign_step_scale", "reset_interval_rounds", "local_steps")
            },
            momentum=options["momentum"],
        ),
        schedule=ScheduleConfig(
            kind="cosine",
            learning_rate=options["learning_rate"],
            warmup_tokens=max(1, rounds // 16),
        ),
        tiers=tiers,
        steps=options["steps"],
        delay=options["delay"],
        seed=options["seed"],
        samples_per_step=options["batch_size"],
        heldout_samples=1024 if options["micro"] else 256,
        batches_a_step=max(_PAIRED_PEERS, len(tiers)) if options["speeds"] else 0,
        speeds=_parse_speeds(
            options["speeds"], len(tiers), options["batch_size"] * options["local_steps"]
        ),
        groups=options["groups"],
        restarts=options["restarts"],
        attack=options["attack"] or "",
        is_last_trusted=not options["untrusted"],
    )


@click.command(epilog="Example: tools/simulate-training --tiers 0,1,1 --delay 1 --seed 3")
@config_option(None)
@click.option("--data-dir", type=PATH, help="Where the token files of --config are.")
@click.option(
    "--micro", is_flag=True, help="Without --config: 49k parameters, and samples of 32 tokens."
)
@click.option("--tiers", default="0,0,0", show_default=True, help="One tier per peer.")
@click.option(
    "--sign-step-scale",
    type=click.FloatRange(0, min_open=True),
    default=2.0,
    show_default=True,
    help="Step size of a sign after one local step, in multiples of the learning rate.",
)
@click.option(
    "--reset-interval-rounds",
    type=click.IntRange(1, 1 << 20),
    default=16,
    show_default=True,
    help="Reset momentum and the error-feedback residual every N rounds.",
)
@click.option(
    "--momentum",
    type=click.FloatRange(0, 1, max_open=True),
    default=OptimizerConfig().momentum,
    show_default=True,
    help="Muon's momentum coefficient, also with --dense.",
)
@click.option("--local-steps", type=click.IntRange(1, 10000), default=1, show_default=True)
@click.option(
    "--learning-rate",
    type=click.FloatRange(0, min_open=True),
    default=1.2e-2,
    show_default=True,
    help="Peak learning rate.",
)
@click.option("--steps", type=click.IntRange(1), default=200, show_default=True)
@click.option(
    "--batch-size",
    type=click.IntRange(1),
    default=8,
    show_default=True,
    help="Samples per step of the fastest peer.",
)
@click.option("--speeds", help="Relative throughput per peer, as in 16,1,1.")
@click.option(
    "--groups",
    type=click.IntRange(1, 64),
    default=1,
    show_default=True,
    help="Groups of reducers; with more than one, aggregation is sharded and sums are requantized.",
)
@click.option(
    "--dense",
    type=click.Choice(["muon", "adamw"]),
    help="Baseline: train one model on all peers' batches with this optimizer.",
)
@click.option(
    "--delay",
    type=click.IntRange(0, 1),
    default=0,
    show_default=True,
    help="Staleness of updates, in rounds.",
)
@click.option(
    "--restarts",
    type=click.IntRange(0),
    default=0,
    show_default=True,
    help="Number of peer restarts; each misses the current round.",
)
@click.option(
    "--attack",
    type=click.Choice([attack.value for attack in POISONING]),
    help="Poisoning attack of the last peer, which sees the other updates first.",
)
@click.option("--untrusted", is_flag=True, help="The attacker is a stranger in an open run.")
@click.option("--seed", type=click.IntRange(0, 1000), default=0, show_default=True)
@click.option("--threads", type=click.IntRange(1), default=1, show_default=True)
@click.option("--json", "as_json", is_flag=True, help="One line of JSON.")
def simulate_training(threads: int, dense: str | None, as_json: bool, **options: Any) -> None:
    """Train a small model with several in-process peers, by default on the built-in corpus."""
    torch.set_num_threads(threads)
    setting = _make_setting(options)
    rounds = _with_progress(setting.rounds)
    outcome = train_dense(setting, dense, rounds) if dense else simulate(setting, rounds)[0]
    if as_json:
        click.echo(json.dumps({"dense": dense, **options, **outcome}, default=str))
        return
    for name, value in outcome.items():
        click.echo(f"{name:20} {value}")


if __name__ == "__main__":
    run_command(simulate_training)
