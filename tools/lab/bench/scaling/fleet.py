"""Run real peers at scale on loopback, and compare their parameter roots.

\b
nano     32 peers train the nano model for 100 rounds.
100m     3 peers train 100M parameters for 30 rounds, each on 64 words a round.
sharded  16 peers train 10.8M parameters for 20 rounds, in four groups. It takes 12 GB.

In the last, a peer is killed halfway, while the others fetch its update.
16 or more peers draw a committee of eight witnesses.
"""

from __future__ import annotations

import re
import resource
import time
from bisect import bisect_right
from collections import Counter
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from itertools import pairwise
from pathlib import Path
from statistics import fmean

import click
import numpy as np

from lab.bench.network import bench_folder, follow, training
from lab.bench.report import report
from lab.localnet.network import LocalNetwork, train_to_end
from lab.localnet.options import stop_on_signals
from lab.localnet.outcome import MAX_LEAP, Outcome, evaluate_run
from lab.localnet.peer import Peer
from lab.localnet.plan import Plan, make_run_config
from lab.text import read_speeches
from psyche_p2p.cli.options import PATH, changes_option
from psyche_p2p.common.errors import LocalError
from psyche_p2p.common.events import RoundClosed, Traffic
from psyche_p2p.config import load_run_config
from psyche_p2p.observe.event_log import read_events

MIN_ACCEPTED = 0.9
_PATIENCE_S = 1800
"""Every timeout: all peers share this machine's cores."""
_TEXT_BYTES = 1 << 22
_CHANGES = (
    *(f"rounds.{key}={_PATIENCE_S}" for key in ("warmup_s", "max_round_train_s")),
    "rounds.epoch_s=86400",
    "rounds.cooldown_s=5",
    "optimizer.local_steps=1",
    "optimizer.max_local_steps=1",
    "rounds.equal_batches=true",
    "members.min_members=1",
    "committee.group_size=4",
)
_SHARDED = ("model.num_layers=10", "schedule.learning_rate=4e-3", "optimizer.bits=2")
_CROWD = 16
_CROWDED = ("network.anti_entropy_s=4", "committee.witness_nodes=8", "members.min_members=8")
"""Saves CPU time where `_CROWD` or more peers share one machine."""


@dataclass(frozen=True, slots=True)
class Scene:
    """A built-in run, and the size at which it is tried."""

    config: str
    peers: int
    rounds: int
    changes: tuple[str, ...] = ()
    has_kill: bool = False


SCENES = {
    "nano": Scene("nano", 32, 100),
    "100m": Scene("llama-100m", 3, 30, ("data.sequence_length=64", "data.heldout_fraction=0.0005")),
    "sharded": Scene("small", 16, 20, _SHARDED, has_kill=True),
}


def train(scene: Scene, seed: int, folder: Path) -> list[Peer]:
    """Train with the shipped trainers, one sample a peer and round."""
    base = load_run_config(Path(scene.config))
    data_dir = _write_words(folder / "data", base.model.vocab_size) if base.data.files else None
    plan = Plan((0,) * scene.peers, seed=seed, give_up_after_s=_PATIENCE_S, data_dir=data_dir)
    batch = f"rounds.global_batch_size={scene.peers}"
    # After a kill, the survivors are stopped before the run's end.
    rounds = scene.rounds + 2 if scene.has_kill else scene.rounds
    config = make_run_config(base, plan, rounds, (batch, *scene.changes))
    network = LocalNetwork(plan, config, folder, None)
    return _run_with_kill(network, scene.rounds) if scene.has_kill else train_to_end(network)


def _run_with_kill(network: LocalNetwork, rounds: int) -> list[Peer]:
    """Run a network, and kill its last peer as it publishes an update halfway through."""
    with training(network, rounds // 2 - 1, _PATIENCE_S) as peers:
        *others, victim = peers
        trained = len(victim.tally.losses)
        follow(peers, lambda: len(victim.tally.losses) > trained, _PATIENCE_S)
        victim.kill()
        follow(others, lambda: _count_applied(others) >= rounds, _PATIENCE_S)
    return peers


def _count_applied(peers: Sequence[Peer]) -> int:
    return min(peer.tally.param_round or 0 for peer in peers)


def _write_words(folder: Path, vocabulary: int) -> Path:
    """Write some of the corpus as a token file, with a token for each word."""
    words = re.findall(rb"\w+|\S", read_speeches()[:_TEXT_BYTES])
    ranks = {word: rank for rank, (word, _) in enumerate(Counter(words).most_common())}
    folder.mkdir()
    tokens = np.minimum([ranks[word] for word in words], vocabulary - 1)
    tokens.astype("<u2").tofile(folder / "words.bin")
    return folder


def list_sent_mb(peer: Peer) -> list[float]:
    """Return a peer's stream payload in each round, counted between rounds' quiet midpoints."""
    recorded = read_events(peer.events_path)
    counts = [(0, 0)] + [
        (line.time_ms, line.event.sent_bytes)
        for line in recorded
        if isinstance(line.event, Traffic)
    ]
    times_ms = [time_ms for time_ms, _ in counts]
    closed_ms = sorted(peer.tally.closed_ms.values())
    totals = [counts[bisect_right(times_ms, fmean(ends)) - 1][1] for ends in pairwise(closed_ms)]
    return [(after - before) / 1e6 for before, after in pairwise(totals)]


def judge(name: str, peers: Sequence[Peer], outcome: Outcome) -> Iterator[str]:
    """Report a run's figures, and yield the missed bars."""
    tally, sent_mb = peers[0].tally, [list_sent_mb(peer) for peer in peers]
    closed_ms, usage = (
        sorted(tally.closed_ms.values()),
        resource.getrusage(resource.RUSAGE_CHILDREN),
    )
    accepted = fmean(map(len, tally.accepted.values())) / len(peers)
    events = (line.event for line in read_events(peers[0].events_path))
    sharded = sum(isinstance(event, RoundClosed) and event.shards > 1 for event in events)
    most_mb = max(map(max, filter(None, sent_mb)))
    figures: dict[str, tuple[float, str]] = {
        "rounds": (outcome.rounds, ""),
        "round": ((closed_ms[-1] - closed_ms[0]) / 1000 / (len(closed_ms) - 1), "s"),
        "sharded_rounds": (sharded, ""),
        "accepted": (accepted, ""),
        "sent_mean": (fmean(map(fmean, filter(None, sent_mb))), "MB/round"),
        "sent_busiest": (max(map(fmean, filter(None, sent_mb))), "MB/round"),
        "sent_most": (most_mb, "MB/round"),
        "loss_first": (outcome.loss_first or 0, "nats"),
        "loss_last": (outcome.loss_last or 0, "nats"),
        "loss_leap": (outcome.loss_leap or 0, "nats"),
        "dropped": (len(outcome.events["drops"]), ""),
        "cpu": (usage.ru_utime + usage.ru_stime, "s"),
    }
    has_kill = SCENES[name].has_kill
    if has_kill:
        victim = peers[-1].tally
        is_kept = victim.peer in tally.accepted[max(victim.losses)]
        figures["last_update_of_victim"] = (is_kept, "accepted")
    for figure, (value, unit) in figures.items():
        report(f"fleet.{figure}", round(value, 3), unit, scene=name, peers=len(peers))
    yield from outcome.problems
    if not outcome.roots_equal:
        yield "the peers' roots differ"
    if accepted < MIN_ACCEPTED - has_kill / len(peers):
        yield f"only {accepted:.0%} of the updates were accepted"
    if name == "sharded" and sharded < outcome.rounds:
        yield f"only {sharded} of {outcome.rounds} rounds were sharded"
    if figures["loss_last"] >= figures["loss_first"]:
        yield "the loss did not fall"
    if outcome.loss_leap is not None and outcome.loss_leap > MAX_LEAP:
        yield f"the loss leapt by {outcome.loss_leap:.1f} nats"


@click.command(help=__doc__, epilog="Example: tools/bench fleet nano --peers 8 --rounds 20")
@click.argument("name", metavar="SCENE", type=click.Choice(list(SCENES)))
@click.option("--peers", type=click.IntRange(2, 256), help="Instead of the scene's.")
@click.option("--rounds", type=click.IntRange(4), help="Instead of the scene's.")
@click.option("--seed", type=int, default=0, show_default=True)
@changes_option
@click.option(
    "--check",
    is_flag=True,
    help="Fail on unequal roots, many lost updates, or a loss that leaps or does not fall.",
)
@click.option("--keep", type=PATH, help="Keep the homes and logs in this directory.")
def bench(
    name: str,
    peers: int | None,
    rounds: int | None,
    seed: int,
    changes: tuple[str, ...],
    check: bool,
    keep: Path | None,
) -> None:
    stop_on_signals()
    full, began_s = SCENES[name], time.monotonic()
    peers = peers or full.peers
    changes = (*_CHANGES, *(_CROWDED if peers >= _CROWD else ()), *full.changes, *changes)
    scene = replace(full, peers=peers, rounds=rounds or full.rounds, changes=changes)
    with bench_folder(keep) as folder:
        ran = train(scene, seed, folder)
        outcome = evaluate_run(ran, (), 1, time.monotonic() - began_s, is_interrupted=False)
        misses = list(judge(name, ran, outcome))
    if check and misses:
        raise LocalError("; ".join(misses), "run it with --keep, and read the peers' logs")
