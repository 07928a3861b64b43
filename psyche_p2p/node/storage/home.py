"""A peer's folder on this machine: its key, its certificate's span, and a folder for each run.

peer.key          the identity (made at the first start)
certificate       the span of its TLS certificate, which with the key makes the same one again
lock              held while a peer runs here, and says which process that is
runs/<run id>/    log, wal (and wal.incomplete while votes may be forgotten), commitments, store/,
                  checkpoints/, consent, and the downloads: data/ and base/
events.jsonl      what happened, a line of JSON each
page-port         where its page was served the last time
port              where its daemon listened the last time
met-peers         where others were that it was connected to
bookmarks/        how far `run status` has checked the logs of runs
"""

from __future__ import annotations

import fcntl
import os
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path

from psyche_p2p.certificate import TlsCertificate, make_certificate
from psyche_p2p.clock import Clock
from psyche_p2p.errors import ResourceError
from psyche_p2p.files import storage_error, write_atomically
from psyche_p2p.identity import Identity, load_key, save_key
from psyche_p2p.ids import RunId
from psyche_p2p.net.libp2p.multiaddr import Multiaddr, parse_multiaddr

DEFAULT_HOME = Path("~/.psyche-p2p")
EVENTS = "events.jsonl"
_DAY_S = 86400
_PID_BYTES = 32
_RENEWED_AFTER_DAYS = 335
_VALID_DAYS = _RENEWED_AFTER_DAYS + 365  # it is made at a start, and a peer may run for long


@dataclass(frozen=True, slots=True)
class RunFolder:
    """What a peer keeps of one run."""

    root: Path

    @property
    def log(self) -> Path:
        return self.root / "log"

    @property
    def wal(self) -> Path:
        return self.root / "wal"

    @property
    def commitments(self) -> Path:
        return self.root / "commitments"

    @property
    def store(self) -> Path:
        return self.root / "store"

    @property
    def snapshots(self) -> Path:
        return self.root / "snapshots.json"

    @property
    def data(self) -> Path:
        """The only directory into which the run's data is downloaded."""
        return self.root / "data"

    @property
    def base(self) -> Path:
        """The only directory into which the run's LoRA base model is downloaded."""
        return self.root / "base"

    @property
    def consent(self) -> Path:
        """The terms that the operator accepted for this run."""
        return self.root / "consent"

    @property
    def checkpoints(self) -> Path:
        return self.root / "checkpoints"


class Home:
    """A peer's folder, in use by at most one process."""

    def __init__(self, root: Path) -> None:
        self._root = root

    @contextmanager
    def locked(self) -> Iterator[None]:
        """Hold the folder; ResourceError if another peer runs in it."""
        try:
            self._root.mkdir(parents=True, exist_ok=True, mode=0o700)
            descriptor = os.open(self._root / "lock", os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
        except OSError as error:
            raise storage_error("cannot use", self._root, error) from error
        try:
            fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except OSError as error:
            os.close(descriptor)
            raise ResourceError(
                f"another peer is running in {str(self._root)!r}", "stop it, or use another --home"
            ) from error
        try:
            os.ftruncate(descriptor, 0)
            os.pwrite(descriptor, f"{os.getpid()}\n".encode(), 0)
            yield
        finally:
            os.close(descriptor)

    def runner(self) -> int | None:
        """The process of the peer that runs here; None if none does.

        The lock is what counts: what a file says of a process that is gone means nothing.
        """
        try:
            descriptor = os.open(self._root / "lock", os.O_RDONLY | os.O_CLOEXEC)
        except FileNotFoundError:
            return None
        except OSError as error:
            raise storage_error("cannot use", self._root, error) from error
        try:
            fcntl.flock(descriptor, fcntl.LOCK_SH | fcntl.LOCK_NB)
        except BlockingIOError:
            return _read_pid(os.pread(descriptor, _PID_BYTES, 0))
        finally:
            os.close(descriptor)
        return None

    @property
    def key_path(self) -> Path:
        """The file of the peer's identity."""
        return self._root / "peer.key"

    def identity(self) -> Identity:
        """The peer's key; a new one at the first start."""
        path = self.key_path
        if not path.exists():
            save_key(Identity.generate(), path)
        return load_key(path)

    def certificate(self, identity: Identity, clock: Clock) -> TlsCertificate:
        """The same certificate after a restart, until it has to be renewed."""
        path, today = self._root / "certificate", clock.time_ms() // 1000 // _DAY_S
        first_day = _read_day(path)
        if first_day is None or not first_day <= today < first_day + _RENEWED_AFTER_DAYS:
            first_day = today - 1  # clocks differ
            write_atomically(path, f"{first_day}\n".encode())
        begins_s = first_day * _DAY_S
        return make_certificate(identity, begins_s, begins_s + _VALID_DAYS * _DAY_S)

    def locate_run(self, run_id: RunId) -> RunFolder:
        """Return the directory of a run without creating it."""
        return RunFolder(self._root / "runs" / run_id.hex()[:16])

    def run_folder(self, run_id: RunId) -> RunFolder:
        """The folder of a run, made if need be."""
        root = self.locate_run(run_id).root
        try:
            root.mkdir(parents=True, exist_ok=True, mode=0o700)
        except OSError as error:
            raise storage_error("cannot create", root, error) from error
        return RunFolder(root)

    def known_runs(self) -> list[RunFolder]:
        """The runs that this peer has a log of."""
        folder = self._root / "runs"
        roots = sorted(folder.iterdir()) if folder.is_dir() else []
        return [RunFolder(root) for root in roots if (root / "log").exists()]

    def newest_run(self) -> RunFolder | None:
        """The one whose log was written to last."""
        return max(self.known_runs(), key=lambda run: run.log.stat().st_mtime, default=None)

    @property
    def bookmarks(self) -> Path:
        """Where visitors keep how far they have checked the logs of runs."""
        return self._root / "bookmarks"

    @property
    def page_port(self) -> Path:
        """Where it is written on which port the peer's page was the last time."""
        return self._root / "page-port"

    def read_port(self) -> int:
        """Where the peer's daemon listened the last time; 0 if that is not known.

        Nor in a copy of the folder: a second peer with this key is only found out if it listens
        elsewhere.
        """
        port, _, folder = _read_text(self._root / "port").strip().partition(" ")
        is_ours = folder == self._find_place()
        return int(port) if is_ours and port.isdigit() and int(port) < 1 << 16 else 0

    def write_port(self, port: int) -> None:
        if port != self.read_port():
            write_atomically(self._root / "port", f"{port} {self._find_place()}\n".encode())

    def _find_place(self) -> str:
        """What a copy of the folder has otherwise, on this machine or another one."""
        machine = _read_text(Path("/etc/machine-id")).strip()
        return f"{self._root.stat().st_ino}-{machine}"

    def read_met(self, network: str) -> tuple[Multiaddr, ...]:
        """Where others were that this peer met, if it was told the same of where to go."""
        first, *lines = _read_text(self._root / "met-peers").splitlines() or [""]
        found = []
        for line in lines if first == network else ():
            with suppress(ValueError):  # damaged
                found.append(parse_multiaddr(line))
        return tuple(one for one in found if one.peer)

    def write_met(self, network: str, addresses: Sequence[Multiaddr]) -> None:
        text = "\n".join([network, *map(str, addresses), ""])
        write_atomically(self._root / "met-peers", text.encode())

    def knows(self, run_id: RunId) -> bool:
        """Whether there is a log of this run here."""
        return any(one.root.name == run_id.hex()[:16] for one in self.known_runs())


def _read_text(path: Path) -> str:
    try:
        return path.read_text()
    except (OSError, ValueError):
        return ""  # missing or damaged: what is in it only helps


def _read_pid(text: bytes) -> int | None:
    digits = text.strip()
    return int(digits) if digits.isdigit() else None


def _read_day(path: Path) -> int | None:
    try:
        return int(path.read_text())
    except (OSError, ValueError):
        return None  # missing or damaged: a new certificate costs a new join, nothing more
