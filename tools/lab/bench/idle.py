"""Measure the CPU use of an idle peer: waiting for members, and during a long training step.

    tools/bench idle

Results are percent of one core for the node and its daemon, averaged over peers: in the quietest 30
s of a run that lacks a member, and in the quietest 10 s of a run with 20 s steps.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from statistics import fmean

import click

from lab.bench.network import NetworkRun, Scenario, bench_folder, record_updates, run_network
from lab.bench.report import report
from psyche_p2p.localnet.processes import Sample

_CONFIG = Path("nanogpt-20m")
_WAIT_S, _STEP_S, _ROUNDS = 30.0, 20.0, 4
_START_S = 25.0
_QUIET_S = 10.0


@click.command(help=__doc__, epilog="Example: tools/bench idle --peers 3")
@click.option("--peers", type=click.IntRange(1), default=3, show_default=True)
def bench(peers: int) -> None:
    lacking = (f"members.init_min_members={peers + 1}",)
    until_s = _START_S + _WAIT_S
    waiting = Scenario(_CONFIG, peers, 1, _STEP_S, changes=lacking, exit_after_s=until_s)
    training = Scenario(_CONFIG, peers, _ROUNDS, _STEP_S)
    with bench_folder(None) as folder:
        record_updates(training, folder)
        _report("waiting", run_network(waiting, folder, "waiting"), _WAIT_S)
        _report("training", run_network(training, folder, "training"), _QUIET_S)


def _report(name: str, ran: NetworkRun, window_s: float) -> None:
    parts: dict[str, Callable[[Sample], float]] = {
        "node": lambda sample: sample.node_s,
        "daemon": lambda sample: sample.daemon_s,
    }
    for part, seconds_of in parts.items():
        shares = [min(_shares(samples, window_s, seconds_of)) for samples in ran.samples]
        report(f"idle.{name}_{part}", round(100 * fmean(shares), 2), "% of a core")
    rss = max(samples[-2].rss_bytes for samples in ran.samples)
    report(f"idle.{name}_rss", round(rss / (1 << 20), 1), "MiB")


def _shares(
    samples: Sequence[Sample], window_s: float, seconds_of: Callable[[Sample], float]
) -> Iterator[float]:
    """Yield the fraction of a core used in each window of `window_s` seconds."""
    for first, begin in enumerate(samples):
        for end in samples[first:]:
            elapsed_s = (end.time_ms - begin.time_ms) / 1000
            if elapsed_s >= window_s - 1.5:
                used_s = seconds_of(end) - seconds_of(begin)
                if used_s >= 0:  # a process that ended has used nothing
                    yield used_s / elapsed_s
                break
