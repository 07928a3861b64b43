"""Sizing the blob store: room for weight snapshots and the updates since, within the free disk."""

from __future__ import annotations

import shutil
from pathlib import Path

from psyche_p2p.blobs import BlobStore
from psyche_p2p.config import ModelConfig, RunConfig
from psyche_p2p.coordinator import rules_of
from psyche_p2p.errors import StorageError
from psyche_p2p.ids import Tier
from psyche_p2p.model.spec.schema import count_parameters
from psyche_p2p.text import round_off

SNAPSHOT_ROUNDS = 16
"""Rounds between two snapshots of the weights."""
KEPT_SNAPSHOTS = 2
_USUAL_BYTES = 16 << 30
_FLOAT_BYTES = 4
_PEERS = 16
"""The store is sized for this many peers, at the most local steps that slow links bring about.

That also holds a sharded round of any size: a peer's own update, its group's pieces and the sums.
"""
_ONE_STEP_BITS, _MANY_STEPS_BITS, _MEASURED_SCALE = 0.35, 0.76, 2.0
"""Bits per parameter of a sign update at this `sign_step_scale`; 0.71 with 8 local steps."""
_SUM_BITS = 1.2
_DENSE_BITS = 1.6  # three equally likely values


def estimate_update_bytes(config: RunConfig) -> int:
    """Estimate the size of one tier 0 trainer's sign update per round."""
    optimizer = config.optimizer
    bits = _MANY_STEPS_BITS - (_MANY_STEPS_BITS - _ONE_STEP_BITS) / optimizer.local_steps
    bits = min(_DENSE_BITS, bits * _MEASURED_SCALE / optimizer.sign_step_scale)
    return round(count_parameters(config.model) * bits / 8)


def estimate_round_bytes(config: RunConfig, members: int) -> int:
    """Estimate what each of so many trainers sends in a round; it receives as much."""
    group_size, update_bytes = rules_of(config).group_size, estimate_update_bytes(config)
    if members < 2 * group_size:
        return (members - 1) * update_bytes
    return group_size * update_bytes + round(count_parameters(config.model) * _SUM_BITS / 8)


def choose_store_bytes(config: RunConfig) -> int:
    """Size the store for the kept snapshots, two in transfer, and the updates for a rollback.

    With groups of r, a round takes at most 2r + 1 updates' worth, however many peers train: below
    two groups all updates, and else the peer's own, fewer than 1.5r in pieces, and the sums. With
    larger groups, or snapshots further apart, the store evicts the earliest rounds.
    """
    rounds = max(KEPT_SNAPSHOTS * SNAPSHOT_ROUNDS + 1, config.committee.rollback_rounds)
    per_round = min(_PEERS, config.members.max_members, 2 * rules_of(config).group_size + 1)
    updates = rounds * per_round * _MANY_STEPS_BITS / 8
    each = (KEPT_SNAPSHOTS + 2) * _FLOAT_BYTES + updates
    return max(_USUAL_BYTES, int(count_parameters(config.model) * each))


def limit_to_disk(store_bytes: int, folder: Path, reserved_bytes: int = 0) -> int:
    """Cap `store_bytes` at 3/4 of the available disk space; the rest is for checkpoints.

    `reserved_bytes` of the free space are left for downloads.
    """
    held = BlobStore.open(folder, store_bytes).usage().size_bytes
    return min(store_bytes, max(0, held + shutil.disk_usage(folder).free - reserved_bytes) * 3 // 4)


def require_room(model: ModelConfig, tier: Tier | None, store_bytes: int, folder: Path) -> None:
    """Raise StorageError if the store cannot hold even one snapshot."""
    needed = 0 if tier is None else _FLOAT_BYTES * count_parameters(model, tier)
    if needed > store_bytes:
        raise StorageError(
            f"the run's parameters take {round_off(needed / 1e9)} GB, and the store in "
            f"{str(folder)!r} may have {round_off(store_bytes / 1e9)}",
            "free some space there, choose a directory on a larger disk with --home, "
            "or if you gave --store-gb, give more",
        )
