"""The package's requirements, and packages that single tests install apart from the environment."""

import subprocess
import sys
from configparser import ConfigParser
from pathlib import Path

from packaging.requirements import Requirement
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
    """Return whether a requirement is needed on a `sys.platform`."""
    machine = {"sys_platform": platform, "platform_machine": _MACHINES[platform]}
    return requirement.marker is None or requirement.marker.evaluate(machine)


def install_apart(folder: Path, *arguments: str) -> Path:
    """Run `pip install` with these arguments into a directory, and return it."""
    install = [sys.executable, "-m", "pip", "install", "--quiet", "--no-compile"]
    subprocess.run([*install, "--target", str(folder), *arguments], check=True)
    return folder
