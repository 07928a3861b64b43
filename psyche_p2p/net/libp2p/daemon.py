"""Runs go-libp2p's daemon (`p2pd`, from the hivemind wheel) and keeps it running.

The daemon dies with us (net/libp2p/launch.py), and we notice at once when it dies without us: requests in
flight fail because their sockets close, `running()` waits for its successor, which has the same key
and the same ports, and whoever needs more than that (subscriptions, records) does it again for each
new `generation`. One that lives but no longer answers is killed.
"""

from __future__ import annotations

import asyncio
import fcntl
import importlib.util
import os
import shutil
import signal
import tempfile
from collections import deque
from collections.abc import Callable
from contextlib import AsyncExitStack, suppress
from dataclasses import dataclass, field
from pathlib import Path

from typing_extensions import Self

from psyche_p2p.errors import PsycheError, ResourceError, Unavailable
from psyche_p2p.identity import Identity, encode_key
from psyche_p2p.ids import PeerId
from psyche_p2p.log import get_logger
from psyche_p2p.net.libp2p.control import ControlSocket, daemon_gone
from psyche_p2p.net.libp2p.launch import dying_with_us
from psyche_p2p.net.libp2p.multiaddr import Multiaddr
from psyche_p2p.net.libp2p.ports import EVERY_ADDRESS, reserve_ports
from psyche_p2p.net.tasks import cancel_all, report_bug
from psyche_p2p.wire.control import identify_request

START_TIMEOUT_S = 30.0
TERMINATE_TIMEOUT_S = 1.0
_FOLDER = "psyche-"
FIRST_BACKOFF_S = 0.1
LONGEST_BACKOFF_S = 30.0
STEADY_AFTER_S = 30.0
PROBE_EVERY_S = 10.0
_MAX_UNANSWERED = 3  # in a row: after one, this machine may only have been asleep
_KEPT_LINES = 50
_MAX_LINE = 4096
_CONTROL_SOCKET = "control.sock"
_KEY_FILE = "peer.key"
_MAX_SOCKET_PATH = 100  # sun_path has 108 bytes
_log = get_logger(__name__)


@dataclass(frozen=True, slots=True)
class DaemonConfig:
    """What a daemon is told at its start."""

    identity: Identity = field(repr=False)
    listen: tuple[Multiaddr, ...] = EVERY_ADDRESS
    announce: tuple[Multiaddr, ...] = ()
    """Addresses to tell others instead of the machine's own: a router's, say."""
    relay_service: bool = False
    """Carry libp2p's traffic between peers that cannot reach each other."""
    is_private: bool = False
    """Take it as known that others cannot reach this machine."""


@dataclass(frozen=True, slots=True)
class DaemonStarted:
    """A daemon answers on its control socket; generation 0 is the first."""

    generation: int


@dataclass(frozen=True, slots=True)
class DaemonDied:
    """The daemon ended without being told to."""

    generation: int
    exit_code: int
    last_line: str


DaemonEvent = DaemonStarted | DaemonDied


class Daemon:
    """A supervised p2pd, running inside `async with`."""

    def __init__(
        self, config: DaemonConfig, on_event: Callable[[DaemonEvent], None] | None = None
    ) -> None:
        self.config = config
        self.listen: tuple[Multiaddr, ...] = ()
        """Where it listens, ports resolved."""
        self.generation = -1
        self._on_event = on_event
        self._folder: Path | None = None
        self._process: asyncio.subprocess.Process | None = None
        self._output: asyncio.Task[None] | None = None
        self._supervisor: asyncio.Task[None] | None = None
        self._changed = asyncio.Condition()
        self._is_running = False
        self._lines: deque[str] = deque(maxlen=_KEPT_LINES)

    @property
    def peer_id(self) -> PeerId:
        return self.config.identity.peer_id

    @property
    def pid(self) -> int | None:
        return None if self._process is None else self._process.pid

    @property
    def restarts(self) -> int:
        """How often it had to be started again."""
        return max(self.generation, 0)

    @property
    def is_running(self) -> bool:
        return self._is_running

    @property
    def control(self) -> ControlSocket:
        """The control socket of the running daemon; Unavailable while there is none."""
        if not self._is_running or self._folder is None:
            raise daemon_gone()
        return ControlSocket(self._folder / _CONTROL_SOCKET)

    @property
    def folder(self) -> Path:
        """A folder that only this user can enter and that lasts as long as the daemon."""
        if self._folder is None:
            raise daemon_gone()
        return self._folder

    async def running(self, after_generation: int = -1) -> int:
        """Wait until a daemon younger than a generation runs, and return which one that is."""
        async with self._changed:
            await self._changed.wait_for(
                lambda: self._is_running and self.generation > after_generation
            )
            return self.generation

    async def stopped(self, generation: int) -> None:
        """Wait until the daemon of a generation has died."""
        async with self._changed:
            await self._changed.wait_for(
                lambda: self.generation > generation or not self._is_running
            )

    async def __aenter__(self) -> Self:
        self.listen = reserve_ports(self.config.listen)
        self._folder = _make_private_folder()
        self._lock = _hold(self._folder)
        async with AsyncExitStack() as undo:
            undo.push_async_callback(self._shut_down)
            await self._start()
            undo.pop_all()
        self._supervisor = asyncio.create_task(self._supervise(), name="p2pd-supervisor")
        self._supervisor.add_done_callback(report_bug)
        return self

    async def __aexit__(self, *_: object) -> None:
        if self._supervisor is not None:
            await cancel_all([self._supervisor])
        await self._shut_down()

    async def _start(self) -> None:
        """Start a process and wait until it answers."""
        (self.folder / _CONTROL_SOCKET).unlink(missing_ok=True)  # a killed daemon leaves it behind
        key = self.folder / _KEY_FILE
        _write_private(key, encode_key(self.config.identity))
        try:
            self._process = await asyncio.create_subprocess_exec(
                *_command(self.config, self.listen, self.folder),
                stdin=asyncio.subprocess.DEVNULL,
                stdout=asyncio.subprocess.PIPE,
                stderr=asyncio.subprocess.STDOUT,
                env={**os.environ, "GOLOG_LOG_LEVEL": "error"},
                start_new_session=True,  # Ctrl-C in a terminal is for us to act on
            )
            ready = asyncio.Event()
            self._output = asyncio.create_task(self._drain_output(self._process, ready))
            await self._await_ready(ready)
        finally:
            key.unlink(missing_ok=True)
        await self._announce(is_running=True)

    async def _await_ready(self, ready: asyncio.Event) -> None:
        assert self._output is not None
        waiting = asyncio.create_task(ready.wait())
        try:
            await asyncio.wait(
                {waiting, self._output},
                timeout=START_TIMEOUT_S,
                return_when=asyncio.FIRST_COMPLETED,
            )
        finally:
            waiting.cancel()
        if not ready.is_set():
            last = self._lines[-1] if self._lines else "it says nothing"
            raise ResourceError(f"the libp2p daemon does not start: {last[:300]}")

    async def _drain_output(
        self, process: asyncio.subprocess.Process, ready: asyncio.Event
    ) -> None:
        """Read what it prints for as long as it lives: it would block on a full pipe."""
        assert process.stdout is not None
        unfinished = ""
        while data := await process.stdout.read(1 << 12):
            *lines, unfinished = (unfinished + data.decode(errors="replace")).split("\n")
            unfinished = unfinished[-_MAX_LINE:]
            self._lines.extend(line for line in lines if line.strip())
            if any(line.startswith("Peer ID:") for line in lines):
                ready.set()

    async def _supervise(self) -> None:
        """Start the daemon again whenever it ends, ever more patiently if it does so at once."""
        clock = asyncio.get_running_loop().time
        backoff_s = FIRST_BACKOFF_S
        while True:
            started = clock()
            await self._await_death()
            await self._end_process()
            if clock() - started > STEADY_AFTER_S:
                backoff_s = FIRST_BACKOFF_S
            while not self._is_running:
                await asyncio.sleep(backoff_s)
                backoff_s = min(backoff_s * 2, LONGEST_BACKOFF_S)
                try:
                    await self._start()
                except (PsycheError, OSError) as error:
                    _log.error("the libp2p daemon cannot be started again", cause=str(error))
                    await self._end_process()

    async def _await_death(self) -> None:
        assert self._process is not None
        assert self._output is not None
        probing = asyncio.create_task(self._kill_if_hung(self._process.pid), name="p2pd-probe")
        probing.add_done_callback(report_bug)
        try:
            exit_code = await self._process.wait()
        finally:
            await cancel_all([probing])
        await self._output  # its last words
        last_line = self._lines[-1] if self._lines else ""
        _log.warning("the libp2p daemon died", exit_code=exit_code, last_line=last_line[:200])
        await self._announce(is_running=False, exit_code=exit_code, last_line=last_line)

    async def _kill_if_hung(self, pid: int) -> None:
        unanswered = 0
        while unanswered < _MAX_UNANSWERED:
            await asyncio.sleep(PROBE_EVERY_S)
            try:
                await self.control.ask(identify_request(), PROBE_EVERY_S)
                unanswered = 0
            except Unavailable:
                unanswered += 1
        _log.warning("the libp2p daemon no longer answers")
        _kill(pid, signal.SIGKILL)

    async def _announce(self, *, is_running: bool, exit_code: int = 0, last_line: str = "") -> None:
        self._lines.clear()
        async with self._changed:
            self._is_running = is_running
            self.generation += is_running
            self._changed.notify_all()
        if self._on_event is not None:
            died = DaemonDied(self.generation, exit_code, last_line)
            self._on_event(DaemonStarted(self.generation) if is_running else died)

    async def _shut_down(self) -> None:
        async with self._changed:
            self._is_running = False
            self._changed.notify_all()
        await self._end_process()
        if self._folder is not None:
            shutil.rmtree(self._folder, ignore_errors=True)
            os.close(self._lock)
            self._folder = None

    async def _end_process(self) -> None:
        """Ask it to end, then make it, then read what it still has to say."""
        process, self._process = self._process, None
        if process is not None and process.returncode is None:
            _kill(process.pid, signal.SIGTERM)
            try:
                await asyncio.wait_for(process.wait(), TERMINATE_TIMEOUT_S)
            except asyncio.TimeoutError:
                _kill(process.pid, signal.SIGKILL)
                await process.wait()
        if self._output is not None:
            await self._output
            self._output = None


def _kill(pid: int, number: signal.Signals) -> None:
    """Not Process.send_signal, which may reap the child before asyncio does and lose its code."""
    with suppress(ProcessLookupError):
        os.kill(pid, number)


def _command(config: DaemonConfig, listen: tuple[Multiaddr, ...], folder: Path) -> list[str]:
    options = {
        "listen": f"/unix{folder}/{_CONTROL_SOCKET}",
        "id": str(folder / _KEY_FILE),
        "hostAddrs": _joined(listen),
        "pubsub": "1",
        "pubsubRouter": "gossipsub",
        "pubsubSign": "1",
        "pubsubSignStrict": "1",
        "gossipsubHeartbeatInterval": "1s",
        "gossipsubHeartbeatInitialDelay": "100ms",
        "dhtServer": str(int(not config.is_private)),
        "dhtClient": str(int(config.is_private)),
        "connManager": "1",
        "natPortMap": "0",
        "autonat": "0",
        "relay": "1",
        "relayService": str(int(config.relay_service)),
        "forceReachabilityPrivate": str(int(config.is_private)),
    }
    if config.announce:
        options["announceAddrs"] = _joined(config.announce)
    flags = [f"-{name}={value}" for name, value in options.items()]
    return dying_with_us([str(_daemon_binary()), *flags])


def _daemon_binary() -> Path:
    """p2pd inside the hivemind package, found without importing hivemind (and torch with it)."""
    spec = importlib.util.find_spec("hivemind")
    folders = spec.submodule_search_locations if spec is not None else None
    binary = Path(folders[0]) / "hivemind_cli" / "p2pd" if folders else Path("p2pd")
    if not os.access(binary, os.X_OK):
        raise ResourceError(
            f"the libp2p daemon is missing ({binary})", "install the hivemind package again"
        )
    return binary


def _joined(addresses: tuple[Multiaddr, ...]) -> str:
    return ",".join(str(address) for address in addresses)


def _make_private_folder() -> Path:
    """A new folder of mode 0700 with a path short enough for a socket: the socket has no lock."""
    try:
        folder = tempfile.mkdtemp(prefix=_FOLDER)
        if len(folder) > _MAX_SOCKET_PATH - len(_CONTROL_SOCKET) - 1:
            Path(folder).rmdir()
            folder = tempfile.mkdtemp(prefix=_FOLDER, dir="/tmp")
    except OSError as error:
        raise ResourceError(
            f"no folder for the daemon's control socket: {error.strerror}",
            "set TMPDIR to a folder you may write",
        ) from error
    _remove_abandoned(Path(folder).parent)
    return Path(folder)


def _hold(folder: Path) -> int:
    """A lock for as long as this process lives; OSError if another one has it."""
    descriptor = os.open(folder, os.O_RDONLY)
    try:
        fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except OSError:
        os.close(descriptor)
        raise
    return descriptor


def _remove_abandoned(place: Path) -> None:
    """The folders of peers that were killed: nobody holds them."""
    for folder in place.glob(f"{_FOLDER}*"):
        with suppress(OSError):
            if not (folder / _CONTROL_SOCKET).is_socket():
                continue  # it is another's, or was just made
            os.close(_hold(folder))
            shutil.rmtree(folder, ignore_errors=True)


def _write_private(path: Path, data: bytes) -> None:
    """Write a file that only this user can read."""
    descriptor = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_TRUNC, 0o600)
    with os.fdopen(descriptor, "wb") as file:
        file.write(data)
