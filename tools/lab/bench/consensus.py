"""Measure simulated consensus: messages, bytes and latency per round by number of peers.

Committees have the default size: all peers, up to 32.
"""

from __future__ import annotations

import statistics
import time

import click

from lab.bench.report import report
from lab.sim.network import LinkModel
from lab.sim.schedule import Schedule
from lab.sim.world import World

_LIMIT_MS = 3_600_000


@click.command(help=__doc__, epilog="Example: tools/bench consensus --peers 64 --rounds 5")
@click.option("--peers", multiple=True, type=int, default=(4, 8, 16, 32, 64, 128, 256))
@click.option("--rounds", default=5, show_default=True)
@click.option("--latency", "latency_ms", default=50, show_default=True, help="Link latency in ms.")
def bench(peers: tuple[int, ...], rounds: int, latency_ms: int) -> None:
    links = LinkModel(latency_ms=latency_ms, jitter_ms=latency_ms // 5)
    for count in peers:
        began_s = time.process_time()
        result = World(Schedule(seed=1, peers=count, rounds=rounds, links=links)).run(_LIMIT_MS)
        cpu_s = time.process_time() - began_s
        details = {"peers": count, "rounds": result.rounds_decided, "finished": result.is_finished}
        p50_ms = statistics.median(result.decide_latencies_ms)
        report("messages_per_round", round(result.messages_per_round), "", **details)
        report("bytes_per_round", round(result.bytes_per_round), "B", **details)
        report("decide_latency_p50", p50_ms, "ms", **details)
        report("simulation_cpu", round(cpu_s, 1), "s", **details)
