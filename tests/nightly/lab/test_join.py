"""`tools/bench join` meets its thresholds for a 400 MB model."""

from __future__ import annotations

import pytest
from lab.wan.network import why_unavailable

from tests.support.lab.programs import run_bench


@pytest.mark.skipif(bool(why_unavailable()), reason=why_unavailable())
@pytest.mark.alone
def test_join_speed_meets_the_thresholds() -> None:
    run_bench("join", "--check")
