"""Measure a round's protocol overhead, with real peers whose trainers sleep and publish noise.

    tools/bench round                     # 8 peers, with 50 ms and 100 Mbit/s emulated, and without
    tools/bench round --peers 2 --peers 4 --peers 8 --peers 16 --wan none
    tools/bench round --keep DIR --program "python -m cProfile ..."

`round.training_share` is the fraction of wall time spent in training steps, averaged over peers,
after the first two rounds, of `adamw` with overlap at 2 bits. The other results break down the
time after a round's last batch is trained, and the processes' resource use.
"""

from __future__ import annotations

import os
import shlex
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from statistics import fmean, median

import click

from lab.bench.network import NetworkRun, Scenario, bench_folder, run_network
from lab.bench.report import report
from lab.localnet.options import config_option
from lab.localnet.plan import PSYCHE_PEER
from lab.processes import Sample
from lab.wan.links import parse_profile
from psyche_p2p.cli.options import PATH, changes_option
from psyche_p2p.common.errors import ExitCode
from psyche_p2p.common.events import Applied, Attested, Event, Recorded, RoundClosed, Trained

_PATH = "50ms,0,100mbit"
_NOT_EMULATED = "none"
_SKIPPED_ROUNDS = 2


@click.command(help=__doc__, epilog="Example: tools/bench round --peers 8 --wan none --rounds 10")
@click.option("--peers", multiple=True, type=click.IntRange(1, 64), default=(8,), show_default=True)
@click.option(
    "--wan",
    "paths",
    multiple=True,
    default=(_PATH, _NOT_EMULATED),
    show_default=True,
    help="DELAY,LOSS,RATE one way between any two peers (needs root), or none.",
)
@click.option("--rounds", type=click.IntRange(4), default=20, show_default=True)
@click.option("--step-s", type=click.FloatRange(0), default=2.0, show_default=True)
@config_option("nanogpt-20m")
@changes_option
@click.option("--program", help="Command to run instead of psyche-peer.")
@click.option("--keep", type=PATH, help="Keep homes and logs in this directory.")
def bench(
    peers: tuple[int, ...],
    paths: tuple[str, ...],
    rounds: int,
    step_s: float,
    path: Path,
    changes: tuple[str, ...],
    program: str | None,
    keep: Path | None,
) -> ExitCode:
    has_failed = False
    command = tuple(shlex.split(program)) if program else PSYCHE_PEER
    with bench_folder(keep) as folder:
        for count, link in ((count, link) for count in peers for link in paths):
            profile = None if link == _NOT_EMULATED else parse_profile(link)
            scenario = Scenario(path, count, rounds, step_s, profile, changes, command)
            ran = run_network(scenario, folder, f"{count}-{link.replace(',', '-')}")
            if ran.outcome.ok:
                details = {"peers": count, "wan": link, "load": round(os.getloadavg()[0], 1)}
                for name, value, unit in (*compute_parts(ran), *compute_costs(ran)):
                    report(f"round.{name}", round(value, 4), unit, **details)
            has_failed |= not ran.outcome.ok
    return ExitCode.INVALID if has_failed else ExitCode.OK


def compute_parts(ran: NetworkRun) -> Iterator[tuple[str, float, str]]:
    """Yield the phases of a round as medians, timed from its last trained batch.

    `training_share` is a fraction of wall time, averaged over peers, after the first two rounds.
    """
    shares = [_share(events) for events in ran.events]
    trained = _times(ran, Trained, lambda event: event.round)
    attested = _times(ran, Attested, lambda event: event.round)
    closed = _times(ran, RoundClosed, lambda event: event.round)
    applied = _times(ran, Applied, lambda event: event.param_round - 1)
    rounds = [index for index in sorted(trained) if index >= _SKIPPED_ROUNDS and index in applied]
    statements = [
        recorded.event
        for events in ran.events
        for recorded in events
        if isinstance(recorded.event, Attested) and recorded.event.round >= _SKIPPED_ROUNDS
    ]
    ends = [max(trained[index]) for index in sorted(trained) if index >= _SKIPPED_ROUNDS - 1]
    yield "training_share", fmean(shares), ""
    yield "worst_share", min(shares), ""
    yield "round", (ends[-1] - ends[0]) / 1000 / (len(ends) - 1), "s"
    yield "fetch", fmean(attestation.fetch_s for attestation in statements), "s"
    yield "check", fmean(attestation.check_s for attestation in statements), "s"
    yield "to_attested", _median_gap(rounds, trained, attested, max), "s"
    yield "attested_to_closed", _median_gap(rounds, attested, closed, fmean), "s"
    yield "closed_to_applied", _median_gap(rounds, closed, applied, fmean), "s"


def compute_costs(ran: NetworkRun) -> Iterator[tuple[str, float, str]]:
    """Yield CPU time per peer and round, and the largest node's final resource use.

    CPU time is left out if the measured rounds fell between two samples of the processes.
    """
    costs = map(compute_round_costs, ran.events, ran.samples)
    if peers := [cost for cost in costs if cost is not None]:
        for place, name in enumerate(("node", "daemon", "trainer")):
            yield f"cpu_{name}", 1000 * fmean(cost[place] for cost in peers), "ms/round"
    last = [samples[-1] for samples in ran.samples]
    yield "node_rss", max(sample.rss_bytes for sample in last) / (1 << 20), "MiB"
    yield "node_files", max(sample.files for sample in last), ""
    yield "sent_per_peer", (ran.outcome.bytes_per_peer_round or 0.0) / 1000, "kB/round"


def _share(events: Sequence[Recorded]) -> float:
    """Return the fraction of wall time that one peer spent training."""
    steps = [
        (recorded.time_ms, recorded.event)
        for recorded in events
        if isinstance(recorded.event, Trained)
    ]
    seconds = sum(step.seconds for _, step in steps if step.round >= _SKIPPED_ROUNDS)
    began_ms = max(time_ms for time_ms, step in steps if step.round < _SKIPPED_ROUNDS)
    return seconds * 1000 / (steps[-1][0] - began_ms)


def _times(
    ran: NetworkRun, kind: type[Event], index_of: Callable[..., int]
) -> dict[int, list[int]]:
    """Return each peer's last timestamp of an event type, by round."""
    by_round: dict[int, list[int]] = {}
    for events in ran.events:
        own = {
            index_of(recorded.event): recorded.time_ms
            for recorded in events
            if isinstance(recorded.event, kind)
        }
        for index, time_ms in own.items():
            by_round.setdefault(index, []).append(time_ms)
    return by_round


def _median_gap(
    rounds: Sequence[int],
    before: dict[int, list[int]],
    after: dict[int, list[int]],
    gather: Callable[[list[int]], float],
) -> float:
    """Return the median seconds from the last `before` to `gather(after)` of a round."""
    gaps = [
        gather(after[index]) - max(before[index])
        for index in rounds
        if index in before and index in after
    ]
    return median(gaps) / 1000


def compute_round_costs(
    events: Sequence[Recorded], samples: Sequence[Sample]
) -> tuple[float, float, float] | None:
    """Return CPU seconds per round of node, daemon and trainer, after the second round.

    Returns None if the same sample is the nearest to both ends of those rounds.
    """
    steps = [recorded.time_ms for recorded in events if isinstance(recorded.event, Trained)]
    begin = min(samples, key=lambda sample: abs(sample.time_ms - steps[_SKIPPED_ROUNDS - 1]))
    end = min(samples, key=lambda sample: abs(sample.time_ms - steps[-1]))
    if begin is end:
        return None
    round_ms = (steps[-1] - steps[_SKIPPED_ROUNDS - 1]) / (len(steps) - _SKIPPED_ROUNDS)
    rounds = (end.time_ms - begin.time_ms) / round_ms
    return (
        (end.node_s - begin.node_s) / rounds,
        (end.daemon_s - begin.daemon_s) / rounds,
        (end.trainer_s - begin.trainer_s) / rounds,
    )
