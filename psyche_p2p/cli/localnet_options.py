"""What the lab's commands share: options, signals, slow links, the folder of logs, the end."""

from __future__ import annotations

import json
import shlex
import shutil
import signal
import tempfile
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Any, ClassVar, Protocol

import click

from psyche_p2p.cli.options import PATH, Option, with_options
from psyche_p2p.config.load import shipped_names
from psyche_p2p.errors import ExitCode, StorageError
from psyche_p2p.files import storage_error, write_atomically
from psyche_p2p.localnet.plan import PSYCHE_PEER
from psyche_p2p.localnet.wan.links import parse_profile
from psyche_p2p.localnet.wan.network import Wan

SECONDS = click.FloatRange(0, min_open=True)


def config_option(default: str | None) -> Option:
    """`--config`: which run."""
    names = ", ".join(shipped_names())
    return click.option(
        "--config",
        "path",
        type=PATH,
        metavar="FILE",
        default=default,
        show_default=default is not None,
        help=f"The run's configuration: a file, or one of {names}.",
    )


def parse_tiers(_ctx: click.Context, _param: click.Parameter, text: str) -> tuple[int, ...]:
    """0,1,1 and the like."""
    try:
        return tuple(int(part) for part in text.split(",")) if text else ()
    except ValueError:
        raise click.BadParameter(f"{text!r} is not a list like 0,1,1") from None


def _parse_program(
    _ctx: click.Context, _param: click.Parameter, text: str | None
) -> tuple[str, ...]:
    return tuple(shlex.split(text)) if text else PSYCHE_PEER


def _require_folder(_ctx: click.Context, param: click.Parameter, path: Path | None) -> Path | None:
    """Say now, and not after an hour of training, that a file cannot be written."""
    if path is not None and not path.parent.is_dir():
        raise StorageError(f"{param.opts[0]} {path}: there is no such folder", "create it first")
    return path


changes_option = click.option(
    "--set", "changes", multiple=True, metavar="SECTION.KEY=VALUE", help="Of the run."
)
json_option = click.option(
    "--json",
    "json_path",
    type=PATH,
    callback=_require_folder,
    help="Write what came of it to this file.",
)
network_options = with_options(
    changes_option,
    click.option("--wan", metavar="DELAY,LOSS,RATE", help="Emulate links; needs root."),
    click.option(
        "--seed", type=click.IntRange(0), default=0, show_default=True, help="Of everything."
    ),
    click.option("--headless", is_flag=True, help="A line now and then instead of a table."),
    json_option,
    click.option("--keep", type=PATH, help="Use this new folder for homes and logs, and keep it."),
    click.option("--program", hidden=True, callback=_parse_program, help="A peer's, for tests."),
)
"""The options of every command that starts a network and judges it."""


@dataclass(slots=True)
class WorkFolder:
    """The folder of homes and logs; kept unless all went well."""

    path: Path
    is_kept: bool = True


def stop_on_signals() -> None:
    """Ctrl-C and SIGTERM interrupt, even if whoever started us ignores them."""
    for number in (signal.SIGINT, signal.SIGTERM):
        signal.signal(number, signal.default_int_handler)


@contextmanager
def work_folder(wanted: Path | None) -> Iterator[WorkFolder]:
    """A new folder; a person's own is never emptied, and has to be new or empty."""
    try:
        if wanted is None:
            work = WorkFolder(Path(tempfile.mkdtemp(prefix="psyche-localnet-")))
        else:
            wanted.mkdir(parents=True, exist_ok=True)
            work = WorkFolder(wanted.resolve())
        is_used = any(work.path.iterdir())
    except OSError as error:
        raise storage_error("cannot use the folder", wanted or Path(), error) from error
    if is_used:
        raise StorageError(f"--keep {wanted}: this folder is not empty", "name a new one")
    try:
        yield work
    finally:
        if work.is_kept:
            click.echo(f"logs            {work.path}")
        else:
            shutil.rmtree(work.path, ignore_errors=True)


@contextmanager
def emulated_links(profile: str | None, peers: int, seed: int) -> Iterator[Wan | None]:
    """A network whose links are all like that, or None for the loopback."""
    if profile is None:
        yield None
        return
    try:
        parsed = parse_profile(profile)
    except ValueError as error:
        raise click.BadParameter(str(error), param_hint="--wan") from None
    with Wan([parsed] * peers, seed=seed) as wan:
        yield wan


class Judged(Protocol):
    """What a network was found to be at its end, as a dataclass."""

    __dataclass_fields__: ClassVar[dict[str, Any]]

    @property
    def ok(self) -> bool: ...

    @property
    def interrupted(self) -> bool: ...


def conclude(judged: Judged, lines: Iterable[str], json_path: Path | None) -> ExitCode:
    """Tell people, write the file of `--json`, and choose the exit code."""
    for line in lines:
        click.echo(line)
    if json_path is not None:
        write_atomically(json_path, (json.dumps(asdict(judged), indent=2) + "\n").encode())
    if judged.interrupted:
        return ExitCode.INTERRUPTED
    return ExitCode.OK if judged.ok else ExitCode.INVALID
