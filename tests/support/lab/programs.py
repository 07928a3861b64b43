"""Helpers that run the lab's programs in a subprocess."""

from __future__ import annotations

import subprocess
import sys


def run_program(
    name: str, *arguments: object, within_s: float = 1800
) -> subprocess.CompletedProcess[str]:
    """Run a module of the lab with these arguments and capture its output."""
    command = [sys.executable, "-m", f"lab.{name}", *map(str, arguments)]
    return subprocess.run(command, text=True, capture_output=True, timeout=within_s, check=False)
