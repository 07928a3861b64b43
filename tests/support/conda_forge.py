"""Programs from conda-forge, for tests that need a real server."""

import shutil
import subprocess
from pathlib import Path

import pytest

from tests.support.paths import ROOT

_PROGRAMS = ROOT / ".venv" / "conda-forge"


def install_program(name: str, package: str) -> Path:
    """Return the path of a program, installing `package` once; skip the test without micromamba."""
    found = shutil.which(name) or shutil.which(name, path=_PROGRAMS / name / "bin")
    return install_environment(name, package) / "bin" / name if found is None else Path(found)


def install_environment(name: str, *arguments: str) -> Path:
    """Return the prefix of an environment that micromamba creates with these arguments."""
    if shutil.which("micromamba") is None:
        pytest.skip(f"neither {name} nor micromamba is installed")
    create = ["micromamba", "create", "--yes", "--quiet", "--prefix", str(_PROGRAMS / name)]
    subprocess.run([*create, "--override-channels", "-c", "conda-forge", *arguments], check=True)
    return _PROGRAMS / name
