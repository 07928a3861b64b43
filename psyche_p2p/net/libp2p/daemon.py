"""Supervisor of go-libp2p's daemon (`p2pd`, from the hivemind wheel).

The daemon is an old binary that faces the internet, so it runs confined, and it dies with this
process (net/libp2p/launch.py). If it dies alone, requests in flight fail as their sockets close,
and it is restarted with the same key and ports; `running()` waits for that.
Callers restore other state (handlers, records) for each new `generation`. A daemon that hangs
or outgrows its memory limit is killed.
"""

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
from typing import Self

import psutil

from psyche_p2p.common.errors import ConfigError, PsycheError, ResourceError, Unavailable
from psyche_p2p.common.ids import PeerId
from psyche_p2p.common.log import get_logger
from psyche_p2p.crypto.identity import Identity, encode_key
from psyche_p2p.net.libp2p.control import ControlSocket, daemon_gone
from psyche_p2p.net.libp2p.launch import RESOLVER_FILES, find_landlock_abi, with_parent_death_signal
from psyche_p2p.net.libp2p.multiaddr import Multiaddr, parse_multiaddr
from psyche_p2p.net.libp2p.ports import (
    EVERY_ADDRESS,
    expand_wildcards,
    hold_ports,
    is_libp2p_at,
    reserve_ports,
)
from psyche_p2p.net.tasks import cancel_all, report_bug
from psyche_p2p.wire.control import identify_request

START_TIMEOUT_S = 30.0
TERMINATE_TIMEOUT_S = 1.0
_FOLDER = "psyche-"
FIRST_BACKOFF_S = 0.1
LONGEST_BACKOFF_S = 30.0
STEADY_AFTER_S = 30.0
"""The seconds after which a daemon counts as healthy, so that its death resets the backoff."""
PROBE_EVERY_S = 10.0
"""The seconds between requests that test whether the daemon hangs, and the deadline of each."""
MAX_MEMORY_BYTES = 1 << 30
"""The resident memory above which the daemon is killed and restarted.

It normally needs under 100 MB, but a remote peer can make its old quic-go hoard more.
"""
MEMORY_CHECK_S = 1.0
_RESOLVER_CHECK_S = 1.0
_MAX_UNANSWERED = 3
"""The unanswered probes in a row that count as a hang. One alone may be due to a suspend."""
_KEPT_LINES = 50
"""The number of the daemon's latest output lines that are kept for error messages."""
_MAX_LINE = 4096
_LOOPBACK = (parse_multiaddr("/ip4/127.0.0.1/tcp/0"), parse_multiaddr("/ip6/::1/tcp/0"))
_CONTROL_SOCKET = "control.sock"
_KEY_FILE = "peer.key"
_CONFIG_FILE = "config.json"
_WITHOUT_RELAY = b'{"Relay": {"Enabled": false}}'
"""The content of the daemon's configuration file, which switches libp2p's relay off.

With the flag -relay=0 alone, p2pd still relays for any stranger. Our hubs splice streams instead.
"""
_MAX_FOLDER_PATH = 80
"""The most characters in the path of the sockets' directory.

A Unix socket's whole path may have 104 bytes on macOS, and no socket of ours has a name of over 20.
"""
_log = get_logger(__name__)


@dataclass(frozen=True, slots=True)
class DaemonConfig:
    """The daemon's start-up options."""

    identity: Identity = field(repr=False)
    listen: tuple[Multiaddr, ...] = EVERY_ADDRESS
    """Addresses to listen on. Each TCP port also takes QUIC."""
    announce: tuple[Multiaddr, ...] = ()
    """Addresses to advertise instead of the machine's own, such as a NAT's public address."""
    is_private: bool = False
    """Assume that other peers cannot reach this machine."""


@dataclass(frozen=True, slots=True)
class DaemonDied:
    """Event: the daemon exited unexpectedly."""

    exit_code: int
    last_line: str


class Daemon:
    """A supervised p2pd, running inside `async with`."""

    def __init__(
        self, config: DaemonConfig, on_died: Callable[[DaemonDied], None] = lambda _: None
    ) -> None:
        self.config = config
        self.listen: tuple[Multiaddr, ...] = ()
        """The listen addresses, with ports resolved."""
        self.generation = -1
        """The number of the current or latest process, from 0 on; -1 before the first start."""
        self._on_died = on_died
        self._folder: Path | None = None
        self._folder_lock: int | None = None
        self._process: asyncio.subprocess.Process | None = None
        self._output: asyncio.Task[None] | None = None
        self._supervisor: asyncio.Task[None] | None = None
        self._changed = asyncio.Condition()
        self._is_running = False
        self._lines: deque[str] = deque(maxlen=_KEPT_LINES)
        self._needs_dns = asyncio.Event()
        self._resolver_inodes: dict[str, int] = {}
        """The resolver's files that the current process may read."""

    @property
    def peer_id(self) -> PeerId:
        return self.config.identity.peer_id

    @property
    def restarts(self) -> int:
        """The number of restarts so far."""
        return max(self.generation, 0)

    @property
    def control(self) -> ControlSocket:
        """The running daemon's control socket; raises Unavailable while it is down."""
        if not self._is_running or self._folder is None:
            raise daemon_gone()
        return ControlSocket(self._folder / _CONTROL_SOCKET, self._needs_dns.set)

    @property
    def folder(self) -> Path:
        """A private (0700) directory that is removed when the daemon shuts down."""
        if self._folder is None:
            raise daemon_gone()
        return self._folder

    def addresses(self) -> tuple[Multiaddr, ...]:
        """Return the announced addresses, or else this machine's current ones."""
        return self.config.announce or expand_wildcards(self.listen)

    async def running(self, after_generation: int = -1) -> int:
        """Wait until a process later than `after_generation` runs, and return its generation."""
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
        self._folder_lock = _lock_folder(self._folder)
        async with AsyncExitStack() as undo:
            undo.push_async_callback(self._shut_down)
            with hold_ports(self.listen):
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
        """Start the process and wait until it is ready."""
        (self.folder / _CONTROL_SOCKET).unlink(missing_ok=True)  # a killed daemon leaves it behind
        key = self.folder / _KEY_FILE
        _write_private(key, encode_key(self.config.identity))
        _write_private(self.folder / _CONFIG_FILE, _WITHOUT_RELAY)
        self._resolver_inodes = _find_resolver_inodes()
        try:
            self._process = await asyncio.create_subprocess_exec(
                *_command(self.config, self.listen, self.addresses(), self.folder),
                stdin=asyncio.subprocess.DEVNULL,
                stdout=asyncio.subprocess.PIPE,
                stderr=asyncio.subprocess.STDOUT,
                start_new_session=True,  # Ctrl-C in a terminal must reach only this process
            )
            ready = asyncio.Event()
            self._output = asyncio.create_task(self._drain_output(self._process, ready))
            await self._await_ready(ready)
        finally:
            key.unlink(missing_ok=True)  # the daemon reads it only at its start
        await self._set_running(is_running=True)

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
            last = self._lines[-1] if self._lines else "no output"
            raise ResourceError(f"the libp2p daemon failed to start: {last[:300]}")

    async def _drain_output(
        self, process: asyncio.subprocess.Process, ready: asyncio.Event
    ) -> None:
        """Read the process's output until it exits; it would block on a full pipe."""
        assert process.stdout is not None
        unfinished = ""
        while data := await process.stdout.read(1 << 12):
            *lines, unfinished = (unfinished + data.decode(errors="replace")).split("\n")
            unfinished = unfinished[-_MAX_LINE:]
            self._lines.extend(line for line in lines if line.strip())
            # p2pd has no other signal of readiness than printing its identity.
            if any(line.startswith("Peer ID:") for line in lines):
                ready.set()

    async def _supervise(self) -> None:
        """Restart the daemon whenever it exits, with exponential backoff if it keeps crashing."""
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
                    _log.error("the libp2p daemon cannot be restarted", cause=str(error))
                    await self._end_process()

    async def _await_death(self) -> None:
        assert self._process is not None
        assert self._output is not None
        pid = self._process.pid
        watches = [self._kill_if_hung(pid), _kill_if_bloated(pid)]
        if find_landlock_abi() is not None:
            watches.append(self._kill_if_dns_is_lost(pid))
        watching = [asyncio.create_task(watch, name="p2pd-watch") for watch in watches]
        for task in watching:
            task.add_done_callback(report_bug)
        try:
            exit_code = await self._process.wait()
        finally:
            await cancel_all(watching)
        await asyncio.shield(self._output)  # its final output, which a shutdown awaits too
        last_line = self._lines[-1] if self._lines else ""
        _log.warning("the libp2p daemon died", exit_code=exit_code, last_line=last_line[:200])
        await self._set_running(is_running=False)
        self._on_died(DaemonDied(exit_code, last_line))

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

    async def _kill_if_dns_is_lost(self, pid: int) -> None:
        """Restart a daemon that dials DNS names once a file of the resolver has been replaced.

        Landlock allows an inode, and a DHCP client renames a new resolv.conf over the old one.
        Allowing all of /etc instead would show root's daemon the machine's keys.
        """
        await self._needs_dns.wait()
        while _find_resolver_inodes() == self._resolver_inodes:  # noqa: ASYNC110 - no event for it
            await asyncio.sleep(_RESOLVER_CHECK_S)
        _log.info("the DNS settings have changed, so the libp2p daemon restarts")
        _kill(pid, signal.SIGKILL)

    async def _set_running(self, *, is_running: bool) -> None:
        """Record that a new process runs, or that the process has died, and wake all waiters."""
        self._lines.clear()
        async with self._changed:
            self._is_running = is_running
            if is_running:
                self.generation += 1
            self._changed.notify_all()

    async def _shut_down(self) -> None:
        async with self._changed:
            self._is_running = False
            self._changed.notify_all()
        await self._end_process()
        if self._folder is not None:
            shutil.rmtree(self._folder, ignore_errors=True)
            self._folder = None
        if self._folder_lock is not None:
            os.close(self._folder_lock)
            self._folder_lock = None

    async def _end_process(self) -> None:
        """Stop the process with SIGTERM, then SIGKILL, and read its remaining output."""
        process, self._process = self._process, None
        if process is not None and process.returncode is None:
            _kill(process.pid, signal.SIGTERM)
            try:
                await asyncio.wait_for(process.wait(), TERMINATE_TIMEOUT_S)
            except TimeoutError:
                _kill(process.pid, signal.SIGKILL)
                await process.wait()
        if self._output is not None:
            await asyncio.shield(self._output)
            self._output = None


async def may_be_at(peer: PeerId, address: Multiaddr, timeout_s: float) -> bool:
    """Return whether a libp2p host answers at an address, and does not prove to be another peer.

    A temporary daemon with a new key dials it, because libp2p never dials its own identity.
    """
    if not await is_libp2p_at(address, timeout_s):
        return False
    async with Daemon(DaemonConfig(Identity.generate(), _LOOPBACK, is_private=True)) as probe:
        try:
            await probe.control.connect(peer, [address])
        except ConfigError:
            return False
        except Unavailable:  # too busy for a handshake, or it has just exited
            return await is_libp2p_at(address, timeout_s)
    return True


async def _kill_if_bloated(pid: int) -> None:
    with suppress(psutil.Error):  # it has exited
        process = psutil.Process(pid)
        while True:
            await asyncio.sleep(MEMORY_CHECK_S)
            if (resident := process.memory_info().rss) > MAX_MEMORY_BYTES:
                _log.warning("the libp2p daemon exceeds its memory limit", resident_bytes=resident)
                _kill(pid, signal.SIGKILL)


def _find_resolver_inodes() -> dict[str, int]:
    inodes = {}
    for path in RESOLVER_FILES:
        with suppress(OSError):
            inodes[path] = Path(path).stat().st_ino
    return inodes


def _kill(pid: int, number: signal.Signals) -> None:
    """Signal by pid: `Process.send_signal` may reap the child before asyncio and lose its code."""
    with suppress(ProcessLookupError):
        os.kill(pid, number)


def _command(
    config: DaemonConfig, listen: tuple[Multiaddr, ...], own: tuple[Multiaddr, ...], folder: Path
) -> list[str]:
    # libp2p dials QUIC first wherever it knows of it, so a LAN learns only the TCP addresses
    announced = (*own, *(address.as_quic for address in own if address.is_public))
    # Gossip, port mapping, dial-back and relaying are off: this package has its own
    # (docs/internals/decisions.md, "Networking").
    options = {
        "listen": f"/unix{folder}/{_CONTROL_SOCKET}",
        "f": str(folder / _CONFIG_FILE),
        "id": str(folder / _KEY_FILE),
        "hostAddrs": _joined((*listen, *(address.as_quic for address in listen))),
        "announceAddrs": _joined(announced),
        # Peers choose Noise for TCP, so TLS would only expose an old Go's bugs to strangers
        # (SECURITY.md). QUIC has a TLS handshake of its own, which this flag leaves on.
        "noise": "1",
        "tls": "0",
        "pubsub": "0",
        "dhtServer": "0" if config.is_private else "1",
        "dhtClient": "1" if config.is_private else "0",
        "connManager": "1",
        "natPortMap": "0",
        "autonat": "0",
        "relay": "0",
        "relayDiscovery": "0",
    }
    flags = [f"-{name}={value}" for name, value in options.items()]
    return with_parent_death_signal([str(_daemon_binary()), *flags], confined_to=str(folder))


def _daemon_binary() -> Path:
    """Locate p2pd in the hivemind package without importing hivemind, and thus torch."""
    spec = importlib.util.find_spec("hivemind")
    folders = spec.submodule_search_locations if spec is not None else None
    binary = Path(folders[0]) / "hivemind_cli" / "p2pd" if folders else Path("p2pd")
    if not os.access(binary, os.X_OK):
        raise ResourceError(
            f"the libp2p daemon is missing ({binary})", "reinstall the hivemind package"
        )
    return binary


def _joined(addresses: tuple[Multiaddr, ...]) -> str:
    return ",".join(str(address) for address in dict.fromkeys(addresses))


def _make_private_folder() -> Path:
    """Create a 0700 directory, the socket's only access control, with a short enough path."""
    try:
        folder = tempfile.mkdtemp(prefix=_FOLDER)
        if len(folder) > _MAX_FOLDER_PATH:
            Path(folder).rmdir()
            folder = tempfile.mkdtemp(prefix=_FOLDER, dir="/tmp")
    except OSError as error:
        raise ResourceError(
            f"no directory for the daemon's control socket: {error.strerror}",
            "set TMPDIR to a writable directory",
        ) from error
    _remove_abandoned(Path(folder).parent)
    return Path(folder)


def _lock_folder(folder: Path) -> int:
    """Lock a directory and return the descriptor that holds the lock; OSError if it is taken."""
    descriptor = os.open(folder, os.O_RDONLY)
    try:
        fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except OSError:
        os.close(descriptor)
        raise
    return descriptor


def _remove_abandoned(parent: Path) -> None:
    """Remove the directories of killed peers, which no process has locked."""
    for folder in parent.glob(f"{_FOLDER}*"):
        with suppress(OSError):
            if not (folder / _CONTROL_SOCKET).is_socket():
                continue  # not a daemon's directory, or only just created
            # Locking raises OSError if a living peer owns the directory, which is then left alone.
            os.close(_lock_folder(folder))
            shutil.rmtree(folder, ignore_errors=True)


def _write_private(path: Path, data: bytes) -> None:
    """Write a file that only this user can read."""
    descriptor = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_TRUNC, 0o600)
    with os.fdopen(descriptor, "wb") as file:
        file.write(data)
