"""`psyche-peer run`: the command group, and the commands that only read a run file."""

from __future__ import annotations

import json
from pathlib import Path

import click

from psyche_p2p.cli import LazyCommand, LazyGroup
from psyche_p2p.cli.options import PATH
from psyche_p2p.config import load_run_config, run_id, toml_lines
from psyche_p2p.config.rules import InvalidConfigError
from psyche_p2p.errors import ConfigError, ExitCode

_file = click.argument("path", metavar="FILE", type=PATH)


_LAZY = {
    "create": LazyCommand(
        "psyche_p2p.cli.run.create:create",
        "Create a run from a model and a dataset, or from a run file.",
    ),
    "continue": LazyCommand(
        "psyche_p2p.cli.run.resume:continue_run",
        "Go on with a stalled, interrupted or finished run.",
    ),
    "status": LazyCommand(
        "psyche_p2p.cli.run.control:status", "Show a run's progress and members."
    ),
    "pause": LazyCommand("psyche_p2p.cli.run.control:pause", "Pause a run (owner)."),
    "resume": LazyCommand("psyche_p2p.cli.run.control:resume", "Resume a paused run (owner)."),
    "amend": LazyCommand(
        "psyche_p2p.cli.run.amend:amend", "Change a run's budget or learning rate (owner)."
    ),
    "payout": LazyCommand(
        "psyche_p2p.cli.run.payout:payout", "Divide an amount among members by their points."
    ),
    "ban": LazyCommand("psyche_p2p.cli.run.control:ban", "Ban a peer from a run (owner)."),
    "rewind": LazyCommand(
        "psyche_p2p.cli.run.control:rewind", "Return a run to an earlier state (owner)."
    ),
    "invite": LazyCommand(
        "psyche_p2p.cli.run.invitations:invite", "Create or list invite codes, or admit a machine."
    ),
    "revoke": LazyCommand("psyche_p2p.cli.run.invitations:revoke", "Revoke an invite code."),
    "withdraw": LazyCommand(
        "psyche_p2p.cli.run.control:withdraw", "Stop this machine's peer gracefully."
    ),
}


@click.group(
    cls=LazyGroup, lazy=_LAZY, epilog="Example: psyche-peer run validate configs/nano.toml"
)
def run() -> None:
    """Create, inspect and administer runs, and validate their configuration."""


@run.command(epilog="Example: psyche-peer run validate configs/nano.toml")
@_file
def validate(path: Path) -> int:
    """Validate the run file FILE and list every problem in it.

    Exit codes: 0: valid. 3: invalid.
    """
    try:
        config = load_run_config(path)
    except InvalidConfigError as error:
        for problem in error.problems:
            click.echo(f"error: {path}: {problem}", err=True)
        return error.exit_code
    kind = "a template" if config.is_template else f"id {run_id(config).hex()}"
    click.echo(f"{path}: run {config.run.name} is valid, {kind}")
    return ExitCode.OK


@run.command("id", epilog="Example: psyche-peer run id my-run/run.toml")
@_file
def show_id(path: Path) -> None:
    """Print the run id of the run file FILE, in hexadecimal.

    Exit codes: 3: FILE is invalid, or a template, which has no id.
    """
    config = load_run_config(path)
    if config.is_template:
        cause = f"{path} is a template: a run gets its id when its founder starts it"
        raise ConfigError(cause, "for the run of this machine's peer, see: psyche-peer run status")
    click.echo(run_id(config).hex())


@run.command(epilog="Example: psyche-peer run show configs/nano.toml")
@_file
@click.option("--json", "as_json", is_flag=True, help="Print one JSON object.")
def show(path: Path, as_json: bool) -> None:
    """Print the complete configuration of the run file FILE, with default values marked."""
    config = load_run_config(path)
    shown_id = None if config.is_template else run_id(config).hex()
    if as_json:
        values = {"run_id": shown_id, "config": config.model_dump(mode="json")}
        click.echo(json.dumps(values, indent=2))
        return
    click.echo(f"# run id {shown_id}" if shown_id else "# a template")
    for line in toml_lines(config):
        click.echo(line)
