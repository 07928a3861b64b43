"""What a peer's archive offers for its result: the command that verifies it, and any gap."""

from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

from psyche_p2p.common.errors import PsycheError
from psyche_p2p.common.text import show_some
from psyche_p2p.config import RunConfig, run_id
from psyche_p2p.coordinator import apply
from psyche_p2p.coordinator.log_format import begin_log, decode_log_entries, decode_log_head
from psyche_p2p.coordinator.state.signed import trust
from psyche_p2p.node.jobs.checkpoints import TrainedModel
from psyche_p2p.node.options import CHECKPOINT_FOLDER, PeerOptions, read_options
from psyche_p2p.node.storage.archive import RunArchive
from psyche_p2p.node.storage.block_log import read_frames, read_log_head
from psyche_p2p.node.storage.home import Home, RunFolder
from psyche_p2p.observe.verify_command import VerifyFiles, format_verify_command
from psyche_p2p.wire import DecidedBlock

_SHOWN_ROUNDS = 4


@dataclass(frozen=True, slots=True)
class ArchiveSummary:
    """The command that verifies a result, and what keeps it from checking the whole run."""

    command: str
    gap: str | None


def summarize_archive(trained: TrainedModel, model: Path, rounds: int) -> ArchiveSummary | None:
    """Examine the archive for a model of so many rounds; None if the peer has kept none.

    The files are examined, since the archiver of this process knows nothing of earlier runs.
    """
    root = trained.archive
    if root is None:
        return None
    lineage = [trained.config]
    try:
        while (earlier := lineage[0].resume.run) and RunArchive(root, earlier).log.exists():
            lineage.insert(0, read_log_head(RunArchive(root, earlier).log).config)
        gap = _find_gap(root, lineage, rounds)
    except PsycheError as error:
        gap = error.cause
    files = _locate_files(trained, root, lineage, model)
    return ArchiveSummary(format_verify_command(lineage, files), gap)


def _locate(root: Path, config: RunConfig) -> RunArchive:
    return RunArchive(root, run_id(config).hex())


def _find_gap(root: Path, lineage: Sequence[RunConfig], rounds: int) -> str | None:
    first = lineage[0]
    if first.resume.run:
        return f"it lacks run {first.resume.run[:16]}, which came before"
    ends = [*(later.resume.round for later in lineage[1:]), rounds]
    missing: list[int] = []
    for config, end in zip(lineage, ends, strict=True):
        held = _list_held_rounds(_locate(root, config))
        missing += [index for index in range(config.resume.round, end) if index not in held]
    if missing:
        noun = "round" if len(missing) == 1 else "rounds"
        return f"it lacks {noun} {show_some(map(str, missing), _SHOWN_ROUNDS)}"
    # For tiers, `run create` reorders a pretrained model's neurons, so --base does not give them.
    is_reordered = first.model.pretrained.config and first.model.max_tier
    if is_reordered and _locate(root, first).find_initial() is None:
        return "it lacks the initial weights"
    return None


def _list_held_rounds(archive: RunArchive) -> set[int]:
    """Return the rounds that are closed in an archive's log, and whose blobs it has."""
    held: set[int] = set()
    frames = read_frames(archive.log)
    state = begin_log(decode_log_head(frames))
    for entry in decode_log_entries(frames):
        if isinstance(entry, DecidedBlock):
            before = state
            state = apply(before, entry.block, trust)  # this peer has checked the signatures
            is_closing = state.closed_count > before.closed_count
            if is_closing and archive.has_round(state.closed_rounds[-1]):
                held.add(before.closed_count)
    return held


def _locate_files(
    trained: TrainedModel, root: Path, lineage: Sequence[RunConfig], model: Path
) -> VerifyFiles:
    """Find the inputs of `verify` in the options that this peer had in each of the runs."""
    home = Home(RunFolder(trained.home).home)
    options = [_recall_options(home, config) for config in lineage]
    data_dirs = {
        config.data.manifest: _shorten(used.data_dir)
        for config, used in zip(lineage, options, strict=True)
        if used.data_dir is not None
    }
    base = trained.base
    run_file = options[0].run_file
    # An archive has the initial weights only if the seed does not give them.
    if base is None and run_file and _locate(root, lineage[0]).find_initial() is not None:
        base = run_file.with_name(CHECKPOINT_FOLDER)
    reward = options[-1].reward
    return VerifyFiles(
        model=model,
        archive=_shorten(root),
        data_dirs=data_dirs,
        base=_shorten(base) if base is not None and base.is_dir() else None,
        reward=None if reward is None else _shorten(reward),
        allowed_hosts=options[-1].allowed_hosts,
    )


def _recall_options(home: Home, config: RunConfig) -> PeerOptions:
    """Return this peer's options in a run, or the defaults if it has no usable record of them."""
    try:
        return read_options(home.locate_run(run_id(config))) or PeerOptions()
    except PsycheError:
        return PeerOptions()


def _shorten(path: Path) -> Path:
    """Return a path without links, which a copy would not follow; relative if it is below here."""
    resolved = path.resolve()
    here = Path.cwd()
    return resolved.relative_to(here) if resolved.is_relative_to(here) else resolved
