"""The lies that the lab's liar tells, and how it learns which."""

from __future__ import annotations

from enum import Enum
from pathlib import Path

from psyche_p2p.files import write_atomically

_ORDERS = "lie"


class Lie(Enum):
    """What a liar does; the values are for people."""

    NONE = "truth"
    COPY = "copier"
    """Commits to the work of a trainer whose slot comes after its own."""
    SLOTH = "sloth"
    """Delivers just before nobody would wait any longer, and claims to be the fastest."""
    FALSE_SIZE = "false size"
    SILENT = "silent"
    """Enters epochs, and says nothing in them."""
    JOINS = "flood of joins"
    """Asks to join under new keys, again and again."""
    FLIPPED_BITS = "flipped bits"
    NO_VOTES = "no votes"
    ANOTHERS_BLOB = "another's blob"
    OLD_WORK = "old work"
    """Hands in the same votes in every round."""
    GAPS = "old work with gaps"
    """The same, but nothing in the first round of a window, where audits begin."""
    RANDOM_VOTES = "random votes"
    FAINT_PUSH = "faint push"
    """Bends its votes as far as nobody can tell from them alone."""
    LATE_PUSH = "late push"
    """The same, but not in the first quarter of a window, in which most audits end."""
    LAST_VOTES = "last votes"
    """Hands in what it should have said in the round before."""
    ANOTHERS_BATCH = "another's batch"
    LAST_BATCH = "last batch"
    HALF_BATCH = "half the batch"
    OTHER_TEXT = "other text"
    """Trains on samples that nobody drew."""
    WRONG_TOKENS = "wrong tokens"
    """Trains on its batch, in which one token of ten is another one."""
    SMALLER_TIER = "smaller tier"
    """Says only what the next smaller part of the model would."""
    FALSE_ROOTS = "false roots"
    """Says that the whole model is another one."""


def order_lie(home: Path, lie: Lie) -> None:
    """Have the liar of this home tell this lie from now on, and no other."""
    write_atomically(home / _ORDERS, lie.value.encode())


def read_lie(home: Path) -> Lie:
    """Which one the liar of this home is to tell now."""
    orders = home / _ORDERS
    return Lie(orders.read_text()) if orders.exists() else Lie.NONE
