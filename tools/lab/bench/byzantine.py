"""Measure how soon audits eject a Byzantine trainer, and what the audits cost.

    tools/bench byzantine --seeds 10

For each attack and seed, five real peers of tiers 0, 0, 0, 1, 1 train, and the last starts to
attack. Reported are the rounds until the first proof and until ejection (0: never), and the
fraction of honest trainers' time spent on audits. The honest peers differ numerically, and none may
be convicted; `--attack none` runs only them. With `--bf16`, two of them emulate a GPU's bf16.
"""

from __future__ import annotations

import shlex
import tempfile
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import asdict, dataclass
from pathlib import Path
from statistics import fmean, median

import click

from lab.attacks.catalogue import BYZANTINE_PEER, ON_REAL_PEERS, Attack, set_attack
from lab.bench.network import ENDLESS, follow, last_round, training
from lab.bench.report import report
from lab.localnet.network import LocalNetwork
from lab.localnet.options import config_option, stop_on_signals
from lab.localnet.peer import Peer
from lab.localnet.plan import Plan, make_run_config
from lab.trainer.options import TrainerOptions
from psyche_p2p.cli.options import changes_option
from psyche_p2p.config import load_run_config
from psyche_p2p.errors import ExitCode
from psyche_p2p.events import Audited, Event, MemberChanged, PeerFaulted

_TIERS = (0, 0, 0, 1, 1)
"""Every tier-0 peer can audit the last peer, and a verdict needs four jurors."""
_ATTACKS = (
    Attack.NEGATED,
    Attack.OLD_WORK,
    Attack.STALE_UPDATE,
    Attack.ANOTHERS_BATCH,
    Attack.LAST_BATCH,
    Attack.LATE_FALSE_WORK,
    Attack.HALF_BATCH,
    Attack.OTHER_TEXT,
    Attack.WRONG_TOKENS,
    Attack.LATE_FREE_RIDER,
)
_CHOICES = [attack.value for attack in ON_REAL_PEERS]
_COMPATIBLE = ("env", "MKL_CBWR=COMPATIBLE")
_HONEST_ROUNDS = 3


@dataclass(frozen=True, slots=True)
class Trial:
    """The result of one attack, from its start to the attacker's ejection."""

    proven_after: int
    ejected_after: int
    """Rounds until ejection; 0 for never."""
    audit_fraction: float
    honest_accused: int
    round_s: float


@click.command(help=__doc__, epilog="Example: tools/bench byzantine --attack negated --seeds 3")
@click.option("--attack", "names", multiple=True, type=click.Choice(_CHOICES))
@click.option(
    "--seeds", type=click.IntRange(1), default=10, show_default=True, help="Number of seeds."
)
@click.option("--first-seed", type=click.IntRange(0), default=0, show_default=True)
@click.option(
    "--rounds", type=click.IntRange(1), default=300, show_default=True, help="Round limit."
)
@click.option("--bf16", "has_bf16", is_flag=True, help="Two honest peers train in bf16.")
@config_option("nano")
@changes_option
def bench(
    names: tuple[str, ...],
    seeds: int,
    first_seed: int,
    rounds: int,
    has_bf16: bool,
    path: Path,
    changes: tuple[str, ...],
) -> ExitCode:
    stop_on_signals()
    for attack in map(Attack, names) if names else _ATTACKS:
        trials = []
        for seed in range(first_seed, first_seed + seeds):
            with _network(seed, path, changes, attack, has_bf16) as peers:
                trials.append(_run_trial(peers, attack, rounds))
            latest = trials[-1]
            about = {"attack": attack.value, "seed": seed, **asdict(latest)}
            report("byzantine.trial", latest.ejected_after, "rounds", **about)
        proven = median(trial.proven_after or rounds + 1 for trial in trials)
        ejected = median(trial.ejected_after or rounds + 1 for trial in trials)
        report("byzantine.proven_after", proven, "rounds", attack=attack.value)
        report("byzantine.ejected_after", ejected, "rounds", attack=attack.value)
        share = round(fmean(trial.audit_fraction for trial in trials), 3)
        report("byzantine.audit_fraction", share, attack=attack.value)
        report(
            "byzantine.honest_accused",
            sum(trial.honest_accused for trial in trials),
            attack=attack.value,
        )
    return ExitCode.OK


@contextmanager
def _network(
    seed: int, path: Path, changes: Sequence[str], attack: Attack, has_bf16: bool
) -> Iterator[list[Peer]]:
    """Yield the peers of a network that has trained a few honest rounds."""
    plan = Plan(_TIERS, seed=seed)
    config = make_run_config(load_run_config(path), plan, None, (*ENDLESS, *changes))
    with tempfile.TemporaryDirectory(prefix="psyche-byzantine-") as folder:
        programs = {} if attack is Attack.NONE else {len(_TIERS) - 1: BYZANTINE_PEER}
        arguments = _choose_arguments(has_bf16)
        network = LocalNetwork(plan, config, Path(folder), None, programs, arguments)
        with training(network, _HONEST_ROUNDS) as peers:
            yield peers


def _choose_arguments(has_bf16: bool) -> dict[int, tuple[str, ...]]:
    """Return per-peer arguments that make the peers' floating-point results differ."""
    precisions = ("float32", "bfloat16") if has_bf16 else (None, None)
    trainers = [
        TrainerOptions(precision=precisions[place % 2]).command() for place in range(len(_TIERS))
    ]
    trainers[2] = (*_COMPATIBLE, *trainers[2])
    own = {1: ("--micro-batch", "1"), 3: ("--threads", "2")}
    return {
        place: ("--trainer-command", shlex.join(trainer), *own.get(place, ()))
        for place, trainer in enumerate(trainers)
    }


def _run_trial(peers: Sequence[Peer], attack: Attack, most_rounds: int) -> Trial:
    *others, culprit = peers
    honest = peers if attack is Attack.NONE else others
    set_attack(culprit.home, attack)
    first, began_s = last_round(honest), time.monotonic()
    after: dict[type[Event], int] = {}

    def is_over() -> bool:
        """Record the rounds of proof and ejection; return True at ejection or timeout."""
        rounds = last_round(honest) - first
        for peer in honest:
            for event in peer.tally.noted:
                if _condemns(event, culprit):
                    after.setdefault(type(event), rounds)
        return MemberChanged in after or rounds >= most_rounds

    follow(honest, is_over)
    seconds, rounds = time.monotonic() - began_s, last_round(honest) - first
    noted = [event for peer in honest for event in peer.tally.noted]
    audits_s = sum(event.seconds for event in noted if isinstance(event, Audited))
    return Trial(
        proven_after=after.get(PeerFaulted, 0),
        ejected_after=after.get(MemberChanged, 0),
        audit_fraction=round(audits_s / (len(honest) * seconds), 3),
        honest_accused=sum(any(_condemns(event, peer) for event in noted) for peer in honest),
        round_s=round(seconds / max(1, rounds), 2),
    )


def _condemns(event: Event, peer: Peer) -> bool:
    match event:
        case PeerFaulted(peer=accused, reason=reason):
            return accused == peer.tally.peer and "audit failed" in reason
        case MemberChanged(peer=changed, what="ejected"):
            return changed == peer.tally.peer
    return False
