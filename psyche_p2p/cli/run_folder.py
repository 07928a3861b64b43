"""The folder of a run that is being made, and its configuration in there."""

from __future__ import annotations

from pathlib import Path

from psyche_p2p.config import RunConfig, toml_lines
from psyche_p2p.errors import StorageError
from psyche_p2p.files import storage_error, write_atomically
from psyche_p2p.model.checkpoint import Checkpoint
from psyche_p2p.node.options import BASE_FOLDER

RUN_FILE = "run.toml"


def require_free_name(out: Path) -> None:
    """StorageError if there is something already."""
    if out.exists():
        cure = "choose another name, or move the old folder away"
        raise StorageError(f"{str(out)!r} exists already", cure)


def make_run_folder(out: Path) -> None:
    """A new folder; StorageError if there is something already."""
    require_free_name(out)
    try:
        out.mkdir(parents=True)
    except OSError as error:
        raise storage_error("cannot create", out, error) from error


def write_run_file(folder: Path, config: RunConfig) -> Path:
    """The configuration for whoever begins the run, and for reading."""
    path = folder / RUN_FILE
    write_atomically(path, ("\n".join(toml_lines(config)).lstrip() + "\n").encode())
    return path


def link_base(folder: Path, model: Path) -> None:
    """Link the LoRA base model beside the run file, where `start` finds and shares it."""
    try:
        (folder / BASE_FOLDER).symlink_to(model.resolve())
    except OSError as error:
        raise storage_error("cannot create", folder / BASE_FOLDER, error) from error


def pin_beginning(config: RunConfig, first: Checkpoint) -> RunConfig:
    """The run that begins with these parameters, and no others."""
    *smaller, root = (one.hex() for one in first.compute_roots(config.model))
    roots = {"param_root": root, "smaller_roots": tuple(smaller)}
    return config.model_copy(update={"beginning": config.beginning.model_copy(update=roots)})
