"""How long a trainer stays that does other work than the log gave it, and what finding out costs.

    tools/bench liars --seeds 10

For every lie and seed a network of five real peers of tiers 0, 0, 0, 1, 1, of which the last begins
to lie: rounds until the log had the first proof of it and until it was ejected (0: never), and the
share of the honest trainers' time that went into audits meanwhile. The honest ones compute in
unlike ways, and none may be found guilty; `--lie truth` has nothing but them. With `--cards`, two
of those compute in bfloat16, as on a graphics card.
"""

from __future__ import annotations

import sys
import tempfile
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import asdict, dataclass
from pathlib import Path
from statistics import fmean, median

import click

from lab.attacks.behaviour import Lie, order_lie
from lab.bench.network import ENDLESS, follow, last_round, training
from lab.bench.report import report
from lab.soak.lies import LIAR
from psyche_p2p.cli.localnet_options import changes_option, config_option, stop_on_signals
from psyche_p2p.config import load_run_config
from psyche_p2p.errors import ExitCode
from psyche_p2p.events import Audited, Event, MemberChanged, PeerFaulted
from psyche_p2p.localnet.network import LocalNetwork
from psyche_p2p.localnet.peer import Peer
from psyche_p2p.localnet.plan import Plan, make_run_config

_TIERS = (0, 0, 0, 1, 1)
"""Whoever trains the whole model can judge the last, and it takes four to judge."""
_LIES = (
    Lie.RANDOM_VOTES,
    Lie.OLD_WORK,
    Lie.GAPS,
    Lie.LAST_VOTES,
    Lie.ANOTHERS_BATCH,
    Lie.LAST_BATCH,
    Lie.HALF_BATCH,
    Lie.OTHER_TEXT,
    Lie.WRONG_TOKENS,
    Lie.SMALLER_TIER,
    Lie.COPY,
)
_CHOICES = [one.value for one in (*_LIES, Lie.NONE)]
_TRAINER = f"{sys.executable} -m psyche_p2p.train"
_CARD_TRAINER = f"{sys.executable} -m lab.bench.bf16_trainer"
_COMPATIBLE = "env MKL_CBWR=COMPATIBLE"
_HONEST_ROUNDS = 3


@dataclass(frozen=True, slots=True)
class Hunt:
    """One liar, from its first lie to its end."""

    proven_after: int
    ejected_after: int
    """Rounds; 0 if it never was."""
    audit_fraction: float
    honest_accused: int
    round_s: float


@click.command(help=__doc__, epilog="Example: tools/bench liars --lie 'random votes' --seeds 3")
@click.option("--lie", "names", multiple=True, type=click.Choice(_CHOICES))
@click.option("--seeds", type=click.IntRange(1), default=10, show_default=True, help="How many.")
@click.option("--first-seed", type=click.IntRange(0), default=0, show_default=True)
@click.option("--rounds", type=click.IntRange(1), default=300, show_default=True, help="At most.")
@click.option(
    "--cards", "has_cards", is_flag=True, help="With --lie truth: bfloat16 for two of them."
)
@config_option("nano")
@changes_option
def bench(
    names: tuple[str, ...],
    seeds: int,
    first_seed: int,
    rounds: int,
    has_cards: bool,
    path: Path,
    changes: tuple[str, ...],
) -> ExitCode:
    stop_on_signals()
    if has_cards and names != (Lie.NONE.value,):
        raise click.UsageError("--cards is for --lie truth: a liar has a trainer of its own")
    for lie in map(Lie, names) if names else _LIES:
        hunts = []
        for seed in range(first_seed, first_seed + seeds):
            with _network(seed, path, changes, lie, has_cards) as peers:
                hunts.append(_hunt(peers, lie, rounds))
            found = hunts[-1]
            about = {"lie": lie.value, "seed": seed, **asdict(found)}
            report("liars.hunt", found.ejected_after, "rounds", **about)
        proven = median(one.proven_after or rounds + 1 for one in hunts)
        ejected = median(one.ejected_after or rounds + 1 for one in hunts)
        report("liars.proven_after", proven, "rounds", lie=lie.value)
        report("liars.ejected_after", ejected, "rounds", lie=lie.value)
        share = round(fmean(one.audit_fraction for one in hunts), 3)
        report("liars.audit_fraction", share, lie=lie.value)
        report("liars.honest_accused", sum(one.honest_accused for one in hunts), lie=lie.value)
    return ExitCode.OK


@contextmanager
def _network(
    seed: int, path: Path, changes: Sequence[str], lie: Lie, has_cards: bool
) -> Iterator[list[Peer]]:
    """Peers that have trained some rounds together."""
    plan = Plan(_TIERS, seed=seed)
    config = make_run_config(load_run_config(path), plan, None, (*ENDLESS, *changes))
    with tempfile.TemporaryDirectory(prefix="psyche-liars-") as folder:
        programs = {} if lie is Lie.NONE else {len(_TIERS) - 1: LIAR}
        words = _choose_words(has_cards)
        network = LocalNetwork(plan, config, Path(folder), None, programs, words)
        with training(network, _HONEST_ROUNDS) as peers:
            yield peers


def _choose_words(has_cards: bool) -> dict[int, tuple[str, ...]]:
    """What the peers are told besides, so that they compute in unlike ways."""
    trainers = [_TRAINER] * len(_TIERS)
    if has_cards:
        kinds = ("float32", "bfloat16")
        trainers = [f"{_CARD_TRAINER} {kinds[place % 2]}" for place in range(len(_TIERS))]
    trainers[2] = f"{_COMPATIBLE} {trainers[2]}"
    own = {1: ("--micro-batch", "1"), 3: ("--threads", "2")}
    return {
        place: ("--trainer-command", trainer, *own.get(place, ()))
        for place, trainer in enumerate(trainers)
    }


def _hunt(peers: Sequence[Peer], lie: Lie, most_rounds: int) -> Hunt:
    *others, culprit = peers
    honest = peers if lie is Lie.NONE else others
    order_lie(culprit.home, lie)
    first, began_s = last_round(honest), time.monotonic()
    after: dict[type[Event], int] = {}

    def is_over() -> bool:
        """Whether it is ejected, or stays for good; notes when each thing was first so."""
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
    return Hunt(
        proven_after=after.get(PeerFaulted, 0),
        ejected_after=after.get(MemberChanged, 0),
        audit_fraction=round(audits_s / (len(honest) * seconds), 3),
        honest_accused=sum(any(_condemns(event, peer) for event in noted) for peer in honest),
        round_s=round(seconds / max(1, rounds), 2),
    )


def _condemns(event: Event, peer: Peer) -> bool:
    match event:
        case PeerFaulted(peer=accused, reason=reason):
            return accused == peer.tally.peer and "fail" in reason
        case MemberChanged(peer=changed, what="ejected"):
            return changed == peer.tally.peer
    return False
