"""Measure the held-out loss that slow peers and the outer step gain, as means over seeds.

Each figure compares runs of `tools/simulate-training --micro`. The bounds are for the defaults.
"""

from __future__ import annotations

import json
from functools import cache
from itertools import product
from statistics import fmean

import click
from click.testing import CliRunner

from lab.bench.report import check_bounds, check_option, report
from lab.simulate_training import simulate_training
from psyche_p2p.errors import ExitCode

_MIXES = ((4, 1), (16, 1), (16, 16, 1), (32, 1, 1), (8, 1, 1, 1, 1))
_HELPING = ((4, 1), (8, 1, 1, 1, 1))
"""Mixes whose slow peers have a fair share of the tokens. The others only must not hurt."""
_LOCAL_STEPS = "--steps 384 --local-steps 8 --batch-size 4 --learning-rate 0.02"
_PLAIN_MEAN = {3: (2.0805, 0.08), 8: (2.077, 0.12)}
"""By peers: the loss without an outer step, at commit 96394b7c, and the least gain over it."""


@click.command(help=__doc__, epilog="Example: tools/bench gains --check")
@click.option("--seeds", type=click.IntRange(1), default=3, show_default=True)
@click.option("--steps", type=click.IntRange(8), help="Shorten every run to so many steps.")
@check_option
def bench(seeds: int, steps: int | None, check: bool) -> ExitCode:
    is_met: dict[str, bool] = {}

    @cache
    def measure(options: str) -> float:
        loss, excluded = _simulate(f"{options} --steps {steps}" if steps else options, seeds)
        is_met[f"honest updates excluded with {options}"] = excluded < 1 / 200
        return loss

    for speeds, slow_tier in product(_MIXES, (0, 1)):
        samples, fast = max(8, *speeds), (1,) * speeds.count(max(speeds))
        gain = measure(_mix(fast, samples, 0)) - measure(_mix(speeds, samples, slow_tier))
        report("gains.slow_peers", round(gain, 4), "nats", speeds=speeds, slow_tier=slow_tier)
        least = 0.02 if speeds in _HELPING and not slow_tier else -0.01
        is_met[f"gain at speeds {speeds}, tier {slow_tier}"] = gain >= least
    losses = {n: measure(f"{_LOCAL_STEPS} --tiers {','.join('0' * n)}") for n in _PLAIN_MEAN}
    for peers, (plain, least) in _PLAIN_MEAN.items():
        report("gains.outer_step", round(plain - losses[peers], 4), "nats", peers=peers)
        is_met[f"gain of the outer step with {peers} peers"] = plain - losses[peers] >= least
    return check_bounds(is_met | {"gain of 8 peers over 3": losses[8] < losses[3]}, check)


def _mix(speeds: tuple[int, ...], samples: int, slow_tier: int) -> str:
    tiers = ",".join(str(0 if speed == max(speeds) else slow_tier) for speed in speeds)
    listed = ",".join(map(str, speeds))
    return f"--learning-rate 0.024 --batch-size {samples} --speeds {listed} --tiers {tiers}"


def _simulate(options: str, seeds: int) -> tuple[float, float]:
    """Return the mean held-out loss, and the largest share of rounds that excluded one peer."""
    outcomes = []
    for seed in range(seeds):
        words = f"--micro --delay 1 --json --seed {seed} {options}".split()
        result = CliRunner().invoke(simulate_training, words, catch_exceptions=False)
        outcomes.append(json.loads(result.stdout))
    by_peer = zip(*(outcome["excluded_rounds"] for outcome in outcomes), strict=True)
    excluded = max(map(sum, by_peer)) / sum(outcome["rounds"] for outcome in outcomes)
    return fmean(outcome["heldout"]["tier0"] for outcome in outcomes), excluded
