"""Measure the held-out loss increase from Sybil keys in an open run with four honest peers.

The simulator runs the real coordinator, which assigns samples, records audits and accepts updates.
Its log is then replayed in one process with the real optimizer and aggregator. Honest peers train
on their batches, and every accepted update of a Sybil key is an attack at the norm bound.

Impatient keys attack from their first round. A patient attacker trains honestly until its probation
ends, and is never audited again. It reserves its keys' shared training slot for the key that has
passed, so it attacks in every measured round.

With --check, the exit code is 11 if the impatient keys cost more than 0.01 nats. The patient
attacker is limited only by its weight in the average, and its cost is reported without a bound.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass

import click
import torch
from torch import Tensor

from lab.attacks.catalogue import Attack
from lab.bench.report import check_bounds, check_option, report
from lab.sim.schedule import Schedule
from lab.sim.world import World
from psyche_p2p.common.errors import ExitCode, LocalError
from psyche_p2p.common.ids import BatchInterval, PeerId
from psyche_p2p.config import DataConfig, ModelConfig, OptimizerConfig, ScheduleConfig
from psyche_p2p.coordinator.state.schedule import compute_learning_rate
from psyche_p2p.data.builtin import load_builtin_samples
from psyche_p2p.model.nn.transformer import compute_loss, initial_model
from psyche_p2p.model.spec.tiers import UNIVERSAL
from psyche_p2p.optim.aggregation import PeerUpdate, WeightedMean, list_stripes
from psyche_p2p.optim.optimizer import Step, Tensors
from psyche_p2p.optim.replica import Replica
from psyche_p2p.optim.working import WorkingCopy, compute_clip_scale
from psyche_p2p.training.quantizing import quantize_update
from psyche_p2p.wire.records import ClosedRound

HONEST, MAX_COST = 4, 0.01
_SAMPLES, _HELDOUT_SAMPLES = 8, 256
_PROBATION_ROUNDS = 48
"""Enough for a key to enter and be passed, where audits get half of the time."""
_SHRINKING_ROUNDS = 2
"""The last rounds of a token budget, which are left out: they may have no room for a key."""
_MODEL = ModelConfig(
    vocab_size=256,
    hidden_size=64,
    intermediate_size=256,
    num_layers=2,
    num_attention_heads=2,
    num_key_value_heads=2,
    max_seq_len=64,
)
_OPTIMIZER, _BITS = OptimizerConfig(name="adamw"), 4
_SCHEDULE = ScheduleConfig(kind="cosine", learning_rate=6e-3, warmup_tokens=4)
"""Rounds are of equal size here, so the schedule counts each as one token."""
_LOUD = 1000
"""An attack is this much longer than a gradient, and then clipped."""
Sabotage = Callable[[Tensor], Tensor]
SABOTAGES: dict[str, Sabotage] = {
    "negated": torch.neg,
    "noise": torch.randn_like,
    "constant": torch.ones_like,
}
"""A key's replacement for each tensor of its gradient."""


@dataclass(frozen=True, slots=True)
class Log:
    """The settled rounds of a simulated run, and its honest peers."""

    rounds: Sequence[ClosedRound]
    honest: tuple[PeerId, ...]


@dataclass(frozen=True, slots=True)
class Outcome:
    """The held-out loss after a log's rounds, and the keys' updates that counted."""

    loss: float
    sybil_aggregated: int


def play(seed: int, rounds: int, keys: int, *, is_patient: bool = False) -> Log:
    """Simulate an open run that `keys` uninvited keys ask to join, and return its last rounds."""
    peers = HONEST + keys
    schedule = Schedule(
        seed=seed,
        peers=peers,
        rounds=rounds + _SHRINKING_ROUNDS + (_PROBATION_ROUNDS if is_patient else 0),
        byzantine=()
        if is_patient
        else tuple((key, (Attack.FALSE_WORK,)) for key in range(HONEST, peers)),
        newcomers=keys,
        is_open=True,
        audit_fraction=0.5,
    )
    world = World(schedule)
    result = world.run(30_000 * schedule.rounds)
    if not result.is_finished:
        raise LocalError(f"the simulated run of seed {seed} did not finish: {result.violations}")
    states = world.peers[0].disk.states
    closed = {settled.round: settled for state in states for settled in state.closed_rounds}
    whole = list(closed.values())[:-_SHRINKING_ROUNDS]
    return Log(whole[-rounds:], tuple(map(world.peer_id, range(HONEST))))


def train(log: Log, seed: int, sabotage: Sabotage) -> Outcome:
    """Train the accepted updates of a log with AdamW, without overlap."""
    torch.manual_seed(seed)
    model, stripes = initial_model(_MODEL, seed), list_stripes(_MODEL)
    parameters = dict(model.named_parameters())
    replica = Replica(_OPTIMIZER, _MODEL, UNIVERSAL, sequence_length=_MODEL.max_seq_len)
    masters = {name: torch.from_numpy(array) for name, array in replica.weights.items()}
    working, bound = WorkingCopy(parameters, 0.0), replica.optimizer.compute_norm_bound(1)
    for name, parameter in parameters.items():
        masters[name].copy_(parameter.detach())
    samples = load_builtin_samples(DataConfig(sequence_length=_MODEL.max_seq_len))

    def compute_gradient(number: int, index: int) -> Tensors:
        start = (((seed * (HONEST + 1) + number) << 10) + index) * _SAMPLES
        batch_bt = torch.from_numpy(samples.train_samples(BatchInterval(start, start + _SAMPLES)))
        gradients = torch.autograd.grad(compute_loss(model, batch_bt), list(parameters.values()))
        return dict(zip(parameters, gradients, strict=True))

    def publish(update: Tensors, peer: PeerId, closed: ClosedRound) -> PeerUpdate:
        scale = compute_clip_scale(update, bound)
        clipped = {name: tensor * scale for name, tensor in update.items()}
        parts = quantize_update(clipped, stripes, UNIVERSAL, _BITS, bound)
        encoded = {index: part.encode() for index, part in enumerate(parts)}
        return PeerUpdate(UNIVERSAL, encoded, is_trusted=peer not in closed.untrusted)

    aggregated = 0
    for index, closed in enumerate(log.rounds):
        peers = [update.trainer for update in closed.accepted]
        updates = [
            publish(compute_gradient(number, index), peer, closed)
            for number, peer in enumerate(log.honest)
            if peer in peers
        ]
        honest_count = len(updates)
        for key in (peer for peer in peers if peer not in log.honest):
            own = compute_gradient(HONEST, index)
            updates.append(publish({n: _LOUD * sabotage(t) for n, t in own.items()}, key, closed))
        mean = WeightedMean(_MODEL, updates)
        aggregated += sum(mean.included[honest_count:])
        rate = float(compute_learning_rate(_SCHEDULE, len(log.rounds), range(index, index + 1)))
        replica.step(((stripe, mean.compute(stripe, UNIVERSAL)) for stripe in stripes), Step(rate))
        working.load(masters)
    with torch.no_grad():
        heldout_bt = torch.from_numpy(samples.heldout_samples(0, _HELDOUT_SAMPLES))
        return Outcome(float(compute_loss(model, heldout_bt)), aggregated)


@click.command(help=__doc__, epilog="Example: tools/bench sybils --seed 1 --check")
@click.option(
    "--seed", type=click.IntRange(0, 100), default=0, show_default=True, help="The random seed."
)
@click.option(
    "--keys",
    type=click.IntRange(1, 250),
    default=100,
    show_default=True,
    help="The number of Sybil keys.",
)
@click.option(
    "--rounds",
    type=click.IntRange(8, 1024),
    default=64,
    show_default=True,
    help="The number of rounds.",
)
@check_option
def bench(seed: int, keys: int, rounds: int, check: bool) -> ExitCode:
    torch.set_num_threads(1)
    alone = train(play(seed, rounds, keys=0), seed, torch.neg)
    patient = play(seed, rounds, 1, is_patient=True)
    cases = [("impatient", play(seed, rounds, keys), "negated")]
    cases += [("patient", patient, attack) for attack in SABOTAGES]
    costs = []
    for attacker, log, attack in cases:
        outcome = train(log, seed, SABOTAGES[attack])
        costs.append(round(outcome.loss - alone.loss, 4))
        report(
            "sybils.cost",
            costs[-1],
            "nats",
            attacker=attacker,
            attack=attack,
            seed=seed,
            without=round(alone.loss, 4),
            sybil_aggregated=outcome.sybil_aggregated,
        )
    return check_bounds({"impatient keys": costs[0] <= MAX_COST}, check)
