"""The sign of life of a slow step."""

from __future__ import annotations

import os

import pytest

from psyche_p2p.cli import activity


def test_pipe_gets_the_current_label_until_the_step_ends(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(activity, "_PIPE_INTERVAL_S", 0.01)
    reading, writing = os.pipe()
    with os.fdopen(reading) as lines, os.fdopen(writing, "w") as stream:
        monkeypatch.setattr("sys.stderr", stream)
        with activity.show_activity("loading") as relabel:
            assert lines.readline().startswith("loading ... ")
            relabel("merging")
            assert any(line.startswith("merging ... ") for line in lines)
