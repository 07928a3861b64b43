"""The package's requirements, and packages that single tests install apart from the environment."""

from __future__ import annotations

import subprocess
import sys
from configparser import ConfigParser
from pathlib import Path

from packaging.requirements import Requirement
from packaging.specifiers import SpecifierSet
from packaging.utils import canonicalize_name

from tests.support.paths import ROOT


def read_requirements(*extras: str) -> dict[str, Requirement]:
    """Return what setup.cfg requires with these extras, by canonical name."""
    setup = ConfigParser()
    setup.read(ROOT / "setup.cfg")
    lines = setup["options"]["install_requires"].strip().splitlines()
    for extra in extras:
        lines += setup["options.extras_require"][extra].strip().splitlines()
    return {canonicalize_name(found.name): found for found in map(Requirement, lines)}


def read_pythons() -> list[str]:
    """Return the versions that `python_requires` admits, such as 3.10, from the oldest on."""
    setup = ConfigParser()
    setup.read(ROOT / "setup.cfg")
    admitted = SpecifierSet(setup["options"]["python_requires"])
    return list(admitted.filter(f"3.{minor}" for minor in range(100)))


def install_apart(folder: Path, *arguments: str) -> Path:
    """Run `pip install` with these arguments into a directory, and return it."""
    install = [sys.executable, "-m", "pip", "install", "--quiet", "--no-compile"]
    subprocess.run([*install, "--target", str(folder), *arguments], check=True)
    return folder
