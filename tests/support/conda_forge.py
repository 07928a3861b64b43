"""Programs from conda-forge, for tests that need a real server."""

from __future__ import annotations

import shutil
import subprocess
from pathlib import Path

import pytest

from tests.support.paths import ROOT

_PROGRAMS = ROOT / ".venv" / "conda-forge"


def install_program(name: str, package: str) -> Path:
    """Return the path of a program, installing `package` once; skip the test without micromamba."""
    prefix = _PROGRAMS / name
    found = shutil.which(name) or shutil.which(name, path=prefix / "bin")
    if found is not None:
        return Path(found)
    if shutil.which("micromamba") is None:
        pytest.skip(f"neither {name} nor micromamba is installed")
    create = ["micromamba", "create", "--yes", "--quiet", "--prefix", str(prefix)]
    subprocess.run([*create, "--override-channels", "-c", "conda-forge", package], check=True)
    return prefix / "bin" / name
