"""A host's key, port and codes, which are stored so that workers find it again after `--resume`.

HOME/launch/
    peer.key            the secret by which hosts recognize this machine as a worker
    host-HASH/state     the `HostState` of one command in one directory, until it finishes
    python-HASH/        see `interpreter.py`
"""

from __future__ import annotations

import fcntl
import secrets
import shutil
import socket
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass, field
from pathlib import Path

from pydantic import ConfigDict, TypeAdapter

from psyche_p2p.common.errors import StorageError
from psyche_p2p.common.files import make_folder, write_atomically
from psyche_p2p.crypto.hashing import hash_parts
from psyche_p2p.crypto.identity import SEED_BYTES, Identity, load_key, save_key
from psyche_p2p.launch.launcher.codes import SECRET_BYTES
from psyche_p2p.launch.launcher.protocol import Hello, Verdict
from psyche_p2p.launch.script.session import say

_KEY_FILE = "peer.key"


@dataclass(slots=True)
class Grant:
    """The terms of one code, and the machines that it has admitted."""

    expires_s: float
    uses: int
    secret: bytes = field(default_factory=lambda: secrets.token_bytes(SECRET_BYTES), repr=False)
    machines: list[bytes] = field(default_factory=list, repr=False)

    def judge_newcomer(self, now_s: float) -> Verdict:
        if now_s >= self.expires_s:
            return Verdict.EXPIRED
        return Verdict.ADMITTED if len(self.machines) < self.uses else Verdict.USED_UP


def admit(grants: Sequence[Grant], hello: Hello, now_s: float) -> Verdict:
    """Judge a worker, and count it. A machine that a code has admitted may always come back."""
    for grant in grants:
        if not secrets.compare_digest(grant.secret, hello.secret):
            continue
        if any(secrets.compare_digest(known, hello.machine) for known in grant.machines):
            return Verdict.ADMITTED
        verdict = grant.judge_newcomer(now_s)
        if verdict is Verdict.ADMITTED:
            grant.machines.append(hello.machine)
        return verdict
    return Verdict.UNKNOWN


@dataclass(slots=True)
class HostState:
    """What a host's printed codes depend on."""

    seed: bytes = field(default_factory=lambda: secrets.token_bytes(SEED_BYTES), repr=False)
    port: int = 0
    grants: list[Grant] = field(default_factory=list)


_JSON: TypeAdapter[HostState | None] = TypeAdapter(
    HostState | None,  # a bare dataclass takes no config
    config=ConfigDict(ser_json_bytes="hex", val_json_bytes="hex"),
)


class StateFile:
    """The place of one command's `HostState`. Without a path, nothing is stored."""

    def __init__(self, path: Path | None) -> None:
        self._path = path

    def read(self) -> HostState:
        if self._path is not None:
            with suppress(OSError, ValueError):
                return _JSON.validate_json(self._path.read_bytes()) or HostState()
        return HostState()

    def write(self, state: HostState) -> None:
        if self._path is None:
            return
        try:
            write_atomically(self._path, _JSON.dump_json(state), mode=0o600)
        except StorageError as error:
            say(f"warning: workers may need a new code after --resume: {error}")

    def remove(self) -> None:
        if self._path is not None:
            shutil.rmtree(self._path.parent, ignore_errors=True)
            self._path = None


@contextmanager
def lock_state(home: Path, words: Sequence[str]) -> Iterator[StateFile]:
    """Yield the state of a script with its arguments, which two hosts must never share."""
    command = ascii((socket.gethostname(), str(Path.cwd()), *words))
    folder = make_launch_folder(home) / f"host-{hash_parts('launch', command.encode()).hex()[:16]}"
    with ExitStack() as stack:
        path = None
        with suppress(OSError):  # the same command is running already, or the disk is full
            folder.mkdir(exist_ok=True)
            lock = stack.enter_context((folder / "lock").open("w"))
            fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
            path = folder / "state"
        yield StateFile(path)


def make_launch_folder(home: Path) -> Path:
    """Create the private directory of `launch`, whose key also keeps `--on` from copying it."""
    folder = home.absolute() / "launch"
    make_folder(home, mode=0o700)
    make_folder(folder, mode=0o700)
    if not (folder / _KEY_FILE).exists():
        with suppress(StorageError):  # another launcher was faster
            save_key(Identity.generate(), folder / _KEY_FILE)
    return folder


def load_machine_key(home: Path) -> Identity:
    return load_key(make_launch_folder(home) / _KEY_FILE)
