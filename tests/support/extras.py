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

_MACHINES = {"linux": "x86_64", "darwin": "arm64"}


def read_requirements(*extras: str, platform: str = "linux") -> dict[str, Requirement]:
    """Return what setup.cfg requires on a `sys.platform` with these extras, by canonical name."""
    setup = ConfigParser()
    setup.read(ROOT / "setup.cfg")
    lines = setup["options"]["install_requires"].strip().splitlines()
    for extra in extras:
        lines += setup["options.extras_require"][extra].strip().splitlines()
    required = (found for found in map(Requirement, lines) if applies_on(found, platform))
    return {canonicalize_name(found.name): found for found in required}


def applies_on(requirement: Requirement, platform: str) -> bool:
    """Return whether any admitted Python needs a requirement on a `sys.platform`."""
    marker = requirement.marker
    machine = {"sys_platform": platform, "platform_machine": _MACHINES[platform]}
    pythons = ({"python_version": v, "python_full_version": f"{v}.0"} for v in read_pythons())
    return marker is None or any(marker.evaluate(machine | python) for python in pythons)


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
