"""The ideal round of `tools/bench unequal`, and what its check refuses."""

from __future__ import annotations

from dataclasses import replace

import pytest
from lab.bench.unequal import Machine, PacedRun, compute_ideal_s


def test_ideal_round_uses_only_the_machines_that_help() -> None:
    machines = [Machine(30), Machine(30), Machine(1)]
    assert compute_ideal_s(machines, 58) == 1.0
    assert compute_ideal_s(machines, 119) == 2.0


@pytest.mark.parametrize("change", [{"slowdown": 2}, {"dropped": 1}, {"audits": 0}])
def test_slow_rounds_drops_and_missing_audits_fail_the_check(change: dict[str, int]) -> None:
    good = PacedRun(3.0, 1.1, (60, 1), dropped=0, audits=3)
    assert not list(good.find_misses())
    assert len(list(replace(good, **change).find_misses())) == 1  # type: ignore[arg-type]
