"""The attacks of the Byzantine peer, and the control file that selects the current one."""

from __future__ import annotations

from enum import Enum
from pathlib import Path

from psyche_p2p.files import write_atomically

_ATTACK_FILE = "attack"


class Attack(Enum):
    """A way for a real peer to misbehave. The values appear in options and reports."""

    NONE = "none"
    FREE_RIDER = "free rider"
    """Commits to a copy of the update of a trainer with a later slot."""
    STRAGGLER = "straggler"
    """Delivers just before the grace period ends, and claims the highest throughput."""
    FALSE_SIZE = "false size"
    SILENT = "silent"
    """Joins epochs, then sends nothing."""
    JOINS = "flood of joins"
    """Floods the run with join requests from Sybil identities."""
    FLIPPED_BITS = "flipped bits"
    EMPTY_UPDATE = "empty update"
    ANOTHERS_BLOB = "another's blob"
    OLD_WORK = "old work"
    """Replays the same sign update in every round."""
    GAPS = "old work with gaps"
    """Like `OLD_WORK`, but skips the first round of each window, where audits start."""
    RANDOM_SIGNS = "random signs"
    STEALTH_POISONING = "stealth poisoning"
    """Poisons its update as far as the per-round outlier filters allow."""
    LATE_POISONING = "late poisoning"
    """Like `STEALTH_POISONING`, but spares a window's first quarter, where most audits end."""
    STALE_UPDATE = "stale update"
    """Submits the previous round's update."""
    ANOTHERS_BATCH = "another's batch"
    LAST_BATCH = "last batch"
    HALF_BATCH = "half the batch"
    OTHER_TEXT = "other text"
    """Trains on samples that were assigned to no peer."""
    WRONG_TOKENS = "wrong tokens"
    """Trains on its batch with 10% of the tokens replaced at random."""
    SMALLER_TIER = "smaller tier"
    """Submits only the signs that fall into the next smaller tier."""
    FALSE_ROOTS = "false roots"
    """Attests to a false parameter root for the largest tier."""


def set_attack(home: Path, attack: Attack) -> None:
    """Switch the Byzantine peer with this home directory to `attack`."""
    write_atomically(home / _ATTACK_FILE, attack.value.encode())


def read_attack(home: Path) -> Attack:
    """Return the current attack of the Byzantine peer with this home directory."""
    path = home / _ATTACK_FILE
    return Attack(path.read_text()) if path.exists() else Attack.NONE
