"""A worker on its host's own PC (`launch --on cuda:1`), which must not write the host's outputs.

It works in a folder of links to the host's files, so its new files are its own. The functions here
cover the rest: files that exist already, and paths that lead out of that folder.

The launcher imports this before the script, so it must load only the standard library.
"""

from __future__ import annotations

import os
import shutil
import sys
from collections.abc import Callable
from functools import partial, wraps
from pathlib import Path
from types import ModuleType
from typing import Any

from psyche_p2p.launch.script.environment import OWN_FOLDER_VARIABLE

OWN_OUTPUT = "_psyche-output"


def is_second_device() -> bool:
    return OWN_FOLDER_VARIABLE in os.environ


def copy_on_write() -> dict[str, Callable[[ModuleType], None]]:
    """Have `open` replace a link by a file before writing to it.

    Returns the same as patches for the modules that open files in C++ or Rust.
    """

    def on_audit(event: str, arguments: tuple[Any, ...]) -> None:
        if event == "open" and arguments[2] & (os.O_WRONLY | os.O_RDWR):
            _unlink(arguments[0], keeps_content=not arguments[2] & os.O_TRUNC)

    sys.addaudithook(on_audit)
    return {
        "torch": partial(_unlink_before, "save", "f"),
        "safetensors.torch": partial(_unlink_before, "save_file", "filename"),
    }


def _unlink_before(function: str, parameter: str, module: ModuleType) -> None:
    save = getattr(module, function)

    @wraps(save)
    def save_own(*arguments: Any, **named: Any) -> Any:
        _unlink(arguments[1] if len(arguments) > 1 else named.get(parameter), keeps_content=False)
        return save(*arguments, **named)

    setattr(module, function, save_own)


def _unlink(file: object, *, keeps_content: bool) -> None:
    if not isinstance(file, str | bytes | os.PathLike):
        return
    path = Path(os.fsdecode(file))
    if path.is_symlink() and _is_own(path.parent):
        target = path.resolve()
        path.unlink()
        if keeps_content and target.is_file():
            shutil.copyfile(target, path)


def _is_own(path: Path) -> bool:
    return path.resolve().is_relative_to(Path(os.environ[OWN_FOLDER_VARIABLE]).resolve())


def redirect_checkpoints(args: Any) -> None:
    """Keep a Trainer's checkpoints in the worker's folder, wherever its script has put them."""
    if is_second_device() and not _is_own(Path(args.output_dir)):
        own = Path(os.environ[OWN_FOLDER_VARIABLE], OWN_OUTPUT)
        own.mkdir(exist_ok=True)
        args.output_dir = str(own)


def exit_after_training() -> None:
    """End such a worker before its script saves the result, which the host's script does too."""
    if is_second_device():
        sys.exit(0)
