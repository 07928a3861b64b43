"""A model's buffers, such as batch norm's statistics, which stay each machine's own."""

from __future__ import annotations

from collections import deque
from collections.abc import Iterator
from contextlib import contextmanager

import torch
from torch import Tensor, nn
from torch.nn.modules.batchnorm import _BatchNorm

from psyche_p2p.script.child_node import say

_RECENT_STEPS = 20
"""With batch norm's default momentum, so many steps make up 88% of its statistics."""
_FRESH_SHARE = 0.75
_FRESH_SHARE_IN_TURNS = 0.25
"""The same where machines take whole steps in turns, so that none has most of them."""


class Buffers:
    """Warns if training changes a model's buffers, and if they lag behind the final weights."""

    def __init__(self, model: nn.Module, *, takes_turns: bool) -> None:
        self._fresh_share = _FRESH_SHARE_IN_TURNS if takes_turns else _FRESH_SHARE
        self._model = model
        norms = [module for module in model.modules() if isinstance(module, _BatchNorm)]
        self.fewest_rows = 2 if norms else 1
        """The smallest batch that the model can train: a single row may have no variance."""
        self._first = _copy_buffers(model)
        self._are_trained = any(norm.track_running_stats for norm in norms)
        """A guess until the first passes, which a restarted script may never get to."""
        self._own_steps = deque[int](maxlen=_RECENT_STEPS)

    @contextmanager
    def kept(self) -> Iterator[None]:
        """Undo what a block does to the buffers: the script alone has no rehearsal."""
        before = _copy_buffers(self._model)
        yield
        for name, buffer in self._model.named_buffers():
            if name in before and before[name].shape == buffer.shape:
                buffer.detach().copy_(before[name])

    def on_passes(self, step: int | None) -> None:
        """Take note of this machine's passes in a step, or with None in a rehearsal."""
        if step is not None:
            self._own_steps.append(step)
        before = self._first
        if not before:
            return
        self._first = {}
        now = _copy_buffers(self._model)
        changed = [name for name in before if not torch.equal(before[name], now[name])]
        self._are_trained = bool(changed)
        if changed:
            say(
                f"warning: training changes {len(changed)} buffers, such as {changed[0]}, which "
                "stay each machine's own, so the machines' models will differ in them"
            )

    def warn_if_stale(self, steps: int) -> None:
        """Warn at the run's end if this machine has missed many of the last steps."""
        recent = min(steps, _RECENT_STEPS)
        own = sum(step >= steps - recent for step in self._own_steps)
        if self._are_trained and own < self._fresh_share * recent:
            say(
                f"warning: this machine's buffers are stale, since it has trained in {own} of the "
                f"last {recent} steps, so its model may score worse; use the model of the machine "
                "that trained most, or renew them with torch.optim.swa_utils.update_bn"
            )


def _copy_buffers(model: nn.Module) -> dict[str, Tensor]:
    """Copy the buffers that a checkpoint would hold."""
    return {
        f"{prefix}.{name}".lstrip("."): buffer.detach().to("cpu", copy=True)
        for prefix, module in model.named_modules()
        for name, buffer in module.named_buffers(recurse=False)
        if name not in module._non_persistent_buffers_set
    }
