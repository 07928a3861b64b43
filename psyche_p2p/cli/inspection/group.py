"""`psyche-peer inspect`: the command group, and the commands for run files and keys."""

import json
from pathlib import Path

import click

from psyche_p2p.cli import LazyCommand, LazyGroup
from psyche_p2p.cli.network import home_option
from psyche_p2p.cli.options import PATH
from psyche_p2p.common.errors import ExitCode
from psyche_p2p.common.files import make_folder
from psyche_p2p.config import load_run_config, run_id, toml_lines
from psyche_p2p.config.rules import InvalidConfigError
from psyche_p2p.crypto.identity import Identity, load_key, save_key
from psyche_p2p.node.storage.block_log import read_log_head
from psyche_p2p.node.storage.home_version import open_home, open_newest_run

_LAZY = {
    "model": LazyCommand(
        "psyche_p2p.cli.model.checkpoint:inspect_model",
        "Describe or verify a checkpoint, or compare schemas.",
        is_slow=True,
    ),
    "data": LazyCommand(
        "psyche_p2p.cli.data:inspect_data", "Describe or verify tokens, or compare manifests."
    ),
    "blob": LazyCommand(
        "psyche_p2p.cli.inspection.blob:inspect_blob",
        "List the stored blobs, or show and validate one.",
    ),
    "log": LazyCommand(
        "psyche_p2p.cli.inspection.log:log", "Show a run's block log, or verify it from genesis."
    ),
    "audit": LazyCommand(
        "psyche_p2p.cli.inspection.audit:audit",
        "Re-execute trainers' rounds and compare their updates.",
        is_slow=True,
    ),
    "gossip": LazyCommand(
        "psyche_p2p.cli.inspection.observe:observe", "Print a run's messages without joining it."
    ),
}


@click.group(cls=LazyGroup, lazy=_LAZY, epilog="Example: psyche-peer inspect log --verify")
def inspect() -> None:
    """Inspect and verify run files, models, data, blobs, logs and keys."""


@inspect.command("run", epilog="Example: psyche-peer inspect run my-run/run.toml")
@click.argument("path", metavar="[FILE]", type=PATH, required=False)
@home_option("Without FILE: the state directory whose newest run is shown.")
@click.option("--json", "as_json", is_flag=True, help="Print one JSON object.")
def inspect_run(path: Path | None, home: Path, as_json: bool) -> int:
    """Print a run file's id and whole configuration, or every problem in it.

    A run file has no id until the run's first peer has started. Until then, it is shown as a
    template.

    Exit codes: 0: valid. 3: invalid.
    """
    try:
        if path is None:
            config = read_log_head(open_newest_run(home).log).config
        else:
            config = load_run_config(path)
    except InvalidConfigError as error:
        for problem in error.problems:
            click.echo(f"error: {path}: {problem}", err=True)
        return error.exit_code
    shown_id = None if config.is_template else run_id(config).hex()
    if as_json:
        values = {"run_id": shown_id, "config": config.model_dump(mode="json")}
        click.echo(json.dumps(values, indent=2))
    else:
        head = f"# run id {shown_id}" if shown_id else "# a template"
        click.echo("\n".join((head, *toml_lines(config))))
    return ExitCode.OK


@inspect.command(epilog="Example: psyche-peer inspect key --new teacher/peer.key")
@click.argument("path", metavar="[FILE]", type=PATH, required=False)
@home_option("Without FILE: the state directory whose peer key is used.")
@click.option("--new", is_flag=True, help="Generate the key first. A key is never overwritten.")
def key(path: Path | None, home: Path, new: bool) -> None:
    """Print the peer id of an Ed25519 key in libp2p's file format."""
    if path is None:
        path = open_home(home).key_path
    if new:
        make_folder(path.parent, mode=0o700)
        save_key(Identity.generate(), path)
    click.echo(load_key(path).peer_id)
