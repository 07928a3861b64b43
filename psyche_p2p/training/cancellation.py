"""Cooperative cancellation of a round's work, between two micro-batches or two sampled tokens.

That work changes only the working copy, which the next command loads again. So it can stop at any
of these points, and leave nothing to undo.
"""

from collections.abc import Iterator
from contextlib import contextmanager

from psyche_p2p.common.errors import PsycheError


class RoundCancelled(PsycheError):
    """The node no longer wants the work that the trainer was doing."""

    def __init__(self) -> None:
        super().__init__("the round was cancelled")


class Cancellation:
    """The rounds that the node has cancelled, and the one that the training thread works on."""

    def __init__(self) -> None:
        self._first_wanted = 0
        self._current: int | None = None

    def cancel_through(self, round_index: int) -> None:
        """Cancel this round and all earlier ones, for good. Any thread may call this."""
        self._first_wanted = max(self._first_wanted, round_index + 1)

    @contextmanager
    def working_on(self, round_index: int) -> Iterator[None]:
        """Mark a round's work. Audits and evaluations run outside it, and are never cancelled."""
        self._current = round_index
        try:
            self.check()
            yield
        finally:
            self._current = None

    def is_requested(self) -> bool:
        return self._current is not None and self._current < self._first_wanted

    def check(self) -> None:
        """Raise RoundCancelled if the current work is cancelled."""
        if self.is_requested():
            raise RoundCancelled
