"""Choosing the script's Python, and injecting this package into it without any dependency."""

from __future__ import annotations

import json
import os
import shutil
import subprocess
import sys
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

from psyche_p2p.common.errors import ConfigError
from psyche_p2p.common.files import make_folder, translate_os_errors, write_atomically
from psyche_p2p.crypto.hashing import hash_parts
from psyche_p2p.launch.launcher.admission import make_launch_folder
from psyche_p2p.launch.script.environment import LAUNCHER_PYTHON_FILE

_REPORT = """
import sys
assert sys.version_info >= (3, 10)
sys.path = [path for path in sys.path if path]  # without the working directory
import json
from importlib import metadata
versions = {"Python": "%d.%d" % sys.version_info[:2]}
for name in ("pip", "torch", "transformers", "peft", "trl"):
    for found in metadata.distributions(name=name):
        versions.setdefault(name, found.version.partition("+")[0])
print(json.dumps([sys.executable, sys.prefix, versions]))
"""


@dataclass(frozen=True, slots=True)
class Interpreter:
    """A Python, with its own version and those of the libraries that matter to a script."""

    executable: str
    prefix: str
    versions: dict[str, str]

    def __str__(self) -> str:
        shown = (f"{name} {version}" for name, version in self.versions.items() if name != "pip")
        return f"{self.executable} ({', '.join(shown)})"


def find_interpreter(named: str | None, guesses: Sequence[str] = ()) -> Interpreter:
    """Return the named Python, or else the first with torch: a guess, the active one, or ours.

    Raises:
        ConfigError: `named` is neither a usable Python nor an environment with one.
    """
    if named is None:
        for place in (*guesses, "python", "python3"):
            found = _inspect(place)
            if found is not None and "torch" in found.versions:
                return found
    found = _inspect(named or sys.executable)
    if found is None:
        remedy = "name an interpreter or an environment's directory, such as .venv"
        raise ConfigError(f"{named} is not Python 3.10 or later", remedy)
    return found


def _inspect(place: str) -> Interpreter | None:
    path = os.path.expanduser(place)  # noqa: PTH111 - a Path would turn ./python into python
    program = shutil.which(path) or f"{path}/bin/python"
    try:
        output = subprocess.check_output(
            [program, "-c", _REPORT], stdin=subprocess.DEVNULL, stderr=subprocess.DEVNULL
        )
        return Interpreter(*json.loads(output.splitlines()[-1]))
    except (OSError, subprocess.CalledProcessError, ValueError, IndexError):
        return None


def prepare_injection(home: Path) -> Path:
    """Return a lasting directory for `sys.path` whose only package is a link to this one."""
    package = Path(__file__).resolve().parents[2]
    python = os.fsencode(sys.executable)
    digest = hash_parts("injection", bytes(package), python).hex()[:8]
    folder = make_launch_folder(home) / f"python-{digest}"
    link = folder / package.name
    if not link.exists():
        make_folder(folder)
        write_atomically(folder / LAUNCHER_PYTHON_FILE, python)
        # The link exists if another launcher was faster.
        with translate_os_errors("cannot create", link), suppress(FileExistsError):
            link.symlink_to(package)
    return folder
