"""Emulation of a slower machine: real computation, followed by sleep up to a stated duration."""

import time
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace
from typing import Any

from lab.trainer.patch import Wrapper, wrap
from psyche_p2p.objectives import gradients
from psyche_p2p.optim import working
from psyche_p2p.optim.adamw import AdamW
from psyche_p2p.training import trainer


@contextmanager
def pace(seconds: float) -> Iterator[None]:
    """Make the block take at least `seconds`."""
    until = time.monotonic() + seconds
    yield
    time.sleep(max(0.0, until - time.monotonic()))


def install(sample_s: float, step_s: float) -> None:
    """Pace every micro-batch and optimizer step of this process, including those of audits."""

    def backpropagate(original: Wrapper, batch: Any, *args: Any) -> Any:
        with pace(sample_s * len(batch)):
            return original(batch, *args)

    def step(original: Wrapper, *args: Any, **kwargs: Any) -> Any:
        with pace(step_s):
            return original(*args, **kwargs)

    def take_gradient(original: Wrapper, *args: Any) -> Any:
        gradient = original(*args)
        with pace(step_s):  # in place of the replicated step, which a trainer does not time
            return gradient

    def measure_speed(original: Wrapper, state: Any, *args: Any) -> Any:
        measured = original(state, *args)
        if state.config.optimizer.traits.has_local_steps:
            return measured
        with pace(step_s):  # the measurement does not call `take_gradient`
            return replace(measured, step_s=step_s)

    wrap(trainer, "measure_speed", measure_speed)
    wrap(AdamW, "local", take_gradient)
    wrap(gradients, "backpropagate", backpropagate)
    wrap(working, "muon_step_", step)
