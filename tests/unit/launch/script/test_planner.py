"""The planner and the schedule of checks, against simulated machines. A single step takes 1 s."""

from __future__ import annotations

import math
import time
from array import array
from collections.abc import Callable
from itertools import pairwise
from typing import Any
from unittest.mock import Mock

import pytest
import torch
from torch import nn

from psyche_p2p.launch.script.host.checker import Checker
from psyche_p2p.launch.script.host.planner import Planner
from psyche_p2p.launch.script.host.report import Report
from psyche_p2p.launch.script.loop import LossPasses
from psyche_p2p.launch.script.session import HostOptions

Clock = Callable[[int, float], float]
"""The time for a share of the work, in a step."""
_TRANSFER_S = 0.1


def _equal(_step: int, share: float) -> float:
    return share


def simulate(*workers: Clock, host: Clock = _equal, units: int = 16) -> list[float]:
    """Return the time of each of 600 steps."""
    planner = Planner[int]()
    busy_until_s = [0.0] * len(workers)
    times_s: list[float] = []
    for step in range(600):
        now_s = sum(times_s)
        free = [index for index, until_s in enumerate(busy_until_s) if until_s <= now_s + 1e-9]
        was_ready = planner.is_ready
        plan = planner.plan([1 / units] * units, dict.fromkeys(free, _TRANSFER_S))
        shares = (plan.own, *reversed(plan.shares.values()))
        assert [unit for share in shares for unit in range(units)[share]] == list(range(units))
        own_s = host(step, plan.count(plan.own))
        waited_s = own_s
        redone_s = 0.0
        for index, share in plan.shares.items():
            compute_s = workers[index](step, plan.count(share))
            busy_until_s[index] = now_s + _TRANSFER_S + compute_s
            planner.on_answer(index, _TRANSFER_S, compute_s, plan.count(share))
            waited_s = max(waited_s, min(_TRANSFER_S + compute_s, own_s + plan.patience_s))
            if _TRANSFER_S + compute_s > waited_s:
                redone_s += host(step, plan.count(share))
        times_s.append(waited_s + redone_s + 0.03 * len(plan.shares))
        planner.on_step(plan, own_s, times_s[-1])
        planner.list_retries(plan, free if was_ready else [])
    return times_s


def compute_speedup(times_s: list[float]) -> float:
    return len(times_s) / sum(times_s)


def test_work_follows_speed() -> None:
    assert compute_speedup(simulate(_equal)) > 1.65
    assert compute_speedup(simulate(_equal, units=2)) > 1.55
    assert compute_speedup(simulate(_equal, _equal, _equal)) > 2.2
    assert compute_speedup(simulate(lambda _, share: 4 * share)) > 1.1
    assert compute_speedup(simulate(lambda _, share: share / 4)) > 2.8


def test_workers_that_cannot_help_cost_little() -> None:
    assert compute_speedup(simulate(lambda _, share: 30 * share)) > 0.99
    assert compute_speedup(simulate(lambda *_: 1.0, host=lambda *_: 1.0)) > 0.97


@pytest.mark.parametrize("slowness", [0.1, 1, 4])
def test_hung_worker_costs_one_bounded_step(slowness: float) -> None:
    times_s = simulate(lambda step, share: math.inf if step == 20 else slowness * share)
    assert 1 < times_s[20] < 1.5
    assert set(times_s[21:]) == {1.0}


def test_worker_is_used_again_once_it_is_fast() -> None:
    times_s = simulate(lambda step, share: share * (30 if 20 < step < 150 else 1))
    assert compute_speedup(times_s[100:150]) < 1.01
    assert compute_speedup(times_s[-200:]) > 1.65


def test_checks_thin_out_to_two_percent_at_random_steps(monkeypatch: pytest.MonkeyPatch) -> None:
    clock_s = array("d", [0.0])  # a check would undo a change of a list
    monkeypatch.setattr(time, "monotonic", lambda: clock_s[0])
    model = nn.Linear(1, 1)

    def compute_loss() -> Any:
        clock_s[0] += 0.8
        return model(torch.ones(1)).sum()

    passes = LossPasses(model, compute_loss)
    passes.mirror.start()
    checker = Checker(Mock(report=Report()), passes)
    worker = Mock()
    checked = []
    for step in range(1, 15_000):
        if checker.is_due(worker, step):
            check = checker.choose(step, {"arguments": (), "named": {}})
            checker.measure(check, step_s=1.0, transfer_s=0.2)
            assert check.own is not None
            checker.judge(worker, check, check.own.sketch, step)
            checked.append(step)
        checker.on_used(worker, step)
    assert checked[1] <= 13
    assert len(checked) / 15_000 == pytest.approx(0.02, rel=0.15)
    assert len({later - earlier for earlier, later in pairwise(checked)}) > 20


@pytest.mark.parametrize(
    ("factors", "is_excluded", "is_stopped"),
    [((2, 1, 2, 1), False, False), ((2, 2), True, False), ((1, 2, 2), False, True)],
)
def test_only_two_mismatches_in_a_row_end_a_workers_help(
    factors: tuple[int, ...], is_excluded: bool, is_stopped: bool
) -> None:
    model = nn.Linear(1, 1)
    passes = LossPasses(model, lambda: model(torch.ones(1)).sum())
    passes.mirror.start()
    pool = Mock(report=Report(), options=HostOptions())
    checker = Checker(pool, passes)
    worker = Mock()
    for step, factor in enumerate(factors, start=1):
        check = checker.choose(step, {"arguments": (), "named": {}})
        checker.measure(check, step_s=1.0, transfer_s=0.0)
        assert check.own is not None
        checker.judge(worker, check, factor * check.own.sketch, step)
        assert checker.is_trusted(worker) == (factor == 1), "a doubtful gradient is never added"
        assert checker.is_due(worker, step + 1) == (factor != 1)
    assert pool.on_mismatch.called == is_excluded
    assert pool.on_divergence.called == is_stopped


def test_one_fast_step_after_a_cold_first_step_costs_no_step_without_workers() -> None:
    def host(step: int, share: float) -> float:
        return share * {1: 1.35, 10: 0.8}.get(step, 1)

    assert max(simulate(_equal, host=host)[2:100]) < 0.8
