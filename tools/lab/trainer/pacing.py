"""Emulation of a slower machine: real computation, followed by sleep up to a stated duration."""

from __future__ import annotations

import os
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from typing import Any

from lab.trainer.patch import Wrapper, wrap
from psyche_p2p.model.nn import gradients
from psyche_p2p.optim import working


@contextmanager
def pace(seconds: float, nice: int = 0) -> Iterator[None]:
    """Make the block take at least `seconds`, and run it with `nice` added to its niceness."""
    until, usual = time.monotonic() + seconds, os.getpriority(os.PRIO_PROCESS, 0)
    os.setpriority(os.PRIO_PROCESS, 0, usual + nice)
    try:
        yield
    finally:
        with suppress(PermissionError):  # only root may raise a priority
            os.setpriority(os.PRIO_PROCESS, 0, usual)
    time.sleep(max(0.0, until - time.monotonic()))


def install(sample_s: float, step_s: float, nice: int) -> None:
    """Pace every micro-batch and optimizer step of this process, including those of audits."""

    def backpropagate(original: Wrapper, samples: range, *args: Any) -> Any:
        with pace(sample_s * len(samples), nice):
            return original(samples, *args)

    def step(original: Wrapper, *args: Any, **kwargs: Any) -> Any:
        with pace(step_s, nice):
            return original(*args, **kwargs)

    wrap(gradients, "backpropagate", backpropagate)
    wrap(working, "muon_step_", step)
