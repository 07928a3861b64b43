"""The lab's programs, run to their end."""

from __future__ import annotations

import json
import subprocess
import sys
from typing import Any


def run_program(
    name: str, *words: object, within_s: float = 1800
) -> subprocess.CompletedProcess[str]:
    """What a module of the lab did with these words, and said."""
    command = [sys.executable, "-m", f"lab.{name}", *map(str, words)]
    return subprocess.run(command, text=True, capture_output=True, timeout=within_s, check=False)


def run_bench(*words: object, within_s: float = 1800) -> dict[str, dict[str, Any]]:
    """What a benchmark reports that succeeds, by figure."""
    done = run_program("bench", *words, within_s=within_s)
    assert done.returncode == 0, done.stdout + done.stderr
    return {one["figure"]: one for one in map(json.loads, done.stdout.splitlines())}
