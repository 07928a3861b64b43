"""The package as a user installs it."""

import os
import shutil
import subprocess
import sys
import sysconfig
import venv
from pathlib import Path

from tests.support.paths import ROOT


def copy_source(folder: Path) -> Path:
    """Copy the files that a clone has."""
    source = folder / "source"
    for name in subprocess.check_output(["git", "ls-files"], cwd=ROOT, text=True).splitlines():
        (source / name).parent.mkdir(parents=True, exist_ok=True)
        shutil.copy(ROOT / name, source / name, follow_symlinks=False)
    return source


def install(folder: Path, command: str) -> Path:
    """Run a pip command for a new environment that borrows its dependencies from ours."""
    venv.create(folder / "env")
    python = folder / "env" / "bin" / "python"
    (packages,) = (folder / "env").glob("lib/python*/site-packages")
    (packages / "libraries.pth").write_text(sysconfig.get_paths()["purelib"] + "\n")
    pip = [sys.executable, "-m", "pip", "--quiet", "--python", str(python)]
    # our own environment has this tree, which must not count as installed
    arguments = [*command.split()[1:], "--no-deps", "--ignore-installed"]
    subprocess.run([*pip, *arguments], cwd=folder / "source", check=True)
    return python.parent


def install_wheel(folder: Path, wheel: Path) -> Path:
    """Install a wheel into a new environment, and return the directory of its commands.

    With PSYCHE_TEST_TORCH=VERSION it borrows nothing, and gets that torch and the newest of all
    other dependencies, as a user would. PyPI's torch downloads gigabytes.
    """
    version = os.environ.get("PSYCHE_TEST_TORCH")
    if not version:
        return install(folder, f"pip install {wheel}")
    venv.create(folder / "env")
    python = folder / "env" / "bin" / "python"
    uv = [sys.executable, "-m", "uv", "pip", "install", "--no-cache", f"--python={python}"]
    subprocess.run([*uv, str(wheel), f"torch=={version}"], check=True)
    return python.parent
