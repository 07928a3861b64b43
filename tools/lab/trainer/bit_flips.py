"""A memory fault: a bit of a master weight flips after a round has been applied and hashed."""

from __future__ import annotations

from pathlib import Path

import torch

from lab.trainer.patch import Wrapper, wrap
from psyche_p2p.train.ipc.messages import Applied, Apply
from psyche_p2p.train.trainer import Trainer


def install(trigger: Path) -> None:
    """Flip a bit once if the file `trigger` is empty, and after every round if it has content."""

    def apply(original: Wrapper, trainer: Trainer, command: Apply) -> Applied:
        applied: Applied = original(trainer, command)
        if trigger.exists():
            if not trigger.read_bytes():
                trigger.unlink()
            masters = trainer._state.masters
            masters[min(masters)].view(torch.int32).view(-1)[0] ^= 1 << 20
        return applied

    wrap(Trainer, "apply", apply)
