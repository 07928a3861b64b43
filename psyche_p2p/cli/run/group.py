"""`psyche-peer run`: the command group, and the commands that only read a run file."""

from __future__ import annotations

import json
from pathlib import Path

import click

from psyche_p2p.cli import LazyCommand, LazyGroup
from psyche_p2p.cli.options import PATH
from psyche_p2p.config import load_run_config, run_id, toml_lines
from psyche_p2p.config.rules import InvalidConfigError
from psyche_p2p.errors import ExitCode

_file = click.argument("path", metavar="FILE", type=PATH)


_LAZY = {
    "create": LazyCommand(
        "psyche_p2p.cli.run.create:create",
        "Create a run from a model and a dataset, or from a run file.",
    ),
    "continue": LazyCommand(
        "psyche_p2p.cli.run.resume:continue_run",
        "Create a run that continues from another run's checkpoint.",
    ),
    "status": LazyCommand(
        "psyche_p2p.cli.run.control:status", "Show a run's progress and members."
    ),
    "genesis": LazyCommand(
        "psyche_p2p.cli.run.control:genesis", "Sign a run's genesis from another machine (owner)."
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
    "invite": LazyCommand(
        "psyche_p2p.cli.run.control:invite", "Create an invite code for a member or a delegate."
    ),
    "revoke": LazyCommand("psyche_p2p.cli.run.control:revoke", "Revoke an invite code."),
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
    click.echo(f"{path}: run {config.run.name} is valid, id {run_id(config).hex()}")
    return ExitCode.OK


@run.command("id", epilog="Example: psyche-peer run id configs/nano.toml")
@_file
def show_id(path: Path) -> None:
    """Print the run id of the run file FILE, in hexadecimal."""
    click.echo(run_id(load_run_config(path)).hex())


@run.command(epilog="Example: psyche-peer run show configs/nano.toml")
@_file
@click.option("--json", "as_json", is_flag=True, help="Print one JSON object.")
def show(path: Path, as_json: bool) -> None:
    """Print the complete configuration of the run file FILE, with default values marked."""
    config = load_run_config(path)
    if as_json:
        values = {"run_id": run_id(config).hex(), "config": config.model_dump(mode="json")}
        click.echo(json.dumps(values, indent=2))
        return
    click.echo(f"# run id {run_id(config).hex()}")
    for line in toml_lines(config):
        click.echo(line)
