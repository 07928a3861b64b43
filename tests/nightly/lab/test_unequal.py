"""Unequal machines on real processes: no round waits for a slow one, and together they gain."""

from __future__ import annotations

from pathlib import Path

import pytest
from lab.mixed.results import ALONE, OURS
from lab.wan.network import why_unavailable

from tests.support.lab.programs import run_bench

REASON = why_unavailable()


@pytest.mark.parametrize("mix", ["30:30:1", "30:1"])
@pytest.mark.alone
def test_slow_machine_trains_and_delays_no_round(mix: str) -> None:
    figures = run_bench("unequal", "--mix", mix, "--check")
    assert min(figures["unequal.round"]["samples"]) > 0


@pytest.mark.skipif(bool(REASON), reason=REASON)
@pytest.mark.alone
def test_unequal_machines_beat_the_fastest_alone(tmp_path: Path) -> None:
    methods = "--only", ALONE, "--only", OURS
    run_bench("mixed", "--mix", "4:4:4:1", *methods, "--seed", 0, "--check", "--out", tmp_path)
    assert f"{OURS} | measured | 1 | **" in (tmp_path / "table.md").read_text()
