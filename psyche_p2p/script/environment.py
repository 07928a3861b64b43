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
RUN_FOLDER = "_psyche-run"
"""It is emptied at the run's end. The underscore keeps it out of a Trainer's uploads to the hub."""
CODE_FILE_PREFIX = "awaited-in:"
OMITTED_VALUE = "..."
"""Stands for a value of `--env` in the stored command of a host, since it may be a secret."""
EXCHANGE_VARIABLE = "PSYCHE_EXCHANGE"
HOST_COMMAND_VARIABLE = "PSYCHE_HOST_COMMAND"
"""The line for the shell with which this script would host."""
JOIN_VARIABLE = "PSYCHE_JOIN"
MACHINES_VARIABLE = "PSYCHE_MACHINES"
OPTIONS_VARIABLE = "PSYCHE_OPTIONS"
OWN_DATA_VARIABLE = "PSYCHE_OWN_DATA"
OWN_FOLDER_VARIABLE = "PSYCHE_OWN_FOLDER"
"""The working directory of a guest on its host's own PC."""
SEED_VARIABLE = "PSYCHE_SEED"
HASH_SEED_VARIABLE = "PYTHONHASHSEED"
became_peer = threading.Event()
"""Set once this process has started a node."""


def parse_code_file(code: str) -> Path | None:
    """Return the file that an agent names in place of an invite code, which it writes there later.

    So a guest of `--on` loads before its host has a run, and no command line shows the secret.
    """
    return Path(code.removeprefix(CODE_FILE_PREFIX)) if code.startswith(CODE_FILE_PREFIX) else None


def parse_home(options: Sequence[str]) -> Path:
    """Return the home that the node will use, given the arguments of its command."""
    from psyche_p2p.node.storage.home import DEFAULT_HOME

    parser = argparse.ArgumentParser(add_help=False, allow_abbrev=False)
    parser.add_argument("--home", type=Path, default=DEFAULT_HOME)
    return Path(parser.parse_known_args(options)[0].home).expanduser()
