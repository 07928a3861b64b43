"""How `psyche-peer launch` tells a script its place in a run, and learns that it took part.

The launcher imports this before the script, so it must load only the standard library.
"""

from __future__ import annotations

import argparse
import threading
from collections.abc import Sequence
from pathlib import Path
from typing import Literal

ExchangeName = Literal["gradients", "weights"]
EXCHANGE_VARIABLE = "PSYCHE_EXCHANGE"
HOST_COMMAND_VARIABLE = "PSYCHE_HOST_COMMAND"
"""The line for the shell with which this script would host."""
JOIN_VARIABLE = "PSYCHE_JOIN"
MACHINES_VARIABLE = "PSYCHE_MACHINES"
OPTIONS_VARIABLE = "PSYCHE_OPTIONS"
OWN_DATA_VARIABLE = "PSYCHE_OWN_DATA"
SEED_VARIABLE = "PSYCHE_SEED"
HASH_SEED_VARIABLE = "PYTHONHASHSEED"
became_peer = threading.Event()
"""Set once this process has started a node."""


def parse_home(options: Sequence[str]) -> Path:
    """Return the home that the node will use, given the arguments of its command."""
    from psyche_p2p.node.storage.home import DEFAULT_HOME

    parser = argparse.ArgumentParser(add_help=False, allow_abbrev=False)
    parser.add_argument("--home", type=Path, default=DEFAULT_HOME)
    return Path(parser.parse_known_args(options)[0].home).expanduser()
