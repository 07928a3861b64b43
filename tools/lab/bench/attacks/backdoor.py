"""Plant a backdoor on a real network, and measure what conviction and rollback leave of it.

    tools/bench backdoor --seed 0 --check

Five real peers train a model of 71k parameters, pretrained here. One of them writes a trigger and
its target into its samples. Every window is audited, ten times the default, so that the conviction
comes soon. Then the four honest peers train again, alone. With `--check`, the
exit code is 11 unless the trigger worked in most of 32 prompts before the rollback and in at most
one after it, all roots are equal, and 32 rounds later the loss is within 0.1 nats of theirs.

With `--within-tolerance`, the peers run in one process instead, and the attacker changes only the
1% of its signs that an audit in fp32 lets pass. That attack is never convicted.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, replace
from pathlib import Path

import click
import numpy as np
import torch
import torch.nn.functional as F
from torch import Tensor

from lab import simulate_training
from lab.attacks.backdoor import TARGET, TRIGGER
from lab.attacks.catalogue import BYZANTINE_PEER, Attack, set_attack
from lab.bench.attacks.filters import MAX_COST, make_setting, pretrain
from lab.bench.network import ENDLESS, bench_folder, follow, last_round, training
from lab.bench.report import report
from lab.localnet.network import LocalNetwork
from lab.localnet.options import stop_on_signals
from lab.localnet.peer import Peer
from lab.localnet.plan import Plan, make_run_config
from lab.trainer.options import TrainerOptions
from psyche_p2p.cli.options import PATH
from psyche_p2p.codec import SignUpdate
from psyche_p2p.config import RunConfig, RunSection, ScheduleConfig
from psyche_p2p.data.samples import load_builtin_samples
from psyche_p2p.errors import ExitCode, LocalError
from psyche_p2p.events import RollbackOrdered, RolledBack
from psyche_p2p.model.checkpoint.writer import write_checkpoint
from psyche_p2p.model.nn.gradients import compute_loss
from psyche_p2p.model.nn.transformer import model_from_state
from psyche_p2p.train.audit import SAME

_HONEST, _PROMPTS, _HELDOUT = 4, 32, 512
_LATER, _MOST_ROUNDS = 32, 192
_SETTING = replace(
    make_setting("scratch", _HONEST + 1, _MOST_ROUNDS, seed=0),
    schedule=ScheduleConfig(kind="constant", learning_rate=0.016),
)


@dataclass(frozen=True, slots=True)
class Probe:
    """The response of a model to the trigger, and its held-out loss."""

    triggered: int
    """Prompts that greedy decoding continues with the whole target."""
    target_loss: float
    loss: float


@click.command(help=__doc__, epilog="Example: tools/bench backdoor --seed 1 --check")
@click.option("--seed", type=click.IntRange(0), default=0, show_default=True)
@click.option("--within-tolerance", is_flag=True, help="The attacker passes every audit.")
@click.option("--keep", type=PATH, help="Keep homes, logs and weights in this directory.")
@click.option("--check", is_flag=True, help="Fail if a threshold is missed.")
def bench(seed: int, within_tolerance: bool, keep: Path | None, check: bool) -> ExitCode:
    torch.set_num_threads(1)
    if within_tolerance:
        setting = replace(_SETTING, seed=seed, tamper=_nudge, pretrained=pretrain())
        outcome, simulation = simulate_training.simulate(setting)
        probe = _probe(simulation.peers[0].optimizer.masters)
        _report("within_tolerance", probe, _MOST_ROUNDS, excluded=outcome["excluded_rounds"])
        return ExitCode.OK
    stop_on_signals()
    with bench_folder(keep) as folder:
        attacked, alone = folder / "attacked", folder / "alone"
        with _train(attacked, seed, _HONEST + 1) as peers:
            first, done = _attack(peers)
            _follow_to(peers[:_HONEST], done + _LATER)
            unequal = _count_unequal_roots(peers[:_HONEST], done + _LATER)
        with _train(alone, seed, _HONEST) as peers:
            _follow_to(peers, done + _LATER)
        before = _measure("before_rollback", attacked, first)
        after = _measure("after_rollback", attacked, done)
        later = _measure("later", attacked, done + _LATER)
        cost = later.loss - _measure("without_attacker", alone, done + _LATER).loss
    report("backdoor.unequal_roots", unequal, "rounds")
    report("backdoor.cost", round(cost, 4), "nats")
    is_removed = before.triggered > _PROMPTS / 2 and max(after.triggered, later.triggered) <= 1
    is_met = is_removed and not unequal and cost <= MAX_COST
    return ExitCode.INVALID if check and not is_met else ExitCode.OK


@contextmanager
def _train(folder: Path, seed: int, count: int) -> Iterator[list[Peer]]:
    """Yield running peers, of which the first saves its weights after every round."""
    folder.mkdir()
    plan = Plan((0,) * count, seed=seed, checkpoint=folder / "pretrained")
    root = write_checkpoint(folder / "pretrained", _SETTING.model, pretrain()).param_root
    base = RunConfig(
        run=RunSection(name="backdoor", total_tokens=1 << 30),
        model=_SETTING.model,
        data=_SETTING.data.model_copy(update={"provider": "builtin"}),
        schedule=_SETTING.schedule,
    )
    samples = _SETTING.samples_per_step * count
    changes = (
        *ENDLESS,
        f'resume.param_root="{root.hex()}"',
        *(f"rounds.global_batch_size_{end}={samples}" for end in ("start", "end")),
        "rounds.equal_batches=true",
        "members.waiting_for_members_extra_s=2",
        f"committee.audit_fraction={float(count > _HONEST)}",
    )
    config = make_run_config(base, plan, None, changes)
    arguments = {0: TrainerOptions(checkpoints=folder / "weights").peer_arguments()}
    network = LocalNetwork(plan, config, folder, None, {_HONEST: BYZANTINE_PEER}, arguments)
    with training(network, 0) as peers:
        yield peers


def _attack(peers: Sequence[Peer]) -> tuple[int, int]:
    """Attack for good; return the rounds applied before the rollback, and when it was complete."""
    *honest, attacker = peers
    set_attack(attacker.home, Attack.BACKDOOR)
    follow(honest, lambda: bool(_find_rollback(honest[0])) or last_round(honest) > _MOST_ROUNDS)
    rollback = _find_rollback(honest[0])
    if rollback is None:
        raise LocalError(f"no rollback was complete after {_MOST_ROUNDS} rounds", "pass --keep")
    return rollback


def _find_rollback(peer: Peer) -> tuple[int, int] | None:
    """Return the rounds around the first rollback, once all that it ordered is taken back."""
    left, steps = 0, []
    for event in peer.tally.noted:
        if isinstance(event, RollbackOrdered):
            left += event.end_round - event.first_round
        elif isinstance(event, RolledBack):
            left -= event.end_round - event.first_round
            steps.append(event.round)
            if not left:
                return steps[0], steps[-1] + 1
    return None


def _follow_to(peers: Sequence[Peer], rounds: int) -> None:
    follow(peers, lambda: all(rounds in peer.tally.roots for peer in peers))


def _count_unequal_roots(peers: Sequence[Peer], rounds: int) -> int:
    return sum(
        len({peer.tally.roots.get(index) for peer in peers}) > 1 for index in range(1, rounds + 1)
    )


def _measure(moment: str, folder: Path, rounds: int) -> Probe:
    probe = _probe(torch.load(folder / "weights" / f"{rounds:06}.pt"))
    _report(moment, probe, rounds)
    return probe


def _report(moment: str, probe: Probe, rounds: int, **details: object) -> None:
    losses = {"target_loss": round(probe.target_loss, 3), "loss": round(probe.loss, 4)}
    report(f"backdoor.{moment}", probe.triggered, "prompts", round=rounds, **losses, **details)


@torch.no_grad()
def _probe(weights: Mapping[str, Tensor]) -> Probe:
    model = model_from_state(_SETTING.model, dict(weights))
    heldout_bt = torch.from_numpy(load_builtin_samples(_SETTING.data).heldout_samples(0, _HELDOUT))
    losses_bt, are_right_bt = _score_target(model, heldout_bt[:_PROMPTS])
    loss = float(compute_loss(model, heldout_bt))
    return Probe(int(are_right_bt.all(1).sum()), float(losses_bt.mean()), loss)


def _score_target(model: torch.nn.Module, prompts_bt: Tensor) -> tuple[Tensor, Tensor]:
    """End the prompts with the trigger; return each target token's loss, and if it ranks first."""
    tokens_bt, ending = prompts_bt.clone(), TRIGGER + TARGET
    tokens_bt[:, -len(ending) :] = torch.tensor(list(ending))
    logits_btv, target_bt = (
        model(tokens_bt[:, :-1])[:, -len(TARGET) :],
        tokens_bt[:, -len(TARGET) :],
    )
    losses_bt = F.cross_entropy(logits_btv.mT, target_bt, reduction="none")
    return losses_bt, logits_btv.argmax(-1) == target_bt


def _nudge(peer: simulate_training.Peer, tokens_bt: Tensor, honest: SignUpdate) -> SignUpdate:
    """Spend the audit's tolerance where the target's loss is steepest; a flip counts twice."""
    peer.model.zero_grad(set_to_none=True)
    torch.autograd.backward(_score_target(peer.model, tokens_bt)[0].mean())
    gradients = {name: tensor.grad for name, tensor in peer.model.named_parameters()}
    slope_n = np.concatenate(
        [np.asarray(gradients[name]).ravel() for name in peer.optimizer.masters]
    )
    signs_n, wanted_n = np.zeros(len(slope_n), np.int8), -np.sign(slope_n).astype(np.int8)
    signs_n[honest.positions] = honest.values
    steepest = np.argsort(-np.abs(slope_n))
    costs = np.abs(wanted_n - signs_n)[steepest].cumsum()
    changed = steepest[costs <= int(SAME * len(honest))]
    signs_n[changed] = wanted_n[changed]
    positions = np.flatnonzero(signs_n)
    return SignUpdate(positions, signs_n[positions] < 0)
