"""The generated reference is current, and the documentation site builds."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

from _reference import DIRECTORY, render_pages


def test_generated_pages_match_the_code() -> None:
    stale = [
        name for name, text in render_pages().items() if (DIRECTORY / name).read_text() != text
    ]
    assert not stale, "run tools/generate-reference"


def test_site_builds_without_warnings(tmp_path: Path) -> None:
    command = [sys.executable, "-m", "mkdocs", "build", "--strict", "--site-dir", str(tmp_path)]
    built = subprocess.run(
        command, cwd=DIRECTORY.parents[1], capture_output=True, text=True, check=False
    )
    assert built.returncode == 0, built.stderr
