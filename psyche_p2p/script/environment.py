"""The environment variables by which `psyche-peer launch` tells a script its place in a run."""

from __future__ import annotations

import argparse
from collections.abc import Sequence
from pathlib import Path

from psyche_p2p.node.storage.home import DEFAULT_HOME

JOIN_VARIABLE = "PSYCHE_JOIN"
MACHINES_VARIABLE = "PSYCHE_MACHINES"
OPTIONS_VARIABLE = "PSYCHE_OPTIONS"


def parse_home(options: Sequence[str]) -> Path:
    """Return the home that the node will use, given the arguments of its command."""
    parser = argparse.ArgumentParser(add_help=False, allow_abbrev=False)
    parser.add_argument("--home", type=Path, default=DEFAULT_HOME)
    return Path(parser.parse_known_args(options)[0].home).expanduser()
