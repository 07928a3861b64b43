"""Options and helpers that `localnet` shares with the developer tools."""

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

from lab.localnet.plan import PSYCHE_PEER
from lab.wan.links import parse_profile
from lab.wan.network import Wan
from psyche_p2p.cli.options import PATH, Option, changes_option, with_options
from psyche_p2p.common.errors import ExitCode, StorageError
from psyche_p2p.common.files import storage_error, write_atomically
from psyche_p2p.config.load import shipped_names

SECONDS = click.FloatRange(0, min_open=True)


def config_option(default: str | None) -> Option:
    """Return the `--config` option with the given default."""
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
    """Parse a comma-separated list of tiers, such as 0,1,1."""
    try:
        return tuple(int(part) for part in text.split(",")) if text else ()
    except ValueError:
        raise click.BadParameter(f"{text!r} is not a list like 0,1,1") from None


def parse_fractions(ctx: click.Context, param: click.Parameter, text: str) -> tuple[float, ...]:
    """Parse a comma-separated list of numbers from 0 to 1."""
    try:
        numbers = [float(part) for part in text.split(",")] if text else []
    except ValueError:
        raise click.BadParameter(f"{text!r} is not a list like 0,0.5,0.5") from None
    return tuple(click.FloatRange(0, 1).convert(number, param, ctx) for number in numbers)


def _parse_program(
    _ctx: click.Context, _param: click.Parameter, text: str | None
) -> tuple[str, ...]:
    return tuple(shlex.split(text)) if text else PSYCHE_PEER


def _require_folder(_ctx: click.Context, param: click.Parameter, path: Path | None) -> Path | None:
    """Fail at start-up, not after training, if an output file's directory does not exist."""
    if path is not None and not path.parent.is_dir():
        raise StorageError(f"{param.opts[0]} {path}: there is no such directory", "create it first")
    return path


json_option = click.option(
    "--json",
    "json_path",
    type=PATH,
    callback=_require_folder,
    help="Write the results to this file as JSON.",
)
network_options = with_options(
    changes_option,
    click.option(
        "--wan",
        metavar="DELAY,LOSS,RATE",
        help="Emulate WAN links with this delay, packet loss and bandwidth. Needs root.",
    ),
    click.option(
        "--seed",
        type=click.IntRange(0),
        default=0,
        show_default=True,
        help="The seed of all random choices.",
    ),
    click.option("--headless", is_flag=True, help="Print periodic status lines, not a live table."),
    json_option,
    click.option(
        "--keep",
        type=PATH,
        help="Put the peers' state directories and logs in this new directory, and keep it.",
    ),
    click.option(
        "--program", hidden=True, callback=_parse_program, help="The peer command, for tests."
    ),
)
"""The options of every command that starts a local network and checks its outcome."""


@dataclass(slots=True)
class WorkFolder:
    """Holds the peers' state directories and logs. It is kept unless the run succeeds."""

    path: Path
    is_kept: bool = True


def stop_on_signals() -> None:
    """Raise KeyboardInterrupt on SIGINT and SIGTERM, even if the parent process ignores them."""
    for number in (signal.SIGINT, signal.SIGTERM):
        signal.signal(number, signal.default_int_handler)
    # The peers have sessions of their own, and would outlive a closed terminal.
    if signal.getsignal(signal.SIGHUP) is not signal.SIG_IGN:
        signal.signal(signal.SIGHUP, signal.default_int_handler)


@contextmanager
def work_folder(wanted: Path | None) -> Iterator[WorkFolder]:
    """Provide a temporary work directory, or the user's, which must be new or empty."""
    try:
        if wanted is None:
            work = WorkFolder(Path(tempfile.mkdtemp(prefix="psyche-localnet-")))
        else:
            wanted.mkdir(parents=True, exist_ok=True)
            work = WorkFolder(wanted.resolve())
        is_used = any(work.path.iterdir())
    except OSError as error:
        raise storage_error("cannot use the directory", wanted or Path(), error) from error
    if is_used:
        raise StorageError(f"--keep {wanted}: this directory is not empty", "name a new one")
    try:
        yield work
    finally:
        if work.is_kept:
            click.echo(f"logs            {work.path}")
        else:
            shutil.rmtree(work.path, ignore_errors=True)


@contextmanager
def emulated_links(profile: str | None, peers: int, seed: int) -> Iterator[Wan | None]:
    """Emulate WAN links with the given profile. Without one, yield None for loopback."""
    if profile is None:
        yield None
        return
    try:
        parsed = parse_profile(profile)
    except ValueError as error:
        raise click.BadParameter(str(error), param_hint="--wan") from None
    with Wan([parsed] * peers, seed=seed) as wan:
        yield wan


class OutcomeReport(Protocol):
    """A dataclass that holds the outcome of a network run."""

    __dataclass_fields__: ClassVar[dict[str, Any]]

    @property
    def ok(self) -> bool: ...

    @property
    def interrupted(self) -> bool: ...


def conclude(outcome: OutcomeReport, lines: Iterable[str], json_path: Path | None) -> ExitCode:
    """Print the summary, write the `--json` file, and return the exit code."""
    for line in lines:
        click.echo(line)
    if json_path is not None:
        write_atomically(json_path, (json.dumps(asdict(outcome), indent=2) + "\n").encode())
    if outcome.interrupted:
        return ExitCode.INTERRUPTED
    return ExitCode.OK if outcome.ok else ExitCode.INVALID
