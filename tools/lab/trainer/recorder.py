"""Periodic checkpoints of a training method, with timestamps and bytes sent.

They are evaluated afterwards, so that evaluation takes no training time.
"""

from __future__ import annotations

import json
import time
from collections.abc import Mapping
from dataclasses import asdict, dataclass
from pathlib import Path

import torch
from torch import Tensor

from lab.wan.switch import DEVICE_NAME

_NOTES = "notes.jsonl"
_SENT = 8
"""Column of transmitted bytes in /proc/net/dev."""


@dataclass(frozen=True, slots=True)
class Note:
    """A checkpoint's metadata."""

    seconds: float
    """Time since all peers were ready."""
    steps: int
    sent_bytes: int
    """Bytes that the network device sent since all peers were ready."""
    file: str = ""
    """File name of the weights."""


class Recorder:
    """One peer's checkpoint writer, with a directory of its own."""

    def __init__(self, folder: Path, every_s: float) -> None:
        """Start the clock. `every_s` is the checkpoint interval."""
        folder.mkdir(parents=True)
        self._folder = folder
        self._every_s = every_s
        self._began = time.monotonic()
        self._sent_before = read_sent_bytes()
        self._next_s = 0.0

    @property
    def seconds(self) -> float:
        return time.monotonic() - self._began

    def note(self, steps: int, parameters: Mapping[str, Tensor], *, is_last: bool = False) -> None:
        """Save a checkpoint if one is due or this is the last step."""
        seconds = self.seconds
        if seconds < self._next_s and not is_last:
            return
        self._next_s = seconds + self._every_s
        name = f"{steps:06}.pt"
        kept = {key: value.detach().clone() for key, value in parameters.items()}
        torch.save(kept, self._folder / name)
        note = Note(seconds, steps, read_sent_bytes() - self._sent_before, name)
        with (self._folder / _NOTES).open("a") as notes:
            notes.write(json.dumps(asdict(note)) + "\n")


def read_notes(folder: Path) -> list[Note]:
    """Read a peer's checkpoint metadata in order."""
    lines = (folder / _NOTES).read_text().splitlines()
    return [Note(**json.loads(line)) for line in lines]


def read_sent_bytes() -> int:
    """Return the bytes sent on the emulated link, including headers; 0 without such a link."""
    for line in Path("/proc/self/net/dev").read_text().splitlines():
        name, _, numbers = line.partition(":")
        if name.strip() == DEVICE_NAME:
            return int(numbers.split()[_SENT])
    return 0
