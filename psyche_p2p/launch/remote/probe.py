"""Report an installation's versions and, if it speaks the host's protocol, become its agent.

    python -c SOURCE PROTOCOL NAMED GUESS

The host sends this file's text, so that it also runs with an older release of the package.
NAMED and GUESS lead to the script's Python. NAMED may be empty.
"""

from __future__ import annotations

import json
import os
import runpy
import sys
from contextlib import suppress
from importlib import metadata
from importlib.util import find_spec
from typing import TYPE_CHECKING

from psyche_p2p import __version__
from psyche_p2p.common.version import PROTOCOL_VERSION

if TYPE_CHECKING:
    from psyche_p2p.launch.launcher.interpreter import Interpreter

GREETING = "psyche-p2p-installation "
"""Sets the report apart from whatever a shell's start-up files print."""
AGENT = "psyche_p2p.launch.remote.agent"
SCRIPT = "script's "
"""Begins the keys that describe the script's Python, which may be another than this one."""


def read_installation(script: Interpreter | None = None) -> dict[str, str]:
    """Return this interpreter's path and versions, without importing any library."""
    found = {
        "executable": sys.executable,
        "psyche-p2p": __version__,
        "uid": str(os.geteuid()),
    }
    if find_spec("psyche_p2p.launch") is not None:
        found["protocol"] = str(PROTOCOL_VERSION)
    with suppress(metadata.PackageNotFoundError):
        found["pip"] = metadata.version("pip")
    if script is not None:
        described = {"executable": script.executable, **script.versions}
        found |= {SCRIPT + key: value for key, value in described.items()}
    return found


def _choose_script_python(named: str, *guesses: str) -> Interpreter | None:
    # Late, because another release may lack these.
    from psyche_p2p.common.errors import ConfigError
    from psyche_p2p.launch.launcher.interpreter import find_interpreter
    from psyche_p2p.launch.script.environment import PYTHON_VARIABLE

    try:
        python = find_interpreter(named or None, guesses)
    except ConfigError:
        return None
    os.environ[PYTHON_VARIABLE] = python.executable
    return python


def _main(protocol: str, *places: str) -> None:
    installation = read_installation()
    is_compatible = installation.get("protocol") == protocol
    if is_compatible:
        installation = read_installation(_choose_script_python(*places))
    print(f"\n{GREETING}{json.dumps(installation)}", flush=True)  # noqa: T201
    if is_compatible:
        runpy.run_module(AGENT, run_name="__main__", alter_sys=True)


if __name__ == "__main__":
    _main(*sys.argv[1:])
