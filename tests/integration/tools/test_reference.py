"""The generated reference is current, and the documentation site builds."""

import json
import subprocess
import sys
from pathlib import Path

from _reference import DIRECTORY


def test_generated_pages_match_the_code() -> None:
    """Renders in a new process, because `trainable.main` adds a command to this one's CLI."""
    program = "import json, _reference; print(json.dumps(_reference.render_pages()))"
    pages = json.loads(subprocess.check_output([sys.executable, "-c", program]))
    stale = [name for name, text in pages.items() if (DIRECTORY / name).read_text() != text]
    assert not stale, "run tools/generate reference"


def test_site_builds_without_warnings(tmp_path: Path) -> None:
    command = [sys.executable, "-m", "mkdocs", "build", "--strict", "--site-dir", str(tmp_path)]
    built = subprocess.run(
        command, cwd=DIRECTORY.parents[1], capture_output=True, text=True, check=False
    )
    assert built.returncode == 0, built.stderr
