"""Sizing the blob store: room for snapshots and the updates since, within the free disk."""

import asyncio
import shutil
import tempfile
from contextlib import suppress
from pathlib import Path

from psyche_p2p.blobs import BlobStore
from psyche_p2p.common.errors import DiskFull, StorageError
from psyche_p2p.common.files import storage_error
from psyche_p2p.common.ids import Tier
from psyche_p2p.common.text import round_off
from psyche_p2p.config import RunConfig
from psyche_p2p.config.optimizers import MIN_SUM_BITS, estimate_encoded_bits
from psyche_p2p.coordinator import rules_of
from psyche_p2p.coordinator.rewinds import MAX_REWIND_POINTS
from psyche_p2p.coordinator.state.faults import max_faulty
from psyche_p2p.coordinator.state.groups import choose_group_size
from psyche_p2p.model.spec.memory import FLOAT_BYTES, count_spilled_bytes, count_state_bytes
from psyche_p2p.model.spec.schema import count_parameters

KEPT_SNAPSHOTS = 2
"""The number of newest snapshots that a peer keeps for restarts, beside the rewind points."""
REWIND_SHARE = 2
"""The store's budget, divided by this, is the room for snapshots that are never evicted."""
STORE_SHARE = 0.75
"""The part of the available disk space that a store may take. Other programs need some too."""
DIRECTORY_BYTES = 2 << 20
"""The part of --store-gb that directories may take: 256 of blobs and as many of pins, of 4 kB."""
_USUAL_BYTES = 16 << 30
"""The smallest default budget of a store, in bytes, however small the model."""
_PEERS = 16
"""The most updates per round that the store is sized for.

That also holds a sharded round of any size: a peer's own update, its group's pieces and the sums.
"""
_AUDITED_UPDATES = 0.5
"""The updates per round that are added for those that audits fetch, and for eviction's margin."""
_SPARE_BYTES = 16 << 20
_DISK_POLL_S = 2.0


def estimate_update_bytes(config: RunConfig, bits: float = 0) -> int:
    """Estimate the size of an update of the full model, at `bits` per parameter.

    With 0, it takes the finest quantization that the run may use.
    """
    bits = bits or config.optimizer.bits or config.optimizer.max_bits
    return round(estimate_encoded_bits(count_parameters(config.model), bits) / 8)


def estimate_round_bytes(config: RunConfig, members: int, bits: float = 0) -> int:
    """Estimate the bytes that each of `members` trainers sends in a round; it receives as many."""
    group_size = choose_group_size(rules_of(config), members, max_faulty(members))
    update_bytes = estimate_update_bytes(config, bits)
    # Without shards, each update goes to all others.
    if group_size is None:
        return (members - 1) * update_bytes
    sum_bytes = max(update_bytes, estimate_update_bytes(config, MIN_SUM_BITS))
    # A peer sends no piece to itself, and a group's own reducers need no copy of its sum.
    pieces_bytes = group_size * update_bytes * (members - 1) // members
    return pieces_bytes + sum_bytes * (members - group_size) // members


def estimate_written_bytes(config: RunConfig, members: int, bits: float) -> int:
    """Estimate the bytes that each of `members` trainers writes to its disk in a mean round.

    This is an upper bound where rounds are so short that every other snapshot is skipped.
    """
    updates_bytes = estimate_update_bytes(config, bits) + estimate_round_bytes(
        config, members, bits
    )
    snapshots_bytes = count_state_bytes(config) // rules_of(config).intervals.short_rounds
    every = config.checkpoint.every_rounds
    checkpoints_bytes = FLOAT_BYTES * count_parameters(config.model) // every if every else 0
    return updates_bytes + snapshots_bytes + checkpoints_bytes


def choose_store_bytes(config: RunConfig) -> int:
    """Size the store for the kept snapshots and updates and an audit, with any number of members.

    With groups of r reducers, a round takes at most the size of max(2r - 1, 1.5r + 1) updates. A
    run with too few peers for two groups stores all updates. In a larger run a peer stores its own
    update, the sums, and its shard of the others' updates, which is worth at most 1.5r - 1. With
    very large groups or many excused reducers, the store evicts the earliest rounds.
    """
    rules = rules_of(config)
    most_updates = max(2 * rules.group_size - 1, 1.5 * rules.group_size + 1)
    updates = min(_PEERS, config.members.max_members, most_updates)
    round_bytes = round((updates + _AUDITED_UPDATES) * estimate_update_bytes(config))
    snapshots_bytes = (KEPT_SNAPSHOTS + MAX_REWIND_POINTS) * count_state_bytes(config)
    needed_bytes = snapshots_bytes + rules.intervals.kept_rounds * round_bytes
    needed_bytes += count_spilled_bytes(config)
    return max(_USUAL_BYTES, needed_bytes, REWIND_SHARE * snapshots_bytes)


def limit_to_disk(store_bytes: int, folder: Path, reserved_bytes: int = 0) -> int:
    """Cap `store_bytes` at its share of the available disk space.

    `reserved_bytes` of the free space are left for downloads and checkpoints.
    """
    # What the store holds already counts as available, or each restart would shrink it.
    held_bytes = BlobStore.open(folder, store_bytes).measure_bytes()
    available_bytes = max(0, held_bytes + shutil.disk_usage(folder).free - reserved_bytes)
    return min(store_bytes, int(available_bytes * STORE_SHARE))


def require_room(config: RunConfig, tier: Tier | None, store_bytes: int, folder: Path) -> None:
    """Raise StorageError if the store cannot hold even one snapshot."""
    needed = 0 if tier is None else count_state_bytes(config, tier)
    if needed > store_bytes:
        raise StorageError(
            f"a snapshot of the run takes {round_off(needed / 1e9)} GB, but the store in "
            f"{str(folder)!r} is limited to {round_off(store_bytes / 1e9)} GB",
            "free some space there, choose a directory on a larger disk with --home, or raise "
            "--store-gb if you set it",
        )


def count_spare_bytes(config: RunConfig) -> int:
    """Return the free space that a peer needs for a round, and for leaving in order."""
    return _SPARE_BYTES + 2 * estimate_update_bytes(config)


async def watch_disk(folder: Path, spare_bytes: int) -> None:
    """Raise DiskFull once less than `spare_bytes` are free, if possible before writes fail."""
    while True:
        require_free_space(folder, spare_bytes)
        await asyncio.sleep(_DISK_POLL_S)


async def wait_for_room(folder: Path, spare_bytes: int) -> None:
    """Wait until twice `spare_bytes` are free, so that the peer does not leave again at once."""
    while True:
        await asyncio.sleep(_DISK_POLL_S)
        with suppress(DiskFull):
            return require_free_space(folder, 2 * spare_bytes)


def require_free_space(folder: Path, size_bytes: int) -> None:
    """Raise DiskFull unless so many bytes can be written in a folder."""
    try:
        with tempfile.TemporaryFile(dir=folder, buffering=0) as probe:
            probe.write(bytes(1 << 12))  # a quota shows only in a failed write
    except OSError as error:
        if isinstance(failure := storage_error("cannot write in", folder, error), DiskFull):
            raise failure from error
    if (free_bytes := shutil.disk_usage(folder).free) < size_bytes:
        cause = f"the disk of {str(folder)!r} has only {round_off(free_bytes / 1e6)} MB free"
        raise DiskFull(cause, "free some space on it")
