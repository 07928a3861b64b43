"""The variables and files through which a script, its launcher and an agent of `--on` meet.

This module is imported before the script, so it must load only the standard library.
"""

from __future__ import annotations

import os
from contextlib import suppress
from pathlib import Path
from typing import Literal

CODE_FILE_PREFIX = "awaited-in:"
LAUNCHER_PYTHON_FILE = "launcher-python"
"""Beside an injected package: a file with the path of the Python that has our dependencies."""
CHANNEL_VARIABLE = "PSYCHE_CHANNEL"
"""The file descriptor of the script's channel to its launcher."""
HOST_OPTIONS_VARIABLE = "PSYCHE_HOST_OPTIONS"
"""The `HostOptions` as JSON. A worker has none."""
JOIN_VARIABLE = "PSYCHE_JOIN"
OWN_FOLDER_VARIABLE = "PSYCHE_OWN_FOLDER"
"""The working directory of a worker on its host's own PC."""
PYTHON_VARIABLE = "PSYCHE_PYTHON"
RESUME_COMMAND_VARIABLE = "PSYCHE_RESUME_COMMAND"
SEED_VARIABLE = "PSYCHE_SEED"
STAGE_FILE_VARIABLE = "PSYCHE_STAGE_FILE"


def parse_code_file(code: str) -> Path | None:
    """Return the file that an agent names in place of a code, which it writes there later.

    So a machine of `--on` loads while its route is chosen, and no command line shows the secret.
    """
    return Path(code.removeprefix(CODE_FILE_PREFIX)) if code.startswith(CODE_FILE_PREFIX) else None


def report_stage(stage: Literal["trains", "finished"]) -> None:
    """Tell a worker's agent, if it has one, whether a crash from now on is worth a restart."""
    if path := os.environ.get(STAGE_FILE_VARIABLE):
        with suppress(OSError):  # the agent notices a full disk by itself
            Path(path).write_text(stage)
