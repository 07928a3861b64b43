"""Running a command: every error becomes one line and a documented exit code."""

import atexit
import gc
import sys
from typing import Any, NoReturn

import click

from psyche_p2p.common.errors import ExitCode, PsycheError


def run_command(
    command: click.Command, arguments: list[str] | None = None, *, prog_name: str | None = None
) -> NoReturn:
    """Run a command and exit. A PsycheError becomes one line and its documented exit code.

    `prog_name` names the program in usage lines, where click would print `python -m MODULE`.
    """
    atexit.register(_prepare_last_collection)
    sys.exit(_exit_code(command, arguments, prog_name))


def _prepare_last_collection() -> None:
    """Skip the final garbage collection, which takes longer than the rest of a peer's shutdown."""
    if "triton" in sys.modules:  # it would report its uncollected objects as leaks
        gc.unfreeze()
    else:
        gc.freeze()


def _exit_code(
    command: click.Command, arguments: list[str] | None, prog_name: str | None = None
) -> int:
    try:
        # Outside its standalone mode, click returns the command's result and lets errors through.
        result: Any = command.main(
            args=arguments,
            prog_name=prog_name,
            standalone_mode=False,
            help_option_names=["-h", "--help"],
        )
    except PsycheError as error:
        click.echo(f"error: {error}", err=True)
        return error.exit_code
    except click.exceptions.Exit as stop:
        return stop.exit_code
    except SystemExit:  # raised by click on a broken pipe, as with `| head`
        return ExitCode.OK
    except click.ClickException as error:
        error.show()
        return ExitCode.USAGE
    except click.Abort, KeyboardInterrupt:
        click.echo("interrupted", err=True)
        return ExitCode.INTERRUPTED
    return result if isinstance(result, int) else ExitCode.OK
