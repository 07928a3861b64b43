"""Report an installation's versions and, if it speaks the host's protocol, become its agent.

    python -c SOURCE PROTOCOL

The host sends this file's text, so that it also runs with an older release of the package.
"""

from __future__ import annotations

import json
import os
import runpy
import sys
from contextlib import suppress
from importlib import metadata
from importlib.util import find_spec

from psyche_p2p import __version__
from psyche_p2p.common.version import PROTOCOL_VERSION

GREETING = "psyche-p2p-installation "
"""Sets the report apart from whatever a shell's start-up files print."""
AGENT = "psyche_p2p.remote.agent"
OWN_LIBRARIES = ("torch", "transformers")
SCRIPT_LIBRARIES = ("peft", "trl")


def read_installation() -> dict[str, str]:
    """Return this interpreter's path and versions, without importing any library."""
    found = {
        "executable": sys.executable,
        "Python": f"{sys.version_info.major}.{sys.version_info.minor}",
        "psyche-p2p": __version__,
        "uid": str(os.geteuid()),
    }
    if find_spec("psyche_p2p.remote") is not None:
        found["protocol"] = str(PROTOCOL_VERSION)
    for name in ("pip", *OWN_LIBRARIES, *SCRIPT_LIBRARIES):
        with suppress(metadata.PackageNotFoundError):
            found[name] = metadata.version(name).partition("+")[0]  # without a build, like +cu130
    return found


if __name__ == "__main__":
    installation = read_installation()
    print(f"\n{GREETING}{json.dumps(installation)}", flush=True)  # noqa: T201
    if installation.get("protocol") == sys.argv[1]:
        runpy.run_module(AGENT, run_name="__main__", alter_sys=True)
