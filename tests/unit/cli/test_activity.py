"""The sign of life of a slow step."""

import os
import select
from types import SimpleNamespace

import pytest

from psyche_p2p.cli import activity


def test_pipe_gets_the_current_label_until_the_step_ends(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(activity, "_PIPE_INTERVAL_S", 0.01)
    monkeypatch.setattr(activity, "_TICK_S", 0.01)
    reading, writing = os.pipe()
    with os.fdopen(reading) as lines, os.fdopen(writing, "w") as stream:
        monkeypatch.setattr("sys.stderr", stream)
        with activity.show_activity("loading") as relabel:
            assert lines.readline().startswith("loading ... ")
            relabel("merging")
            assert any(line.startswith("merging ... ") for line in lines)


def test_silence_is_counted_across_consecutive_steps(monkeypatch: pytest.MonkeyPatch) -> None:
    now_s = 0
    clock = SimpleNamespace(monotonic=lambda: now_s)
    monkeypatch.setattr(activity, "time", clock)
    monkeypatch.setattr(activity, "_silence", activity._Silence())
    monkeypatch.setattr(activity, "_TICK_S", 0.01)
    reading, writing = os.pipe()
    with os.fdopen(reading) as lines, os.fdopen(writing, "w") as stream:
        monkeypatch.setattr("sys.stderr", stream)
        with activity.show_activity("loading"):
            now_s = 2
        with activity.show_activity("merging"):
            now_s = 4
            assert select.select([lines], [], [], 60)[0]
            assert lines.readline() == "merging ... 2 s\n"
