"""Run real peers at scale on loopback, and check their parameters, loss and audits.

\b
nano   24 peers train the nano model for 10 sharded rounds. It needs about 15 GB.
       Three are killed while the others fetch their update, and the first of them restarts.
100m   3 peers train 100M parameters for 8 rounds, on English in 32,000 BPE tokens.

Each peer trains one sample per round, in one local step. If the peers disagree on the parameters,
the command fails even without --check. A scene takes 15 to 40 CPU minutes.
"""

import resource
import signal
import sys
from bisect import bisect_right
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from itertools import pairwise
from pathlib import Path
from statistics import fmean

import click

from lab.bench.network import bench_folder
from lab.localnet.display import Lines
from lab.localnet.network import LocalNetwork, Supervisor
from lab.localnet.options import stop_on_signals
from lab.localnet.outcome import MAX_LEAP, Outcome
from lab.localnet.peer import Peer
from lab.localnet.plan import Plan, make_run_config
from lab.report import check_option, report
from lab.text import prepare_speeches
from psyche_p2p.cli.options import PATH, changes_option
from psyche_p2p.common.errors import LocalError
from psyche_p2p.common.events import RoundClosed, Traffic
from psyche_p2p.config import load_run_config
from psyche_p2p.observe.event_log import read_events

MIN_ACCEPTED = 0.9
_FEWEST_SURVIVORS = 2
_REMEDY = "run it with --keep, and read the peers' logs"
_PATIENCE_S = 300
"""The timeout of a warm-up and of a round: all peers share this machine's cores."""
_STALL_S = 3 * _PATIENCE_S
"""Between two rounds, an epoch can end and the next one wait for a peer that was killed."""
_CHANGES = (
    f"rounds.warmup_s={_PATIENCE_S}",
    f"rounds.max_round_train_s={_PATIENCE_S}",
    "rounds.epoch_s=3600",  # the default; nano's ten minutes would be a dozen of these rounds
    # Keep the rounds as they are. The run would enlarge them, since its trainers mostly wait.
    "optimizer.local_steps=1",
    "rounds.max_batch_growth=1",
    "rounds.equal_batches=true",
)
_NANO_CHANGES = ("schedule.warmup_tokens=15360",)  # nano's own; with half of it, the loss leaps
_100M_CHANGES = (
    "data.sequence_length=256",
    "data.heldout_fraction=0.001",  # 64 samples would take a third as long as the training
)
Figures = dict[str, tuple[float, str]]
"""The value and the unit of each figure."""


@dataclass(frozen=True, slots=True)
class Scene:
    """A built-in run, and the size at which it is tried."""

    config: str
    peers: int
    rounds: int
    changes: tuple[str, ...] = ()
    kills: int = 0
    is_sharded: bool = False


SCENES = {
    "nano": Scene("nano", peers=24, rounds=10, changes=_NANO_CHANGES, kills=3, is_sharded=True),
    "100m": Scene("llama-100m", peers=3, rounds=8, changes=_100M_CHANGES),
}


class _Killer(Supervisor):
    """A supervisor that kills the last peers at even intervals, and restarts only the first."""

    def __init__(self, network: LocalNetwork, scene: Scene) -> None:
        super().__init__(network, Lines(sys.stderr, network.config.run.total_tokens))
        self._scene = scene

    def _kill_one_if_due(self) -> None:
        scene = self._scene
        for turn in range(1, scene.kills + 1):
            peer = self._network.peers[-turn]
            due_round = turn * scene.rounds // (scene.kills + 1)
            # A peer reports a round's loss as it publishes the update.
            if peer.kills or max(peer.tally.losses, default=-1) < due_round:
                continue
            self._display.print_line(f"killing {peer.name}")
            peer.kill()
            peer.kills += 1
            if turn > 1:
                peer.exit_code = -signal.SIGKILL  # the supervisor restarts a peer that has none
                peer.is_stranded = True  # and does not wait for this one


def list_changes(scene: Scene) -> tuple[str, ...]:
    """Return the settings in which a scene's run differs from its built-in one."""
    return (*_CHANGES, f"rounds.global_batch_size={scene.peers}", *scene.changes)


def train(scene: Scene, seed: int, folder: Path) -> tuple[list[Peer], Outcome]:
    """Train a scene to the end of its budget, with the shipped trainers."""
    base = load_run_config(Path(scene.config))
    data_dir = prepare_speeches(base.model.vocab_size, folder) if base.data.files else None
    plan = Plan((0,) * scene.peers, seed=seed, give_up_after_s=_STALL_S, data_dir=data_dir)
    config = make_run_config(base, plan, scene.rounds, list_changes(scene))
    network = LocalNetwork(plan, config, folder, None)
    peers = network.assemble()
    return peers, _Killer(network, scene).run(config.run.total_tokens)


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


def measure(peers: Sequence[Peer], outcome: Outcome) -> Figures:
    """Return a finished run's figures; raise LocalError if it has failed."""
    if outcome.interrupted:
        raise KeyboardInterrupt
    if not outcome.ok:  # such as two roots, or an error in a log
        raise LocalError("; ".join(outcome.problems), _REMEDY)
    recorded = read_events(peers[0].events_path)
    closed = [line.event for line in recorded if isinstance(line.event, RoundClosed)]
    closed_ms = sorted(peers[0].tally.closed_ms.values())
    sent_mb = [fmean(list_sent_mb(peer)) for peer in peers if not peer.kills]
    verdicts = [audit["verdict"] for audit in outcome.events["audits"]]
    slots = sum(each.slots for each in closed)
    usage = resource.getrusage(resource.RUSAGE_CHILDREN)
    return {
        "rounds": (outcome.rounds, ""),
        "round": ((closed_ms[-1] - closed_ms[0]) / 1000 / (len(closed_ms) - 1), "s"),
        "sharded_rounds": (sum(each.shards > 1 for each in closed), ""),
        "void_shards": (sum(len(each.void_shards) for each in closed), ""),
        "accepted": (sum(each.accepted for each in closed) / slots, ""),
        "sent_mean": (fmean(sent_mb), "MB/round"),
        "sent_busiest": (max(sent_mb), "MB/round"),
        "loss_first": (outcome.loss_first or 0, "nats"),
        "loss_last": (outcome.loss_last or 0, "nats"),
        "loss_leap": (outcome.loss_leap or 0, "nats"),
        "killed": (len(outcome.events["kills"]), ""),
        "dropped": (len(outcome.events["drops"]), ""),
        "ejected": (len(outcome.events["ejections"]), ""),
        "audits_passed": (verdicts.count("pass"), ""),
        "audits_failed": (verdicts.count("fail") + verdicts.count("differ"), ""),
        "cpu": (usage.ru_utime + usage.ru_stime, "s"),
    }


def judge(scene: Scene, figures: Mapping[str, float]) -> Iterator[str]:
    """Yield the bars that a run's figures miss."""
    if figures["accepted"] < MIN_ACCEPTED:
        yield f"only {figures['accepted']:.0%} of the updates were accepted"
    if scene.is_sharded and figures["sharded_rounds"] < figures["rounds"]:
        yield f"only {figures['sharded_rounds']} of {figures['rounds']} rounds were sharded"
    if figures["killed"] < scene.kills:
        yield f"only {figures['killed']} of {scene.kills} peers were killed"
    if figures["audits_failed"] or figures["ejected"]:
        yield "an honest peer failed an audit or was ejected"
    if figures["loss_last"] >= figures["loss_first"]:
        yield "the loss did not fall"
    if figures["loss_leap"] > MAX_LEAP:
        yield f"the loss leapt by {figures['loss_leap']:.1f} nats"


@click.command(help=__doc__, epilog="Example: tools/bench fleet nano --peers 12 --check")
@click.argument("name", metavar="SCENE", type=click.Choice(list(SCENES)))
@click.option("--peers", type=click.IntRange(2, 256), help="Override the number of peers.")
@click.option("--rounds", type=click.IntRange(4), help="Override the number of rounds.")
@click.option("--seed", type=int, default=0, show_default=True, help="The random seed.")
@changes_option
@check_option
@click.option(
    "--keep", type=PATH, help="Keep the peers' state directories and logs in this directory."
)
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
    full = SCENES[name]
    scene = replace(
        full,
        peers=peers or full.peers,
        rounds=rounds or full.rounds,
        changes=(*full.changes, *changes),
    )
    if scene.peers < scene.kills + _FEWEST_SURVIVORS:
        raise click.BadParameter(f"too few to survive {scene.kills} kills", param_hint="--peers")
    with bench_folder(keep) as folder:
        figures = measure(*train(scene, seed, folder))
    for figure, (value, unit) in figures.items():
        report(f"fleet.{figure}", round(value, 3), unit, scene=name, peers=scene.peers)
    misses = list(judge(scene, {figure: value for figure, (value, _) in figures.items()}))
    if check and misses:
        raise LocalError("; ".join(misses), _REMEDY)
