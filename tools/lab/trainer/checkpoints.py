"""Periodic checkpoints of a trainer's master weights, for loss curves over wall time."""

from __future__ import annotations

from pathlib import Path

from lab.trainer.patch import Wrapper, wrap
from lab.trainer.recorder import Recorder
from psyche_p2p.train.ipc.messages import Applied, Apply, Train, Trained
from psyche_p2p.train.trainer import Trainer


class _Checkpoints:
    """Wrappers of `Trainer` methods. The recorder's clock starts with the first batch."""

    def __init__(self, folder: Path, every_s: float) -> None:
        self._folder = folder
        self._every_s = every_s
        self._recorder: Recorder | None = None
        self._tokens = 0

    def train(self, original: Wrapper, trainer: Trainer, command: Train) -> Trained:
        self._recorder = self._recorder or Recorder(self._folder, self._every_s)
        trained: Trained = original(trainer, command)
        return trained

    def apply(self, original: Wrapper, trainer: Trainer, command: Apply) -> Applied:
        applied: Applied = original(trainer, command)
        state = trainer._state
        samples = sum(update.batch.size for update in command.closed.accepted)
        self._tokens += samples * state.config.data.sequence_length
        if self._recorder is not None:
            is_last = self._tokens >= state.config.run.total_tokens
            self._recorder.note(applied.round + 1, state.masters, is_last=is_last)
        return applied


def install(folder: Path, every_s: float) -> None:
    """Save the master weights into `folder` after a round, at most every `every_s` seconds."""
    checkpoints = _Checkpoints(folder, every_s)
    wrap(Trainer, "train", checkpoints.train)
    wrap(Trainer, "apply", checkpoints.apply)
