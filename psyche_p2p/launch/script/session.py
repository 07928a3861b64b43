"""The script's view of its launcher, which owns the network and hands over connected sockets.

This module is imported before the script, so it must load only the standard library.
"""

from __future__ import annotations

import secrets
import socket
import sys
from abc import ABC, abstractmethod
from contextlib import suppress
from dataclasses import dataclass
from typing import NoReturn

from psyche_p2p.common.text import make_printable


@dataclass(frozen=True, slots=True)
class HostOptions:
    """The options of `launch` that shape a training. Workers follow their host's."""

    machines: int = 1
    """The number of machines, with the host, that the first step waits for."""
    bits: int | None = None
    """Bits per transferred value: 4, 8, or 32 for no loss. None chooses by the bandwidth."""
    local_sgd: bool = False
    allow_divergence: bool = False
    resume: bool = False


class HostSession(ABC):
    """The host's source of workers, for all trainings of one process."""

    def __init__(self, options: HostOptions) -> None:
        self.options = options
        self.trainings = 0
        """The number of trainings that have begun."""
        self.is_training = False
        self.instance = secrets.randbits(63)
        """A worker that has served another instance must restart its script."""

    def start_over(self) -> None:
        """Appear to workers as a host that has been restarted."""
        self.trainings = 0
        self.instance = secrets.randbits(63)

    @abstractmethod
    def accept(self, timeout_s: float) -> tuple[str, socket.socket] | None:
        """Return an admitted worker's name and blocking socket, or None after the timeout."""


class WorkerSession(ABC):
    """A worker's way to its host, for all trainings of one process."""

    def __init__(self) -> None:
        self.trainings = 0
        """The number of trainings that have begun."""
        self.is_training = False
        self.host_instance: int | None = None
        """Identifies the host's process whose state this one has mirrored."""

    def start_over(self) -> None:
        """Appear to the host as a worker that has been restarted."""
        self.trainings = 0
        self.host_instance = None

    @abstractmethod
    def connect(self) -> socket.socket:
        """Wait for a blocking socket to the host. Raises PsycheError if there will be none."""

    @abstractmethod
    def restart(self) -> NoReturn:
        """Start this worker's script from scratch, because the host's script was restarted."""


def say(line: str) -> None:
    """Print a line for the user. It may quote another machine."""
    with suppress(OSError, ValueError):  # the terminal is closed
        # The script's progress bar may be on this line, and draws itself again on the next.
        erase = "\r\x1b[K" if sys.stderr.isatty() else ""
        sys.stderr.write(f"{erase}psyche: {make_printable(line)}\n")
        sys.stderr.flush()
