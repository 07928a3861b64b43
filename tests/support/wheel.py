"""The package as a user installs it."""

from __future__ import annotations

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
