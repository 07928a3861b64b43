"""A run directory: the run file, and beside it the files that its founder trains with."""

from dataclasses import replace
from pathlib import Path

from psyche_p2p.common.errors import StorageError
from psyche_p2p.common.files import translate_os_errors, write_atomically
from psyche_p2p.config import RunConfig, load_run_config, toml_lines
from psyche_p2p.node.options import (
    ARCHIVE_FOLDER,
    BASE_FOLDER,
    CHECKPOINT_FOLDER,
    RUN_FILE,
    SNAPSHOT_FILE,
    TEACHER_FOLDER,
    TOKENS_FOLDER,
    PeerOptions,
)

_PREFACE = """\
# The values of this run that differ from the defaults; `psyche-peer inspect run FILE` lists all.
# Every value is part of the run id, so edit this file only before the run begins."""


def require_free_name(out: Path) -> None:
    """Raise StorageError if `out` already exists."""
    if out.exists():
        remedy = "choose another name, or move the old directory away"
        raise StorageError(f"{str(out)!r} exists already", remedy)


def make_run_folder(out: Path) -> None:
    """Create the run directory. Raise StorageError if it already exists."""
    require_free_name(out)
    with translate_os_errors("cannot create", out):
        out.mkdir(parents=True)


def write_run_file(folder: Path, config: RunConfig) -> Path:
    """Write run.toml with the values that differ from the defaults, and return its path."""
    path = folder / RUN_FILE
    write_atomically(path, "\n".join((_PREFACE, *toml_lines(config, is_brief=True), "")).encode())
    return path


def link_beside(folder: Path, name: str, source: Path) -> None:
    """Link a model, dataset or key beside the run file, where `start` finds it by this name."""
    with translate_os_errors("cannot create", folder / name):
        (folder / name).symlink_to(source.resolve())


def locate_default_archive(options: PeerOptions) -> Path | None:
    """Return the place of the default archive; None if these options rule it out."""
    if options.archive is not None or options.no_archive or options.result_dir is None:
        return None
    return options.result_dir / ARCHIVE_FOLDER


def find_archive(options: PeerOptions) -> Path | None:
    """Return the archive that a peer keeps: that of --archive, or the default one if it exists."""
    default = locate_default_archive(options)
    return default if default is not None and default.is_dir() else options.archive


def add_files_beside(options: PeerOptions, run_file: Path) -> PeerOptions:
    """Default to the files that were put beside the run file, and offer to share those.

    The initial weights of a new model are not looked for: every peer computes them.
    """
    config = load_run_config(run_file)
    weights = SNAPSHOT_FILE if config.resume.run else CHECKPOINT_FOLDER
    checkpoint = run_file.with_name(weights)
    tokens = run_file.with_name(TOKENS_FOLDER)
    base = run_file.with_name(BASE_FOLDER)
    teacher = run_file.with_name(TEACHER_FOLDER)
    if config.resume.param_root and options.checkpoint is None and checkpoint.exists():
        options = replace(options, checkpoint=checkpoint)
    if config.data.provider == "tokens" and options.data_dir is None and tokens.is_dir():
        options = replace(options, data_dir=tokens, share_data=True)
    if config.model.lora.rank and not options.base and base.is_dir():
        options = replace(options, base=str(base), share_base=True)
    if config.teacher.files and not options.teacher and teacher.is_dir():
        options = replace(options, teacher=str(teacher), share_teacher=True)
    return options
