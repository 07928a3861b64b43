"""Create a run that continues from a checkpoint of an earlier run (`run continue`).

No peer is left to extend the earlier run's block log, so the result is a new run with a new id.
To unpause a live run, its owner uses `run resume`.
"""

from __future__ import annotations

from dataclasses import dataclass
from pathlib import Path

from psyche_p2p.config import RunConfig
from psyche_p2p.config.load import check_run_config
from psyche_p2p.config.schema import MAX_CREDITS, CarriedCredit
from psyche_p2p.consensus.anchors import verify_entries
from psyche_p2p.coordinator import State
from psyche_p2p.coordinator.log_format import begin_log
from psyche_p2p.coordinator.state.payouts import VestingHistory, count_points, get_paid_epoch
from psyche_p2p.errors import ConfigError, ModelError, VersionError
from psyche_p2p.ids import ParamRoot, PeerId
from psyche_p2p.model.checkpoint.manifest import MANIFEST_FILE, CheckpointOrigin
from psyche_p2p.model.checkpoint.reader import Checkpoint, open_checkpoint
from psyche_p2p.model.spec.param_root import bind_roots
from psyche_p2p.node.options import (
    ADAPTER_FOLDER,
    BASE_FOLDER,
    CHECKPOINT_FOLDER,
    MODEL_FOLDER,
    OWNER_KEY,
    RUN_FILE,
    TOKENS_FOLDER,
)
from psyche_p2p.node.storage.block_log import copied_log
from psyche_p2p.node.storage.home import Home, RunFolder
from psyche_p2p.node.sync.stopped_run import apply_receipts
from psyche_p2p.runs.folder import link_beside, make_run_folder, write_run_file


@dataclass(frozen=True, slots=True)
class ResumedRun:
    """A new run directory whose run starts from an earlier run's checkpoint."""

    config: RunConfig
    run_file: Path
    origin: CheckpointOrigin
    """The earlier run, and the block and round of the checkpoint."""
    has_log: bool
    """True if the earlier run's log was found: members, points and amendments carry over."""
    is_linked: bool
    """True if the checkpoint is a run directory's result, whose files the new one links to."""


def resume_from_checkpoint(
    checkpoint: Path,
    out: Path,
    *,
    total_tokens: int | None = None,
    name: str | None = None,
    home: Path | None = None,
) -> ResumedRun:
    """Create a run that continues an earlier run's weights, schedule and data position.

    Args:
        checkpoint: A checkpoint that a tier 0 peer wrote during the earlier run.
        out: The run directory to create.
        total_tokens: The new token budget, including the tokens already trained.
        name: The new run's name.
        home: A peer's home with the earlier run's log, if that is not beside the checkpoint.

    Returns:
        The new configuration, the path of its file, and the checkpoint's origin.

    Raises:
        ConfigError: No tokens remain, or the name is invalid.
        ModelError: The checkpoint has no origin, is a slice, or differs from the agreed weights.
        StorageError: `out` exists, or a file cannot be read or written.
        VersionError: The earlier run used another protocol version.
    """
    opened = open_checkpoint(checkpoint)
    origin = _require_origin(opened)
    root = _require_agreed(opened, origin)
    state, carried = _replay_earlier_run(checkpoint, origin, home)
    config = _make_config(origin, root, state, carried, total_tokens, name)
    make_run_folder(out)
    earlier = checkpoint.absolute().parent
    is_linked = checkpoint.name in (MODEL_FOLDER, ADAPTER_FOLDER) and (earlier / RUN_FILE).exists()
    if is_linked:
        link_beside(out, CHECKPOINT_FOLDER, checkpoint)
        for part in (TOKENS_FOLDER, BASE_FOLDER, OWNER_KEY):
            if (earlier / part).exists():
                link_beside(out, part, earlier / part)
    return ResumedRun(config, write_run_file(out, config), origin, state is not None, is_linked)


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
            f"{str(checkpoint.folder)!r} does not record the run that it came from",
            f"use a checkpoint that a peer wrote, whose {MANIFEST_FILE} has an origin",
        )
    return origin


def _require_agreed(checkpoint: Checkpoint, origin: CheckpointOrigin) -> ParamRoot:
    """Return the root of a checkpoint's weights, which must be the log's full model."""
    if checkpoint.is_sliced:
        raise ModelError(
            f"{str(checkpoint.folder)!r} is the slice of tier {checkpoint.held_tier}: the rest of "
            "the model is not in it",
            "use the checkpoint of a peer at tier 0",
        )
    weight_roots = checkpoint.compute_roots(origin.config.model)
    is_linked = len(origin.optimizer_roots) == len(weight_roots)
    roots = bind_roots(weight_roots, origin.optimizer_roots if is_linked else ())
    if roots != origin.param_roots:
        raise ModelError(
            f"{str(checkpoint.folder)!r} holds param root {roots[-1].hex()}, the log of its run "
            f"named {origin.param_roots[-1].hex()} at height {origin.height}",
            "it was modified after it was written: use another checkpoint",
        )
    return weight_roots[-1]


def _replay_earlier_run(
    folder: Path, origin: CheckpointOrigin, home: Path | None
) -> tuple[State | None, tuple[CarriedCredit, ...]]:
    """Replay the log beside the checkpoint or in the home; return its state and members' points."""
    places = [RunFolder(folder.resolve().parent.parent)]
    places += [Home(home.expanduser()).locate_run(origin.run_id)] if home else []
    for place in (place for place in places if place.log.is_file()):
        history = VestingHistory()
        with copied_log(place.log) as log:
            state = begin_log(log.head)
            states = verify_entries(state, log.entries())
            for state in states:
                history.on_state(state)
        state = apply_receipts(place, state)
        if state.run_id == origin.run_id:
            paid = history.count_vested(state, get_paid_epoch(state))
            return state, tuple(
                CarriedCredit(peer=peer, points=points, paid=paid[peer])
                for peer, points in count_points(state).most_common(MAX_CREDITS)
            )
    return None, origin.config.resume.credits


def _make_config(
    origin: CheckpointOrigin,
    root: ParamRoot,
    state: State | None,
    carried: tuple[CarriedCredit, ...],
    tokens: int | None,
    name: str | None,
) -> RunConfig:
    values = origin.config.as_template().model_dump()
    if state is not None:
        values["members"] |= _carry_over_members(state)
        for amendment in state.amendments:
            values["run"]["total_tokens"] = amendment.total_tokens or values["run"]["total_tokens"]
            rate = amendment.learning_rate or values["schedule"]["learning_rate"]
            values["schedule"]["learning_rate"] = rate
    values["resume"] = {
        "param_root": root.hex(),
        "round": origin.param_round,
        "sample": origin.first_sample,
        "tokens": origin.tokens,
        "credits": tuple(credit.model_dump() for credit in carried),
    }
    values["data"]["manifest"] = origin.data_manifest.hex()
    if tokens is not None:
        values["run"]["total_tokens"] = tokens
    if name is not None:
        values["run"]["name"] = name
    total = values["run"]["total_tokens"]
    if origin.tokens >= total:
        raise ConfigError(
            f"the checkpoint has had {origin.tokens:,} tokens, and the run has {total:,} in all",
            "set a higher total with --tokens",
        )
    return check_run_config(values, "the continued run")


def _carry_over_members(state: State) -> dict[str, tuple[PeerId, ...]]:
    """Merge the log's bans and invitations into the member lists. Authorities stay admitted."""
    rules = state.rules
    banned = {account.peer for account in state.accounts if account.is_banned}
    invited = {account.peer for account in state.accounts if account.is_invited}
    allowlist = (rules.allowlist | invited) - banned
    denylist = (rules.denylist | banned) - invited - allowlist - set(rules.authorities)
    return {"allowlist": tuple(sorted(allowlist)), "denylist": tuple(sorted(denylist))}
