"""The run directory that `create` and `resume` write, and the configuration edits they share."""

from __future__ import annotations

from pathlib import Path

from psyche_p2p.config import RunConfig, toml_lines
from psyche_p2p.config.load import check_run_config
from psyche_p2p.errors import StorageError
from psyche_p2p.files import storage_error, write_atomically
from psyche_p2p.identity import Identity, save_key
from psyche_p2p.model.checkpoint.reader import Checkpoint
from psyche_p2p.node.options import OWNER_KEY, RUN_FILE

_PREFACE = """\
# The values of this run that differ from the defaults; `psyche-peer run show FILE` lists all.
# Every value is part of the run id, so edit this file only before the run begins."""


def require_free_name(out: Path) -> None:
    """Raise StorageError if `out` already exists."""
    if out.exists():
        cure = "choose another name, or move the old directory away"
        raise StorageError(f"{str(out)!r} exists already", cure)


def make_run_folder(out: Path) -> None:
    """Create the run directory. Raise StorageError if it already exists."""
    require_free_name(out)
    try:
        out.mkdir(parents=True)
    except OSError as error:
        raise storage_error("cannot create", out, error) from error


def write_run_file(folder: Path, config: RunConfig) -> Path:
    """Write run.toml with the values that differ from the defaults, and return its path."""
    path = folder / RUN_FILE
    write_atomically(path, "\n".join((_PREFACE, *toml_lines(config, is_brief=True), "")).encode())
    return path


def link_beside(folder: Path, name: str, source: Path) -> None:
    """Link a model, dataset or key beside the run file, where `start` finds it by this name."""
    try:
        (folder / name).symlink_to(source.resolve())
    except OSError as error:
        raise storage_error("cannot create", folder / name, error) from error


def add_owner(config: RunConfig, folder: Path) -> RunConfig:
    """Give a run that has no owner a new one, whose key goes into the run's directory."""
    if config.run.owner:
        return config
    owner = Identity.generate()
    save_key(owner, folder / OWNER_KEY)
    return config.model_copy(update={"run": config.run.model_copy(update={"owner": owner.peer_id})})


def with_members(config: RunConfig, trainers: int | None, *, is_open: bool) -> RunConfig:
    """Apply `--trainers` and `--open`. An open run begins alone: it awaits only invitees."""
    members = config.members.model_dump()
    if is_open:
        members |= {"open": True, "init_min_members": config.members.min_members}
    if trainers is not None:
        members["init_min_members"] = trainers
    return check_run_config(config.model_dump() | {"members": members}, "the new run")


def pin_initial_weights(config: RunConfig, checkpoint: Checkpoint) -> RunConfig:
    """Pin the checkpoint's param root in `[resume]`, so the run starts from these weights."""
    root = {"param_root": checkpoint.compute_roots(config.model)[-1].hex()}
    return config.model_copy(update={"resume": config.resume.model_copy(update=root)})
