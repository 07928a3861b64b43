"""Sizing the blob store: room for snapshots and the updates since, within the free disk."""

import asyncio
import shutil
import tempfile
from contextlib import suppress
from pathlib import Path

from psyche_p2p.blobs import BlobStore
from psyche_p2p.common.errors import DiskFull
from psyche_p2p.common.files import storage_error
from psyche_p2p.common.ids import Tier
from psyche_p2p.common.text import round_off
from psyche_p2p.config import RunConfig
from psyche_p2p.config.optimizers import MIN_SUM_BITS, estimate_encoded_bits
from psyche_p2p.coordinator import rules_of
from psyche_p2p.coordinator.state.faults import max_faulty
from psyche_p2p.coordinator.state.groups import choose_group_size
from psyche_p2p.model.spec.memory import count_spilled_bytes, count_state_bytes
from psyche_p2p.model.spec.schema import count_parameters
from psyche_p2p.model.spec.tiers import UNIVERSAL

KEPT_SNAPSHOTS = 2
"""The number of newest snapshots that a peer keeps for restarts, beside the rewind points."""
_NEEDED_SNAPSHOTS = 5
"""The four rewind points of the auditable rounds, and a newer snapshot."""
_STORE_SHARE = 0.75
"""The part of the available disk space that a store may take. Other programs need some too."""
_OVERHEAD_BYTES = 12 << 10
"""The disk space for a blob's header, its manifest and the rest of its last block."""
_USUAL_BYTES = 16 << 30
"""The smallest default budget of a store, in bytes, however small the model."""
_PEERS = 16
"""The most updates per round that the store is sized for.

That also holds a sharded round of any size: a peer's own update, its group's pieces and the sums.
"""
_OLD_UPDATES = 2
"""What a peer keeps of an old sharded round, in updates: its own, and the sums."""
_AUDITED_UPDATES = 0.4
"""The further updates per round. Audits fetch two in ten rounds, and eviction needs a margin."""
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


def choose_store_bytes(
    config: RunConfig, tier: Tier | None = UNIVERSAL, *, is_founder: bool = False
) -> int:
    """Return the default size of a peer's store. A witness has no `tier`."""
    needed_bytes = _count_needed_bytes(config, tier)
    if is_founder:  # it serves the old rewind points and updates that volunteers have evicted
        updates = rules_of(config).intervals.kept_rounds * _count_round_updates(config)
        needed_bytes += max(needed_bytes, round(updates * estimate_update_bytes(config)))
    return max(_USUAL_BYTES, needed_bytes)


def _count_needed_bytes(config: RunConfig, tier: Tier | None) -> int:
    """Count the snapshots, updates and files with which a peer can audit any auditable round.

    Of an old sharded round, it needs only the sums and its own update. If many rounds are too small
    for shards, the store evicts the earliest, and an audit downloads them again.
    """
    intervals = rules_of(config).intervals
    updates = intervals.piece_rounds * _count_round_updates(config)
    updates += (intervals.kept_rounds - intervals.piece_rounds) * _OLD_UPDATES
    updates += intervals.kept_rounds * _AUDITED_UPDATES
    updates_bytes = round(updates * estimate_update_bytes(config))
    if tier is None:  # a witness downloads a snapshot to recompute the weights
        return updates_bytes + count_state_bytes(config)
    snapshots_bytes = _NEEDED_SNAPSHOTS * count_state_bytes(config, tier)
    return updates_bytes + snapshots_bytes + count_spilled_bytes(config)


def count_least_store_bytes(config: RunConfig, tier: Tier | None = UNIVERSAL) -> int:
    """Count the smallest store with which a peer does its duties, and can restart by itself.

    It holds a rewind point, the updates up to the next, that next one, and the weights that an
    audit rebuilds, which take no more than a third snapshot.
    """
    rounds = rules_of(config).intervals.point_rounds + 1
    update_bytes = estimate_update_bytes(config) + _OVERHEAD_BYTES
    updates_bytes = round(rounds * _count_round_updates(config) * update_bytes)
    if tier is None:
        return updates_bytes + count_state_bytes(config)
    return updates_bytes + 3 * count_state_bytes(config, tier)


def _count_round_updates(config: RunConfig) -> float:
    """Return the most that a peer stores of a new round, in updates.

    With groups of r reducers, that is max(2r - 1, 1.5r + 1). A run with too few peers for two
    groups stores all updates. In a larger run a peer stores its own update, the sums, and its shard
    of the others' updates, which is worth at most 1.5r - 1.
    """
    size = rules_of(config).group_size
    return min(_PEERS, config.members.max_members, max(2 * size - 1, 1.5 * size + 1))


def count_lasting_snapshots(config: RunConfig, tier: Tier, store_bytes: int) -> int:
    """Return how many snapshots a store never evicts.

    They take the same share of any store. The founder's is twice as large, so it keeps all points.
    """
    return max(1, _NEEDED_SNAPSHOTS * store_bytes // _count_needed_bytes(config, tier))


def limit_to_disk(store_bytes: int, folder: Path, reserved_bytes: int = 0) -> int:
    """Cap `store_bytes` at its share of the available disk space.

    `reserved_bytes` of the free space are left for downloads and checkpoints.
    """
    # What the store holds already counts as available, or each restart would shrink it.
    held_bytes = BlobStore.open(folder, store_bytes).measure_bytes()
    available_bytes = max(0, held_bytes + shutil.disk_usage(folder).free - reserved_bytes)
    return min(store_bytes, int(available_bytes * _STORE_SHARE))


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
