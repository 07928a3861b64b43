"""What every racer writes down: parameters now and then, when that was, and what it had sent.

What they are worth is judged later, so that it costs nobody time.
"""

from __future__ import annotations

import json
import time
from collections.abc import Mapping
from dataclasses import asdict, dataclass
from pathlib import Path

import torch
from torch import Tensor

from psyche_p2p.localnet.wan.switch import DEVICE_NAME

_NOTES = "notes.jsonl"
_SENT = 8
"""Which number of a line of /proc/net/dev it is."""


@dataclass(frozen=True, slots=True)
class Note:
    """A racer at one moment."""

    seconds: float
    """Since all were ready."""
    steps: int
    sent_bytes: int
    """By its network device, since all were ready."""
    file: str = ""
    """Its parameters then."""


class Recorder:
    """One racer's notes, in a folder of its own."""

    def __init__(self, folder: Path, every_s: float) -> None:
        """`every_s`: how often to keep the parameters."""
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
        """Keep the parameters if it is time to, or the end."""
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
    """A racer's notes in their order."""
    lines = (folder / _NOTES).read_text().splitlines()
    return [Note(**json.loads(line)) for line in lines]


def read_sent_bytes() -> int:
    """What has left an emulated network's peer, headers and all; 0 outside of such a network."""
    for line in Path("/proc/self/net/dev").read_text().splitlines():
        name, _, numbers = line.partition(":")
        if name.strip() == DEVICE_NAME:
            return int(numbers.split()[_SENT])
    return 0
