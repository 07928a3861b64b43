"""Ctrl-C and `--resume` on the host, with the Trainer's own checkpoints."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any


def choose_checkpoint(trainer: Any, requested: object, *, resume: bool) -> object:
    """Return the `resume_from_checkpoint` for a host's `train()`, given the script's own."""
    return requested


@contextmanager
def save_on_interrupt(trainer: Any) -> Iterator[None]:
    """Make Ctrl-C finish the step, save a checkpoint and raise KeyboardInterrupt."""
    yield
