"""The loss of unequal peers and of local steps, as in docs/benchmarks.md; means of three seeds."""

from __future__ import annotations

import json
from functools import cache
from statistics import fmean

import pytest
from click.testing import CliRunner
from lab.simulate_training import simulate_training

SEEDS = range(3)
LOCAL_STEPS = "--steps 384 --local-steps 8 --batch-size 4 --learning-rate 0.02"


@cache
def measure_loss(options: str) -> float:
    """Return the mean held-out loss, and require that honest updates are rarely excluded."""
    outcomes = []
    for seed in SEEDS:
        words = f"--micro --delay 1 --json --seed {seed} {options}".split()
        result = CliRunner().invoke(simulate_training, words, catch_exceptions=False)
        outcomes.append(json.loads(result.stdout))
    rounds = sum(outcome["rounds"] for outcome in outcomes)
    by_peer = zip(*(outcome["excluded_rounds"] for outcome in outcomes), strict=True)
    assert max(map(sum, by_peer)) < rounds / 200
    return fmean(outcome["heldout"]["tier0"] for outcome in outcomes)


def measure_mix(speeds: tuple[int, ...], samples: int, slow_tier: int = 0) -> float:
    tiers = ",".join(str(0 if speed == max(speeds) else slow_tier) for speed in speeds)
    listed = ",".join(map(str, speeds))
    return measure_loss(
        f"--learning-rate 0.024 --batch-size {samples} --speeds {listed} --tiers {tiers}"
    )


@pytest.mark.parametrize("slow_tier", [0, 1])
@pytest.mark.parametrize(
    "speeds", [(4, 1), (16, 1), (16, 16, 1), (32, 1, 1), (8, 1, 1, 1, 1)], ids=str
)
def test_slow_peers_never_hurt(speeds: tuple[int, ...], slow_tier: int) -> None:
    samples, fast = max(8, *speeds), (1,) * speeds.count(max(speeds))
    assert measure_mix(speeds, samples, slow_tier) <= measure_mix(fast, samples) + 0.01


@pytest.mark.parametrize("speeds", [(4, 1), (8, 1, 1, 1, 1)], ids=str)
def test_slow_peers_with_a_fair_share_of_the_tokens_help(speeds: tuple[int, ...]) -> None:
    assert measure_mix(speeds, 8) <= measure_mix((1,), 8) - 0.02


def test_outer_step_beats_the_plain_mean_and_gains_from_more_peers() -> None:
    """The constants are the losses of the plain mean, at commit 96394b7c."""
    three, eight = (measure_loss(f"{LOCAL_STEPS} --tiers {','.join('0' * n)}") for n in (3, 8))
    assert three <= 2.0805 - 0.08
    assert eight <= 2.077 - 0.12
    assert eight < three
