"""Other machines than the one that runs the tests; `sitecustomize.py` lists them."""

import os
from pathlib import Path


def pretend(machine: str) -> dict[str, str]:
    """Return the environment in which every Python process takes this machine for that one."""
    paths = os.pathsep.join((str(Path(__file__).parent), os.environ["PYTHONPATH"]))
    return os.environ | {"PYTHONPATH": paths, "PSYCHE_TEST_MACHINE": machine}
