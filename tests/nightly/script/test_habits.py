"""The whole table of habits, with the speedups that the scripts claim."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.support.habits.table import HABITS, play_habit


@pytest.mark.parametrize("name", HABITS)
def test_habit_does_not_differ_in_silence(name: str, tmp_path: Path) -> None:
    play_habit(name, tmp_path, is_timed=True)
