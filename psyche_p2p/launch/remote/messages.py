"""What a host and an agent say to each other: lines of JSON on the agent's input and output.

    host                 agent
    Job        ->
               <-        Wanted
    (rsync)
    Copied     ->                     the worker starts, and loads
    Invitation ->
               <-        Status ...
               <-        Exited       or Failed, at any time

An empty line is a heartbeat, which the agent echoes. The end of its input stops the worker.
A change here needs a new PROTOCOL_VERSION, which both sides compare first.
"""

from __future__ import annotations

import json
from dataclasses import asdict, dataclass, field
from functools import cache
from typing import Any, Literal, TypeAlias, get_args

from pydantic import TypeAdapter

HEARTBEAT = b"\n"
HEARTBEAT_S = 2.0
SILENCE_S = 40.0
"""After so long without a byte, either side takes the other for gone."""
LEAVE_S = 15.0
"""The time that a worker has to leave in order, before it is killed."""
FREE_THE_DISK = "free some space there, or set XDG_CACHE_HOME there to a larger disk"


@dataclass(frozen=True, slots=True)
class Listing:
    """What a worker's working directory is to hold. All paths are relative to it."""

    files: dict[str, tuple[int, int]] = field(default_factory=dict)
    """Each file's size, and its modification time in nanoseconds."""
    digests: dict[str, str] = field(default_factory=dict)
    """The hash of each file that is in the host's snapshot."""
    folders: list[str] = field(default_factory=list)
    withheld: list[str] = field(default_factory=list)
    """What the host has and does not copy, other than outputs. A worker may have its own."""


@dataclass(frozen=True, slots=True)
class Job:
    """A worker to run: `psyche-peer launch`, to which the agent adds a home and a code."""

    arguments: list[str]
    variables: dict[str, str]
    folder: str
    """The name of its folder, which is the same for every experiment in one directory."""
    listing: Listing
    required: list[str] = field(default_factory=list)
    """The paths outside the working directory that the arguments name."""
    source: str | None = None
    """On the host's own PC: the directory whose files are linked, and not copied."""
    snapshot: str | None = None
    """With `source`: the directory that has its small files as they were at launch."""
    needs_gpu: bool = False


@dataclass(frozen=True, slots=True)
class Wanted:
    """The files that the agent lacks. On the host's own PC, those that it has only linked."""

    indices: list[int]
    """Positions in the listing, so that another machine cannot ask for any other file."""
    folder: str
    rsync: str | None
    """The program's path, if it is installed."""


@dataclass(frozen=True, slots=True)
class Copied:
    """The wanted files are there."""


@dataclass(frozen=True, slots=True)
class Invitation:
    """One invitation, in an invite code for each address at which the host may answer."""

    codes: dict[str, str]
    """By multiaddr, the preferred first."""
    tunnel: str | None
    """The address that is ssh's forward."""


@dataclass(frozen=True, slots=True)
class Status:
    """A line for the user. A worker that `trains` or has `finished` is waited for at the end."""

    text: str
    stage: Literal["trains", "finished"] | None = None


@dataclass(frozen=True, slots=True)
class Failed:
    """The agent cannot run the worker."""

    cause: str
    remedy: str
    may_pass: bool


@dataclass(frozen=True, slots=True)
class Exited:
    """The worker's process has ended; a negative code is a signal."""

    code: int


Message: TypeAlias = Job | Wanted | Copied | Invitation | Status | Failed | Exited
_KINDS = {kind.__name__: kind for kind in get_args(Message)}


def encode_message(message: Message) -> bytes:
    return json.dumps([type(message).__name__, asdict(message)]).encode() + b"\n"


def decode_message(line: bytes) -> Message:
    """Decode a line, or raise ValueError."""
    match json.loads(line):
        case [str(name), values] if name in _KINDS:
            message: Message = _adapt(name).validate_python(values)
            return message
    raise ValueError("not a message")


@cache
def _adapt(name: str) -> TypeAdapter[Any]:
    return TypeAdapter(_KINDS[name])
