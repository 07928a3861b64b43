"""`tools/bench filters` and `tools/bench backdoor` meet their thresholds."""

from __future__ import annotations

import pytest

from tests.support.lab.programs import run_bench


@pytest.mark.parametrize("words", ["filters", "filters --ablate", "backdoor"])
def test_thresholds_are_met(words: str) -> None:
    run_bench(*words.split(), "--seed", "0", "--check")
