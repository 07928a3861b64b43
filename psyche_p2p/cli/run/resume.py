"""`psyche-peer run continue`: a run that begins with a checkpoint of another one.

That is not `resume`, the owner's word to a living run: nobody is left who could decide the next
block of the old log, so what comes of it is another run, with another id.
"""

from __future__ import annotations

import json
from collections.abc import Iterator
from pathlib import Path

import click

from psyche_p2p.cli.options import PATH
from psyche_p2p.config import MembersConfig, RunConfig, run_id
from psyche_p2p.config.load import check_run_config
from psyche_p2p.coordinator import State
from psyche_p2p.errors import ConfigError, ModelError, VersionError
from psyche_p2p.ids import PeerId
from psyche_p2p.model.checkpoint.manifest import MANIFEST_FILE, CheckpointOrigin
from psyche_p2p.model.checkpoint.peft import read_base_name
from psyche_p2p.model.checkpoint.reader import Checkpoint, open_checkpoint
from psyche_p2p.node.storage.block_log import copied_log
from psyche_p2p.node.storage.home import RunFolder
from psyche_p2p.node.sync.catch_up import replay_own
from psyche_p2p.runs.folder import make_run_folder, write_run_file


@click.command(
    "continue",
    epilog="Example: psyche-peer run continue HOME/runs/RUN/checkpoints/round-00000300 --out again",
)
@click.argument("folder", metavar="CHECKPOINT", type=PATH)
@click.option("--out", type=PATH, required=True, help="The folder to make for the run.")
@click.option(
    "--rounds",
    type=click.IntRange(1),
    help="How many rounds the run shall have, those before included.  [default: as before]",
)
@click.option("--name", help="What the new run is called.  [default: as before]")
@click.option("--json", "as_json", is_flag=True, help="Print one JSON object.")
def continue_run(
    folder: Path, out: Path, rounds: int | None, name: str | None, as_json: bool
) -> None:
    """Make a run that begins where CHECKPOINT, which a peer took of another run, was taken.

    For when no peer of that run is left. Rounds, learning rate and data go on where they were; the
    optimizers' momentum and the points are not in a checkpoint and begin anew. Every file of the
    checkpoint is checked, and its parameters against the root that the old run's log named. OUT
    gets run.toml, where who takes part may be changed before anybody starts it: whoever was banned
    or invited in the old run still is, if CHECKPOINT is where its peer has put it. The first peers
    need the checkpoint (psyche-peer start --checkpoint); all others get the parameters from them.

    Exit code 3: the run was over, or --name means nothing. 8: this is not a checkpoint that a peer
    took of a run, or not the whole model, or not what the log named.
    """
    checkpoint = open_checkpoint(folder)
    origin = _require_origin(checkpoint)
    _require_agreed(checkpoint, origin)
    state = _replay_old(folder, origin)
    config = _go_on(origin, state, rounds, name)
    make_run_folder(out)
    path = write_run_file(out, config)
    values = {
        "run_id": run_id(config).hex(),
        "name": config.run.name,
        "continues": origin.run_id.hex(),
        "height": origin.height,
        "round": origin.param_round,
        "param_root": config.resume.param_root,
        "run_file": str(path),
    }
    if as_json:
        click.echo(json.dumps(values))
        return
    click.echo(f"run {config.run.name}, id {values['run_id']}")
    click.echo(
        f"goes on from run {values['continues']} after {origin.param_round} rounds, as block "
        f"{origin.height} agreed"
    )
    for line in _describe_members(origin.config.members, config.members, has_log=state is not None):
        click.echo(line)
    words = f" --base {read_base_name(folder)}" if config.model.lora.rank else ""
    words += " --data-dir TOKENS" if config.data.provider == "tokens" else ""
    if config.data.serve_to_peers:
        words += " --share-data" + " --share-base" * bool(config.model.lora.rank)
    click.echo(
        f"begin it with: psyche-peer start --run-file {path} --checkpoint {folder}{words} --tier 0"
    )
    if config.data.provider == "tokens":
        click.echo(
            "TOKENS is the folder with all of the old run's data, which its first machine had"
        )


def _require_origin(checkpoint: Checkpoint) -> CheckpointOrigin:
    manifest = checkpoint.manifest
    if manifest is not None and manifest.version_mismatch:
        raise VersionError(
            f"{str(checkpoint.folder)!r}: {manifest.version_mismatch}",
            "begin a new run from its weights: psyche-peer run create --from CHECKPOINT",
        )
    origin = None if manifest is None else manifest.origin
    if origin is None:
        raise ModelError(
            f"{str(checkpoint.folder)!r} does not say which run it was taken of",
            f"give one of a peer's, whose {MANIFEST_FILE} has an origin",
        )
    return origin


def _require_agreed(checkpoint: Checkpoint, origin: CheckpointOrigin) -> None:
    """That these are the parameters that the old run's log named, all of them."""
    if checkpoint.is_sliced:
        raise ModelError(
            f"{str(checkpoint.folder)!r} is the slice of tier {checkpoint.held_tier}: the rest of "
            "the model is not in it",
            "give the checkpoint of a peer at tier 0",
        )
    roots = checkpoint.compute_roots(origin.config.model)
    if roots != origin.param_roots:
        raise ModelError(
            f"{str(checkpoint.folder)!r} holds param root {roots[-1].hex()}, the log of its run "
            f"named {origin.param_roots[-1].hex()} at height {origin.height}",
            "it was changed after it was taken: give another one",
        )


def _replay_old(folder: Path, origin: CheckpointOrigin) -> State | None:
    """How the old run ended, if the checkpoint is still beside its log."""
    path = RunFolder(folder.resolve().parent.parent).log
    if not path.is_file():
        return None
    with copied_log(path) as log:
        state = replay_own(log, lambda _: None)
    return state if state.run_id == origin.run_id else None


def _go_on(
    origin: CheckpointOrigin, state: State | None, rounds: int | None, name: str | None
) -> RunConfig:
    values = origin.config.model_dump()
    if state is not None:
        values["members"] |= _choose_members(state)
    values["resume"] = {
        "param_root": origin.param_roots[-1].hex(),
        "tier_roots": tuple(root.hex() for root in origin.param_roots[:-1]),
        "round": origin.param_round,
        "sample": origin.first_sample,
    }
    values["data"]["manifest"] = origin.data_manifest.hex()
    if rounds is not None:
        values["run"]["total_rounds"] = rounds
    if name is not None:
        values["run"]["name"] = name
    total = values["run"]["total_rounds"]
    if origin.param_round >= total:
        raise ConfigError(
            f"the checkpoint has had {origin.param_round} rounds, and the run has {total} in all",
            "say with --rounds how many it shall have",
        )
    return check_run_config(values, "the run that goes on")


def _choose_members(state: State) -> dict[str, tuple[PeerId, ...]]:
    """The old run's lists with what its log says since; authorities cannot be blocked."""
    rules = state.rules
    banned = {one.peer for one in state.accounts if one.is_banned}
    invited = {one.peer for one in state.accounts if one.is_invited}
    allowlist = (rules.allowlist | invited) - banned
    denylist = (rules.denylist | banned) - invited - allowlist - set(rules.authorities)
    return {"allowlist": tuple(sorted(allowlist)), "denylist": tuple(sorted(denylist))}


def _describe_members(old: MembersConfig, new: MembersConfig, *, has_log: bool) -> Iterator[str]:
    if not has_log:
        yield "the old run's log is not beside the checkpoint: whom it had banned may join this run"
    banned = {*new.denylist} - {*old.denylist}
    invited = {*new.allowlist} - {*old.allowlist} | {*old.denylist} - {*new.denylist}
    if banned or invited:
        yield f"taken over from the old run's log: {len(banned)} banned, {len(invited)} invited"
