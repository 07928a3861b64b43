"""The disk space that a run needs on this machine, and the refusal of a disk that would fill."""

import math
import shutil
from contextlib import suppress
from dataclasses import replace
from pathlib import Path

from psyche_p2p.common.errors import StorageError
from psyche_p2p.common.text import round_off
from psyche_p2p.config import RunConfig, run_id
from psyche_p2p.coordinator import rules_of
from psyche_p2p.coordinator.state.faults import max_faulty
from psyche_p2p.coordinator.state.groups import choose_group_size
from psyche_p2p.node.options import PeerOptions
from psyche_p2p.node.permission.footprint import Footprint, count_least_disk_bytes, show_limit
from psyche_p2p.node.storage.capacity import (
    count_least_store_bytes,
    count_spare_bytes,
    estimate_round_bytes,
    estimate_update_bytes,
    limit_to_disk,
)
from psyche_p2p.node.storage.home import Home, RunFolder

_STAT_BLOCK_BYTES = 512  # the unit of `st_blocks`, whatever the file system's block size


def require_disk(config: RunConfig, options: PeerOptions, footprint: Footprint) -> int:
    """Return the free space with which a peer can finish the run, or raise StorageError."""
    folder = Home(options.home).locate_run(run_id(config))
    store_bytes = count_missing(_choose_least_store_bytes(config, options, footprint), folder.store)
    needed_bytes = count_reserved_bytes(footprint, folder) + store_bytes + count_spare_bytes(config)
    free_bytes = measure_free_bytes(options.home)
    if needed_bytes > free_bytes:
        raise StorageError(
            f"run {config.run.name} needs {show_bytes(needed_bytes)}, and the disk of "
            f"{str(options.home)!r} has {show_bytes(free_bytes)} free",
            "free some space, or choose a directory on a larger disk with --home",
        )
    return needed_bytes


def _choose_least_store_bytes(config: RunConfig, options: PeerOptions, footprint: Footprint) -> int:
    """Return the free space that the blob store needs, which a short run does not fill."""
    least_bytes = count_least_store_bytes(config, options.tier)
    return min(least_bytes, estimate_stored_bytes(config, footprint))


def fit_to_disk(
    config: RunConfig, options: PeerOptions, footprint: Footprint, folder: RunFolder
) -> Footprint:
    """Shrink the store to the free disk space, but not below what the peer's duties need."""
    reserved_bytes = count_reserved_bytes(footprint, folder)
    store_bytes = limit_to_disk(footprint.store_bytes, folder.store, reserved_bytes)
    least_bytes = _choose_least_store_bytes(config, options, footprint)
    return replace(footprint, store_bytes=max(least_bytes, store_bytes))


def estimate_stored_bytes(config: RunConfig, footprint: Footprint) -> int:
    """Estimate what the whole run would leave in a store that deletes nothing."""
    rounds = math.ceil(config.run.total_tokens / config.round_tokens)
    round_bytes = estimate_update_bytes(config)
    round_bytes += estimate_round_bytes(config, count_expected_trainers(config))
    # Joiners may ask for a snapshot between any two rewind points.
    round_bytes += footprint.weights_bytes // rules_of(config).intervals.short_rounds
    return footprint.weights_bytes + rounds * round_bytes


def estimate_archive_bytes(config: RunConfig) -> int:
    """Estimate the most that a run's updates and sums take, with the expected number of trainers.

    The archive is smaller if the batch grows, since the run then has fewer rounds.
    """
    rounds = 1 + (config.run.total_tokens - config.resume.tokens) // config.round_tokens
    trainers = count_expected_trainers(config)
    is_sharded = choose_group_size(rules_of(config), trainers, max_faulty(trainers)) is not None
    blobs_per_round = trainers + 1 if is_sharded else trainers  # the sums are as large as an update
    return rounds * blobs_per_round * estimate_update_bytes(config)


def count_expected_trainers(config: RunConfig) -> int:
    """Return the number of trainers for which the consent prompt states its estimates."""
    return max(2, config.members.init_min_members)


def count_reserved_bytes(footprint: Footprint, folder: RunFolder) -> int:
    """Return the disk space that data, pinned models and checkpoints have yet to take."""
    models_bytes = sum(
        count_missing(model.download_bytes, folder.locate_model(model.pinned.role))
        for model in footprint.models
    )
    return (
        count_missing(footprint.kept_data_bytes, folder.data)
        + models_bytes
        + count_missing(footprint.quantized_bytes, folder.quantized)
        + count_missing(footprint.checkpoint_bytes, folder.checkpoints)
    )


def count_missing(size_bytes: int, directory: Path) -> int:
    """Return how many of `size_bytes` a directory does not hold yet."""
    return max(0, size_bytes - measure_used_bytes(directory))


def measure_used_bytes(directory: Path) -> int:
    """Return the disk space that a directory's content takes.

    It counts allocated blocks and not file sizes, because partly downloaded files are sparse.
    """
    blocks = {}  # by inode, since a file may have several links
    for path in directory.rglob("*"):
        with suppress(FileNotFoundError):  # the trainer renames the files that it has finished
            status = path.lstat()
            blocks[status.st_ino] = status.st_blocks
    return sum(blocks.values()) * _STAT_BLOCK_BYTES


def measure_free_bytes(home: Path) -> int:
    """Return the free space on the disk of a state directory, which need not exist yet."""
    nearest = next(path for path in (home, *home.parents) if path.exists())
    return shutil.disk_usage(nearest).free


def describe_disk(config: RunConfig, footprint: Footprint) -> str:
    """State a peer's limit on disk use, after an estimate if the run is too short to reach it.

    The operator consents to the limit, since more trainers may join, and the budget may be raised.
    """
    limit = show_bytes(footprint.disk_bytes)
    planned_bytes = footprint.files_bytes + estimate_stored_bytes(config, footprint)
    if 2 * planned_bytes > footprint.disk_bytes:
        return f"up to {limit}"
    trainers = count_expected_trainers(config)
    return f"up to {show_bytes(planned_bytes)} with {trainers} trainers (limit: {limit})"


def describe_least_disk(config: RunConfig, options: PeerOptions, footprint: Footprint) -> str:
    """State the least limit on disk use, and what a peer gives up below the default."""
    least = show_limit(count_least_disk_bytes(config, options, footprint))
    if options.is_witness:
        cost = "serves fewer old updates"
    elif footprint.is_founder:
        cost = "keeps fewer rewind points, so a rollback may not reach as far"
    else:
        cost = "audits only recent work, and downloads again what it needs to judge older work"
    return f"at least {least} GB (--max-disk); with little space, this peer {cost}"


def describe_downloads(footprint: Footprint) -> str:
    """State what a joining peer downloads, apart from the updates of each round."""
    sizes = {
        "weights": footprint.weights_bytes,
        **{model.pinned.title: model.download_bytes for model in footprint.models},
        "data": footprint.data_bytes,
    }
    parts = ", ".join(f"{name} {show_bytes(size)}" for name, size in sizes.items() if size)
    return f"up to {show_bytes(footprint.download_bytes)} ({parts})"


def show_bytes(size: int) -> str:
    return f"{round_off(size / 1e9)} GB" if size >= 1e9 else f"{round_off(size / 1e6)} MB"
