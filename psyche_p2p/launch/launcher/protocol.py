"""What two launchers say to each other, on libp2p streams that the worker opens.

    CONTROL    worker: `Hello`    host: `Verdict`, and when its script has ended, `Ending`
    DATA       the scripts' own frames; only while that peer has an admitted CONTROL stream

There are no heartbeats: libp2p's keep-alive ends a dead connection, with all of its streams.
"""

from __future__ import annotations

import struct
from dataclasses import dataclass
from enum import Enum

from psyche_p2p.common.text import make_printable
from psyche_p2p.common.version import PROTOCOL_VERSION
from psyche_p2p.launch.launcher.codes import SECRET_BYTES

CONTROL = f"/psyche/launch/{PROTOCOL_VERSION}/control"
DATA = f"/psyche/launch/{PROTOCOL_VERSION}/data"
MACHINE_BYTES = 16
_NAME_BYTES = 128
_HELLO = struct.Struct(f"{SECRET_BYTES}s{MACHINE_BYTES}s{_NAME_BYTES}s")
HELLO_BYTES = _HELLO.size


@dataclass(frozen=True, slots=True)
class Hello:
    """A worker's request to be admitted."""

    secret: bytes
    machine: bytes
    """A second secret, by which the host recognizes a machine that has used the code before."""
    name: str

    def encode(self) -> bytes:
        return _HELLO.pack(self.secret, self.machine, self.name.encode())

    @classmethod
    def decode(cls, data: bytes) -> Hello:
        secret, machine, padded = _HELLO.unpack(data)
        name = make_printable(padded.rstrip(b"\0").decode(errors="replace"))
        return cls(secret, machine, name or "a worker")


class Verdict(Enum):
    """The host's answer to a `Hello`."""

    ADMITTED = b"a"
    UNKNOWN = b"?"
    EXPIRED = b"e"
    USED_UP = b"u"


class Ending(Enum):
    """How the host's script has ended. Only after STOPPED may the host come back."""

    FINISHED = b"f"
    STOPPED = b"s"
