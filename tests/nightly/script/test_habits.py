"""The whole table of habits, with the speedups that the scripts claim."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.support.habits.local_table import LAUNCHED_HABITS, LOCAL_HABITS
from tests.support.habits.table import HABITS, play_habit


@pytest.mark.parametrize("name", HABITS)
def test_habit_does_not_differ_in_silence(name: str, tmp_path: Path) -> None:
    play_habit(name, tmp_path, is_timed=True)


@pytest.mark.filterwarnings("ignore")  # transformers' and peft's
@pytest.mark.parametrize("name", HABITS)
def test_habit_has_its_outcome_with_local_steps(
    name: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    if name in LAUNCHED_HABITS:
        play_habit(name, tmp_path, is_timed=False, exchange="weights")
    else:
        monkeypatch.chdir(tmp_path)
        LOCAL_HABITS[name].play(name.partition("-")[0], lambda: capsys.readouterr().err)
