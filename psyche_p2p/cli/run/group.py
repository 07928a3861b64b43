"""`psyche-peer run`: make a run, look at it, tell it something, and check its configuration."""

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
        "Make a run: of a model and your text, or of a configuration.",
    ),
    "continue": LazyCommand(
        "psyche_p2p.cli.run.resume:continue_run",
        "Make a run that goes on from another one's checkpoint.",
    ),
    "status": LazyCommand("psyche_p2p.cli.run.control:status", "Show where a run stands."),
    "found": LazyCommand(
        "psyche_p2p.cli.run.control:found", "Let a run begin, as its owner, from another machine."
    ),
    "pause": LazyCommand("psyche_p2p.cli.run.control:pause", "Have a run pause, as its owner."),
    "resume": LazyCommand(
        "psyche_p2p.cli.run.control:resume", "Have a paused run go on, as its owner."
    ),
    "ban": LazyCommand("psyche_p2p.cli.run.control:ban", "Turn a peer out of a run, as its owner."),
    "invite": LazyCommand(
        "psyche_p2p.cli.run.control:invite", "Make an invite code for a member or a delegate."
    ),
    "revoke": LazyCommand("psyche_p2p.cli.run.control:revoke", "Void an invite code."),
    "withdraw": LazyCommand(
        "psyche_p2p.cli.run.control:withdraw", "Have the peer on this machine leave its run."
    ),
}


@click.group(
    cls=LazyGroup, lazy=_LAZY, epilog="Example: psyche-peer run validate configs/nano.toml"
)
def run() -> None:
    """Make a run, look at it, and tell it something; check and show its configuration."""


@run.command(epilog="Example: psyche-peer run validate configs/nano.toml")
@_file
def validate(path: Path) -> int:
    """Check FILE and say everything that is wrong with it.

    Exit code 0: the configuration is good. 3: it is not.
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
    """Print the id of the run that FILE describes, in hexadecimal, alone on a line."""
    click.echo(run_id(load_run_config(path)).hex())


@run.command(epilog="Example: psyche-peer run show configs/nano.toml")
@_file
@click.option("--json", "as_json", is_flag=True, help="Print one JSON object.")
def show(path: Path, as_json: bool) -> None:
    """Print every value of FILE's run; the ones left at their default are marked."""
    config = load_run_config(path)
    if as_json:
        values = {"run_id": run_id(config).hex(), "config": config.model_dump(mode="json")}
        click.echo(json.dumps(values, indent=2))
        return
    click.echo(f"# run id {run_id(config).hex()}")
    for line in toml_lines(config):
        click.echo(line)
