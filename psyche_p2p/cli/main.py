"""The `psyche-peer` command: its groups, its options for all, and how errors reach a person."""

from __future__ import annotations

import atexit
import gc
import logging
import sys
from typing import Any, NoReturn

import click

from psyche_p2p import __version__
from psyche_p2p.cli import LazyCommand, LazyGroup
from psyche_p2p.errors import ExitCode, PsycheError
from psyche_p2p.log import configure_logging, get_logger, is_json
from psyche_p2p.version import PROTOCOL_VERSION

_COMMANDS = {
    "start": LazyCommand("psyche_p2p.cli.start:start", "Train in a run."),
    "join": LazyCommand(
        "psyche_p2p.cli.start:join", "Train in a run that somebody invites you to."
    ),
    "witness": LazyCommand(
        "psyche_p2p.cli.start:witness", "Check what others contribute to a run, without training."
    ),
    # by its name alone: it is made of whole peers, and nothing depends on it
    "localnet": LazyCommand(
        "psyche_p2p.cli.localnet:localnet",
        "Try it: a whole network on this machine, watched and judged.",
    ),
    "inspect-blob": LazyCommand(
        "psyche_p2p.cli.inspection.blob:inspect_blob",
        "Show what is in a blob, and whether it is valid.",
    ),
    "audit": LazyCommand(
        "psyche_p2p.cli.inspection.audit:audit",
        "Do again what others say they trained, and compare.",
    ),
    "keys": LazyCommand("psyche_p2p.cli.keys:keys", "Make and show a peer's identity."),
    "log": LazyCommand(
        "psyche_p2p.cli.inspection.log:log",
        "Show a run's stored log, and verify it from its beginning.",
    ),
    "run": LazyCommand(
        "psyche_p2p.cli.run.group:run",
        "Make a run, look at it, pause and resume it; check its configuration.",
    ),
    "store": LazyCommand(
        "psyche_p2p.cli.inspection.store:store", "Check the blobs that a peer keeps, and mend them."
    ),
    "checkpoint": LazyCommand(
        "psyche_p2p.cli.model.checkpoint:checkpoint", "Make, cut, join, show and check checkpoints."
    ),
    "print-schema-hash": LazyCommand(
        "psyche_p2p.cli.model.checkpoint:print_schema_hash",
        "Print what peers compare before they train together.",
    ),
    "schema-diff": LazyCommand(
        "psyche_p2p.cli.model.checkpoint:schema_diff", "Say which field of two models differs."
    ),
    "eval": LazyCommand(
        "psyche_p2p.cli.model.inference:evaluate_checkpoint",
        "Measure a checkpoint's held-out loss at every tier.",
    ),
    "generate": LazyCommand(
        "psyche_p2p.cli.model.inference:generate_text", "Continue a text with a checkpoint."
    ),
    "data": LazyCommand(
        "psyche_p2p.cli.data:data", "Make training data, show it and compare it with others'."
    ),
    "teacher": LazyCommand(
        "psyche_p2p.cli.model.teacher:teacher",
        "Have a large model judge what a small one is to learn.",
    ),
    "distill": LazyCommand(
        "psyche_p2p.cli.model.distill:distill", "Teach a small model what a large one knows."
    ),
    "bootstrap": LazyCommand(
        "psyche_p2p.cli.bootstrap:bootstrap", "Run a peer that others find the network through."
    ),
    "observe": LazyCommand(
        "psyche_p2p.cli.inspection.observe:observe", "Look at a run without taking part."
    ),
}


@click.group(
    cls=LazyGroup,
    lazy=_COMMANDS,
    epilog="Example: psyche-peer keys new --out peer.key",
)
@click.version_option(
    f"{__version__} (protocol version {PROTOCOL_VERSION})", prog_name="psyche-peer"
)
@click.option("--log-json", is_flag=True, help="Write log lines as JSON.")
@click.option(
    "--log-level",
    type=click.Choice(["debug", "info", "warning", "error"]),
    default="info",
    show_default=True,
    help="How much to log, to standard error.",
)
def cli(log_json: bool, log_level: str) -> None:
    """Train a model together with peers who need not trust each other: no server, no chain."""
    configure_logging(level=getattr(logging, log_level.upper()), as_json=log_json)


def main(arguments: list[str] | None = None) -> None:
    """Entry point of `psyche-peer`."""
    run_command(cli, arguments)


def run_command(command: click.Command, arguments: list[str] | None = None) -> NoReturn:
    """Run a command; every error a person can mend becomes one line and a documented exit code."""
    # Python's last search for garbage took longer than all else that a peer does after Ctrl-C.
    atexit.register(gc.freeze)
    sys.exit(_exit_code(command, arguments))


def _exit_code(command: click.Command, arguments: list[str] | None) -> int:
    try:
        result: Any = command.main(
            args=arguments, standalone_mode=False, help_option_names=["-h", "--help"]
        )
    except PsycheError as error:
        if is_json():
            get_logger(__name__).error(str(error), exit_code=int(error.exit_code))
        else:
            click.echo(f"error: {error}", err=True)
        return error.exit_code
    except click.exceptions.Exit as stop:
        return stop.exit_code
    except SystemExit:  # click's, when whoever reads what we print has had enough, like `head`
        return ExitCode.OK
    except click.ClickException as error:
        error.show()
        return ExitCode.USAGE
    except (click.Abort, KeyboardInterrupt):
        click.echo("interrupted", err=True)
        return ExitCode.INTERRUPTED
    return result if isinstance(result, int) else ExitCode.OK


if __name__ == "__main__":
    main()
