"""Packages that only nightly tests need, installed apart from the locked environment."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path


def install_apart(folder: Path, *arguments: str) -> Path:
    """Run `pip install` with these arguments into a directory, and return it."""
    install = [sys.executable, "-m", "pip", "install", "--quiet", "--no-compile"]
    subprocess.run([*install, "--target", str(folder), *arguments], check=True)
    return folder
