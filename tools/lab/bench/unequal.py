"""`tools/bench unequal`: how long rounds take when a slow machine trains beside fast ones."""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path

import click

from lab.bench.network import bench_folder
from lab.bench.report import report
from lab.localnet.network import LocalNetwork, train_to_end
from lab.localnet.options import stop_on_signals
from lab.localnet.peer import Peer
from lab.localnet.plan import Plan, make_run_config
from lab.soak.waits import list_waits
from lab.trainer.options import TrainerOptions
from psyche_p2p.cli.options import PATH
from psyche_p2p.common import events
from psyche_p2p.common.errors import ExitCode, LocalError
from psyche_p2p.config import load_run_config
from psyche_p2p.observe.event_log import follow_events

MAX_SLOWDOWN = 1.15
_SETTINGS = (
    "optimizer.name=adamw",
    "schedule.learning_rate=0.002",
    "rounds.cooldown_s=1",
    "model.num_layers=1",
)
"""Every round has the one step that the ideal assumes. The model keeps the pace."""
_MARGIN = 1.05
"""A round is this much longer than the slowest machine's one sample and step."""


@dataclass(frozen=True, slots=True)
class Machine:
    """An emulated machine. An optimizer step takes it as long as one sample."""

    samples_per_s: float

    def time_s(self, samples: int, steps: int = 1) -> float:
        """Return the time for these samples and optimizer steps."""
        return (samples + steps) / self.samples_per_s

    def count_samples(self, seconds: float, steps: int = 1) -> int:
        """Return how many samples fit into this time; fewer than `steps` take a step each."""
        units = math.floor(seconds * self.samples_per_s + 1e-9)
        return max(units - steps, units // 2)

    @property
    def pacing(self) -> TrainerOptions:
        return TrainerOptions(sample_s=self.time_s(1, 0), step_s=self.time_s(0, 1))


@dataclass(frozen=True, slots=True)
class PacedRun:
    """The figures of a finished run, in which all peers reached the same parameter roots."""

    round_s: float
    slowdown: float
    """The rounds' time, divided by the least in which the machines could train them."""
    samples: tuple[int, ...]
    """Each machine's samples in accepted updates."""
    dropped: int
    audits: int

    def find_misses(self) -> Iterator[str]:
        if self.slowdown > MAX_SLOWDOWN:
            yield f"rounds take {self.slowdown:.3f} times the ideal, more than {MAX_SLOWDOWN}"
        if self.dropped:
            yield f"peers were dropped or ejected {self.dropped} times"
        if not all(self.samples):
            yield "a machine trained nothing"
        if not self.audits:
            yield "no audit finished"


def parse_speeds(mix: str) -> tuple[float, ...]:
    """Parse `16:4:1` into speeds, fastest first; raise ValueError unless they are positive."""
    speeds = tuple(sorted(map(float, mix.split(":")), reverse=True))
    if len(speeds) < 2 or not all(0 < speed < math.inf for speed in speeds):
        raise ValueError(f"{mix!r} is not two or more positive speeds, like 16:4:1")
    return speeds


def compute_ideal_s(machines: Sequence[Machine], samples: int) -> float:
    """Return the shortest time in which these machines can train a batch in one step each."""
    finishes_s = (machine.time_s(count + 1) for machine in machines for count in range(samples))
    return sorted(finishes_s)[samples - 1] if samples else 0.0


def run_paced(
    machines: Sequence[Machine], rounds: int, batch: int, seed: int, folder: Path
) -> list[Peer]:
    """Train on loopback with paced peers; raise LocalError on a failure or on differing roots."""
    changes = [f"rounds.global_batch_size={batch}"]
    plan = Plan(tiers=(0,) * len(machines), seed=seed)
    config = make_run_config(load_run_config(Path("nano")), plan, rounds, (*changes, *_SETTINGS))
    arguments = dict(enumerate(machine.pacing.peer_arguments() for machine in machines))
    return train_to_end(LocalNetwork(plan, config, folder, None, arguments=arguments))


def summarize(peers: Sequence[Peer], machines: Sequence[Machine]) -> PacedRun:
    """Compute a run's figures from its peers' events."""
    by_round, by_peer = Counter[int](), Counter[int]()
    for peer in peers:
        for recorded in follow_events(peer.events_path):
            made = recorded.event
            if isinstance(made, events.Trained) and peer.tally.peer in peer.tally.accepted.get(
                made.round, ()
            ):
                by_round[made.round] += made.batch_end - made.batch_start
                by_peer[peer.number] += made.batch_end - made.batch_start
    waits = list_waits(peer.tally for peer in peers)
    total_s = sum(wait.seconds for wait in waits)
    ideal_s = sum(compute_ideal_s(machines, by_round[wait.round]) for wait in waits)
    changes = (event for event in peers[0].tally.noted if isinstance(event, events.MemberChanged))
    return PacedRun(
        round_s=total_s / len(waits),
        slowdown=round(total_s / ideal_s, 3),
        samples=tuple(by_peer[peer.number] for peer in peers),
        dropped=sum(change.what in ("dropped", "ejected") for change in changes),
        audits=sum(
            isinstance(event, events.Audited) for peer in peers for event in peer.tally.noted
        ),
    )


@click.command(epilog="Example: tools/bench unequal --mix 30:30:1 --check")
@click.option("--mix", "mixes", multiple=True, default=("30:30:1", "30:1"), show_default=True)
@click.option("--rounds", type=click.IntRange(32), default=100, show_default=True)
@click.option(
    "--sample-s",
    type=click.FloatRange(0, min_open=True),
    default=1.5,
    show_default=True,
    help="Time of a sample, and of an optimizer step, at speed 1.",
)
@click.option("--seed", type=int, default=0, show_default=True)
@click.option(
    "--check",
    is_flag=True,
    help=f"Fail if rounds take over {MAX_SLOWDOWN} times the ideal, or a peer is dropped.",
)
@click.option("--keep", type=PATH, help="Keep the homes and logs in this directory.")
def bench(
    mixes: tuple[str, ...], rounds: int, sample_s: float, seed: int, check: bool, keep: Path | None
) -> ExitCode:
    """Compare the rounds of real, paced peers with the ideal, with audits on.

    The global batch is just large enough to give the slowest machine one sample. The ideal has no
    audits, no communication and no idle machine.
    """
    stop_on_signals()
    misses = []
    with bench_folder(keep) as folder:
        for mix in mixes:
            machines = [Machine(speed / sample_s) for speed in parse_speeds(mix)]
            round_s = _MARGIN * machines[-1].time_s(1)
            batch = sum(machine.count_samples(round_s) for machine in machines)
            (work := folder / mix.replace(":", "-")).mkdir()
            run = summarize(run_paced(machines, rounds, batch, seed, work), machines)
            details = {"mix": mix, "samples": run.samples, "audits": run.audits}
            report("unequal.round", round(run.round_s, 3), "s", **details)
            report("unequal.slowdown", run.slowdown, "", mix=mix)
            report("unequal.dropped", run.dropped, mix=mix)
            misses += [f"{mix}: {miss}" for miss in run.find_misses()]
    if check and misses:
        raise LocalError("; ".join(misses), "run it with --keep, and read the peers' logs")
    return ExitCode.OK
