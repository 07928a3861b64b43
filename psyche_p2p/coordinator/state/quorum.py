"""BFT quorum sizes and the fault bound f (docs/reference/protocol.md, "Quorum")."""

from __future__ import annotations

_MIN_BFT_SIZE = 4
_SMALL_QUORUMS = (1, 1, 2, 2)  # by size; an empty committee never reaches its quorum


def compute_quorum(size: int) -> int:
    """Return the quorum of a committee of n members: floor(2n / 3) + 1 for n >= 4.

    With at most f Byzantine members, any two quorums share an honest member and the Byzantine ones
    alone are no quorum. Smaller committees tolerate only crashes.
    """
    if size < _MIN_BFT_SIZE:
        return _SMALL_QUORUMS[size]
    return 2 * size // 3 + 1


def max_faulty(size: int) -> int:
    """Return f, the number of Byzantine members that a committee tolerates."""
    return (size - 1) // 3 if size >= _MIN_BFT_SIZE else 0
