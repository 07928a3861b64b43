"""The paths in a script's arguments, and what becomes of them in a worker's own directory."""

from __future__ import annotations

import os
import re
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path

from psyche_p2p.launch.script.second_device import OWN_OUTPUT

_ASSIGNMENT = re.compile(r"([-+\w.]+)=(.*)", re.DOTALL)
"""`--data=rows.jsonl`, and Hydra's `data.path=rows.jsonl`."""
_OUTPUT_OPTION = re.compile(
    r"-o|--out(put)?|(.*[-_.+])?(out|output|save|log|logging)[-_]?(dir|folder|path|file)"
)
_NO_PATH_OPTIONS = ("--report_to", "--report-to", "--run_name", "--run-name")
"""Their values are often the names of directories too, as `wandb` is."""


@dataclass(frozen=True, slots=True)
class Arguments:
    """A script's name and arguments, as a worker gets them."""

    words: list[str] = field(default_factory=list)
    inputs: list[Path] = field(default_factory=list)
    """The existing paths in the working directory that they name, relative to it."""
    outputs: list[Path] = field(default_factory=list)
    outside: list[str] = field(default_factory=list)
    """The existing paths elsewhere, which a worker must have by itself."""


def read_arguments(words: Sequence[str], root: Path) -> Arguments:
    """Find the paths in a script's arguments. `root` is the working directory, resolved.

    A word changes only if it is a path that would mean something else in another directory, or an
    output that lies outside, where a worker on this PC or on a shared disk would overwrite it.
    """
    found = Arguments()
    for previous, word in zip(["", *words], words, strict=False):
        if (assignment := _ASSIGNMENT.fullmatch(word)) and not _exists(root / word):
            option, value = assignment.groups()
            found.words.append(f"{option}={_read_value(option, value, root, found)}")
        elif word.startswith("-"):
            found.words.append(word)
        else:
            option = previous if previous.startswith("-") and "=" not in previous else ""
            found.words.append(_read_value(option, word, root, found))
    return found


def _read_value(option: str, value: str, root: Path, found: Arguments) -> str:
    is_output = _OUTPUT_OPTION.fullmatch(option) is not None
    path = root / (Path.home() / value[2:] if value.startswith("~/") else value)
    if not value or option in _NO_PATH_OPTIONS or not (is_output or _exists(path)):
        return value
    path = Path(os.path.normpath(path))
    inside = _find_inside(path, root)
    ending = "/" if value.endswith("/") else ""  # a script may append a name to it
    is_anchored = value.startswith(("/", "~/"))
    if inside is not None:
        (found.outputs if is_output else found.inputs).append(inside)
        return f"./{inside}{ending}" if is_anchored or ".." in Path(value).parts else value
    if is_output:
        return f"{OWN_OUTPUT}-{path.name}{ending}"
    outside = value if is_anchored else f"{path}{ending}"
    found.outside.append(outside)
    return outside


def _find_inside(path: Path, root: Path) -> Path | None:
    """Return a path relative to the root, which the shell's $PWD may reach through a link."""
    for parent in reversed((path, *path.parents)):
        if os.path.realpath(parent) == str(root):
            return path.relative_to(parent)
    return None


def _exists(path: Path) -> bool:
    with suppress(OSError):  # a prompt is too long for a file's name
        return path.exists()
    return False
