"""`tools/bench mixed` is fair: every method gets the same time, machines and links."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

import pytest
from lab.bench.unequal import PacedRun, compute_ideal_s
from lab.mixed.computed import Replica, measure_all_reduce, train_data_parallel, train_diloco
from lab.mixed.networks import Entry, plan_run
from lab.mixed.results import ALONE, OURS, Result, find_misses, table_lines
from lab.mixed.setting import Machine, Recipe, Setting, write_corpus

ALONE_RESULT = Result(ALONE, "4:1", True, 0, 0, ((0.0, 5.0), (100.0, 3.0)))
LATE_RESULT = Result(OURS, "4:1", False, 0, 10**6, ((0.0, 5.0), (80.0, 2.5), (120.0, 1.5)))


@pytest.fixture(scope="module")
def setting(tmp_path_factory: pytest.TempPathFactory) -> Setting:
    folder: Path = write_corpus(tmp_path_factory.mktemp("text"))
    return Setting((16, 4, 1), "25ms,0,1mbit", 20.0, 0, folder, fastest=16)


@pytest.fixture
def batches(monkeypatch: pytest.MonkeyPatch) -> list[range]:
    """The samples of every optimizer step, none of which is computed."""
    taken: list[range] = []
    monkeypatch.setattr(
        Replica, "train", lambda _, first, size, __: taken.append(range(first, first + size))
    )
    return taken


def test_curves_are_cut_off_at_the_time_budget() -> None:
    *_, first, second = table_lines([ALONE_RESULT, LATE_RESULT.cut_off(100.0)])
    assert first == f"| 4:1 | {ALONE} | computed | 1 | 3.000 | 100 s | 0.0 |"
    assert second == f"| 4:1 | {OURS} | measured | 1 | **2.000** | 64 s | 1.0 |"


def test_check_fails_unless_the_fastest_machine_is_beaten() -> None:
    assert not list(find_misses([ALONE_RESULT, LATE_RESULT]))
    assert list(find_misses([ALONE_RESULT, LATE_RESULT.cut_off(60.0)]))


@pytest.mark.slow
def test_machine_alone_waits_for_no_link(setting: Setting, batches: list[range]) -> None:
    *_, last = train_data_parallel(setting, Recipe(0.01, batch=7, machines=1))
    assert (last.seconds, last.sent_bytes, len(batches)) == (20.0, 0, 40)


@pytest.mark.slow
def test_data_parallelism_takes_batches_by_speed(setting: Setting, batches: list[range]) -> None:
    first, *_ = train_data_parallel(setting, Recipe(0.01, batch=47))
    exchange_s, sent_bytes = measure_all_reduce(setting, 3)
    assert len(batches[0]) == 47 + 11 + 2
    assert exchange_s == pytest.approx(sent_bytes / 125_000 + 4 * 0.025)
    assert first.seconds == pytest.approx(1 + exchange_s)


@pytest.mark.slow
def test_diloco_fills_the_time_with_distinct_samples(
    setting: Setting, batches: list[range]
) -> None:
    *_, last = train_diloco(setting, Recipe(0.01, batch=8, period_s=7))
    compute_s = last.seconds - 2 * measure_all_reduce(setting, 3)[0]
    for size, machine in zip((8, 2, 1), setting.list_machines(), strict=True):
        spare_s = compute_s - machine.time_s(size) * sum(len(batch) == size for batch in batches)
        assert 0 <= spare_s < 2 * machine.time_s(size)
    assert last.seconds == setting.seconds
    assert len({sample for batch in batches for sample in batch}) == sum(map(len, batches))


def test_psyche_p2p_runs_with_audits_and_batches_by_speed(setting: Setting) -> None:
    config = plan_run(Entry(setting, Recipe(0.01, batch=7, period_s=2)))
    assert config.committee.audit_fraction > 0
    assert not config.rounds.equal_batches
    assert (config.optimizer.local_steps, config.rounds.global_batch_size_end) == (4, 28 + 4 + 1)


def test_ideal_round_uses_only_the_machines_that_help() -> None:
    machines = [Machine(30), Machine(30), Machine(1)]
    assert compute_ideal_s(machines, 58) == 1.0
    assert compute_ideal_s(machines, 119) == 2.0


@pytest.mark.parametrize("change", [{"audited_slowdown": 2.1}, {"dropped": 1}, {"audits": 0}])
def test_slow_rounds_drops_and_missing_audits_fail_the_check(change: dict[str, int]) -> None:
    good = PacedRun(3.0, 1.05, 2.05, (60, 1), dropped=0, audits=3)
    assert not list(good.find_misses())
    assert len(list(replace(good, **change).find_misses())) == 1  # type: ignore[arg-type]
