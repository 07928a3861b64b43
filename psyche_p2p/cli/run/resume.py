"""`psyche-peer run continue`: create a run that starts from another run's checkpoint."""

from __future__ import annotations

import json
import shlex
from collections.abc import Iterator
from pathlib import Path

import click

from psyche_p2p.cli.network import home_option
from psyche_p2p.cli.options import PATH
from psyche_p2p.config import MembersConfig
from psyche_p2p.model.checkpoint.peft import read_base_name
from psyche_p2p.node.options import TOKENS_FOLDER
from psyche_p2p.runs.resume import resume_from_checkpoint


@click.command(
    "continue",
    epilog="Example: psyche-peer run continue HOME/runs/RUN/checkpoints/round-00000300 --out again",
)
@click.argument("folder", metavar="CHECKPOINT", type=PATH)
@click.option("--out", type=PATH, required=True, help="The run directory to create.")
@click.option(
    "--tokens",
    type=click.IntRange(1),
    help="The token budget, including the tokens already trained.  [default: unchanged]",
)
@click.option("--name", help="The new run's name.  [default: unchanged]")
@home_option("A peer's home with the earlier run's log, if CHECKPOINT has been moved out of it.")
@click.option("--json", "as_json", is_flag=True, help="Print one JSON object.")
def continue_run(
    folder: Path, out: Path, tokens: int | None, name: str | None, home: Path, as_json: bool
) -> None:
    """Create a run that continues from CHECKPOINT, written by a peer of an earlier run.

    Use this when that run is finished, or none of its peers is left. The round number, learning
    rate schedule and data position carry over. The checkpoint's files are verified, and its weights
    are checked against the param root in the earlier run's log.

    OUT/run.toml can be edited until the run starts. Members, points and amendments carry over if
    the earlier run's log is beside CHECKPOINT or in --home. The founder needs the checkpoint
    (`psyche-peer start --checkpoint`); the others download the weights from it.

    Exit codes: 3: no tokens remain, or --name is invalid. 8: CHECKPOINT was not written by a peer,
    is not the full model, or does not match the log.
    """
    run = resume_from_checkpoint(folder, out, total_tokens=tokens, name=name, home=home)
    config, origin, path = run.config, run.origin, run.run_file
    values = {
        "name": config.run.name,
        "continues": origin.run_id.hex(),
        "height": origin.height,
        "round": origin.param_round,
        "tokens": origin.tokens,
        "param_root": config.resume.param_root,
        "run_file": str(path),
    }
    if as_json:
        click.echo(json.dumps(values))
        return
    click.echo(f"run {config.run.name}")
    click.echo(
        f"continues run {values['continues']} after {origin.param_round} rounds and "
        f"{origin.tokens:,} tokens, as block {origin.height} agreed"
    )
    for line in _describe_members(origin.config.members, config.members, has_log=run.has_log):
        click.echo(line)
    if run.is_linked and (config.data.provider != "tokens" or (out / TOKENS_FOLDER).exists()):
        click.echo(f"begin it with: psyche-peer start {shlex.quote(str(out))}")
        return
    flags = f" --base {read_base_name(folder)}" if config.model.lora.rank else ""
    flags += " --data-dir TOKENS" if config.data.provider == "tokens" else ""
    if config.data.serve_to_peers:
        flags += " --share-data" + " --share-base" * bool(config.model.lora.rank)
    click.echo(
        f"begin it with: psyche-peer start --run-file {path} --checkpoint {folder}{flags} --tier 0"
    )
    if config.data.provider == "tokens":
        click.echo(
            "TOKENS is the directory with all of the old run's data, which its first machine had"
        )


def _describe_members(old: MembersConfig, new: MembersConfig, *, has_log: bool) -> Iterator[str]:
    if not has_log:
        yield "the old run's log was not found (--home): its bans, points and amendments are lost"
    banned = {*new.denylist} - {*old.denylist}
    invited = {*new.allowlist} - {*old.allowlist} | {*old.denylist} - {*new.denylist}
    if banned or invited:
        yield f"carried over from the old run's log: {len(banned)} banned, {len(invited)} invited"
