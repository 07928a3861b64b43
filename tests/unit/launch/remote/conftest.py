"""The fixtures of the tests of `--on`."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.support.launch.remote.files import write


@pytest.fixture
def root(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """A project with a `train.py`, in a home directory of its own."""
    monkeypatch.setenv("HOME", str(tmp_path))
    monkeypatch.delenv("XDG_CACHE_HOME", raising=False)
    write(tmp_path, "project/train.py")
    return tmp_path / "project"
