"""Measure the CPU time of the smoke scenario: three virtual peers, a kill and a return."""

from __future__ import annotations

import time
from statistics import median

import click

from lab.bench.report import check_bounds, check_option, report
from lab.virtual.scenes import play_smoke
from lab.virtual.world import open_world
from psyche_p2p.common.errors import ExitCode

_MOST_CPU_S = 5.0


@click.command(help=__doc__, epilog="Example: tools/bench virtual --check")
@click.option("--seeds", type=click.IntRange(1), default=5, show_default=True)
@check_option
def bench(seeds: int, check: bool) -> ExitCode:
    costs_s = []
    for seed in range(seeds):
        began_s = time.process_time()
        with open_world(seed) as world:
            play_smoke(world)
        costs_s.append(round(time.process_time() - began_s, 2))
        played = {"seed": seed, "rounds": len(world.rounds), "virtual_s": round(world.now_s, 1)}
        report("virtual.smoke", costs_s[-1], "CPU s", **played)
    return check_bounds({"virtual.smoke": median(costs_s) <= _MOST_CPU_S}, check)
