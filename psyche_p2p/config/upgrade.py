"""What the user is told about a run that an earlier release has left on this machine.

No release continues the runs of an earlier protocol version, but every release reads their models.
An earlier run's configuration need not fit today's schema, so it is read here as plain values.
"""

from __future__ import annotations

import shlex
from collections.abc import Collection, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from psyche_p2p.common.files import find_folder
from psyche_p2p.common.version import PROTOCOL_VERSION

_RELEASES = {9: "0.1", 10: "0.2", 11: "0.3"}
"""The release that spoke each earlier protocol version."""

# The layout of their run directories, which stays what it was if today's changes.
EARLIER_RUN_FILE = "run.toml"
RESULT_FOLDERS = ("model", "adapter")  # a LoRA run has `model` only if its adapter was merged
_INITIAL_FOLDERS = ("checkpoint", "base")


@dataclass(frozen=True, slots=True)
class EarlierRun:
    """A run of an earlier protocol version than this software's."""

    version: int
    values: Mapping[str, Any]
    """The sections of its configuration, not validated."""

    def choose_backup_path(self, folder: Path) -> Path:
        """Return an unused path beside `folder`, named after this run's release."""
        folder = folder.absolute()
        label = _RELEASES.get(self.version, f"protocol-{self.version}")
        backup = folder.with_name(f"{folder.name}-{label}")
        copies = 1
        while backup.exists():  # `mv` would put the directory inside that one
            copies += 1
            backup = folder.with_name(f"{folder.name}-{label}-{copies}")
        return backup

    def describe(self, place: Path, kind: str) -> str:
        """Say that `place` is a home or a run directory of an earlier release."""
        release = _RELEASES.get(self.version, "before 0.1")
        return (
            f"{str(place)!r} is a {kind} of psyche-p2p {release} (protocol version {self.version}, "
            f"this software speaks {PROTOCOL_VERSION})"
        )

    @property
    def is_of_script(self) -> bool:
        """True if the model is a script's own, from which `run create` cannot start."""
        return bool(_get(self.values, "model", "architecture") == "custom")


def format_create_command(values: Mapping[str, Any], model: Path, presets: Collection[str]) -> str:
    """Return the command that creates a run from `model`, like the run with this configuration.

    A run does not record where its data or its run file came from, so the command has a placeholder
    in capitals for them.
    """
    name = _get(values, "run", "name")
    words = ["psyche-peer", "run", "create"]
    is_fine_tuning = bool(_get(values, "model", "pretrained", "config"))
    if is_fine_tuning:
        words += ["--from", str(model), "--data", "YOUR_DATA"]
    else:
        is_preset = isinstance(name, str) and name in presets
        words += [name if is_preset else "YOUR_RUN_FILE", "--from", str(model)]
    if rank := _get(values, "model", "lora", "rank"):
        words += ["--lora-rank", str(rank)]
    elif is_fine_tuning:  # with --data, the default is LoRA
        words.append("--full")
    return shlex.join([*words, "--out", "new-run"])


def _get(value: Any, *keys: str) -> Any:
    for key in keys:
        value = value.get(key) if isinstance(value, Mapping) else None
    return value


def advise_run_directory(run: EarlierRun, folder: Path, presets: Collection[str]) -> str:
    """Say how to go on from an earlier release's run directory."""
    if run.is_of_script:
        return (
            "it holds a script's run, which only that release can resume; `psyche-peer launch` "
            "now needs no run directory"
        )
    if (result := find_folder(folder, RESULT_FOLDERS)) is not None:
        command = format_create_command(run.values, result, presets)
        return f"start a new run from its model: {command}"
    if (initial := find_folder(folder, _INITIAL_FOLDERS)) is not None:
        command = format_create_command(run.values, initial, presets)
        return f"it holds no result, so start a new run from its initial model: {command}"
    return "it holds no model, so repeat the `psyche-peer run create` that made it"
