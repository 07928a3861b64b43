"""The script's end of the socket pair to its launcher, and the sessions that use it.

The script sends requests of one byte. The launcher sends one JSON object at a time, with or without
a connected socket, and waits for `RECEIVED`. Its end is `launcher/channel.py`.

This module is imported before the script, so it must load only the standard library.
"""

from __future__ import annotations

import atexit
import json
import os
import socket
import subprocess
import sys
import threading
import time
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any, NoReturn
from weakref import WeakSet

from psyche_p2p.common.child import module_command
from psyche_p2p.common.errors import ConfigError, Unavailable
from psyche_p2p.launch.script.environment import (
    CHANNEL_VARIABLE,
    HOST_OPTIONS_VARIABLE,
    JOIN_VARIABLE,
    LAUNCHER_PYTHON_FILE,
    report_stage,
)
from psyche_p2p.launch.script.session import HostOptions, HostSession, WorkerSession, say

RECEIVED = b"."
CONNECT = b"c"
RESTART = b"r"
FINISHED = b"f"
"""Stands for the exit code 0 where the launcher is the script's child, and so cannot see it."""
ACCEPTED = b"a"
"""The first byte on a connection, for which the worker's launcher waits."""
_MAX_MESSAGE_BYTES = 4096


class _Channel:
    def __init__(self, connection: socket.socket) -> None:
        self._socket = connection
        self._sockets = WeakSet[socket.socket]()
        self._own(connection)
        # A DataLoader's processes would keep the connections open after this one has closed them.
        os.register_at_fork(after_in_child=self.close)

    @property
    def is_open(self) -> bool:
        return self._socket.fileno() >= 0

    def send(self, request: bytes) -> None:
        with suppress(OSError):  # `receive` notices that the launcher is gone
            self._socket.sendall(request)

    def receive(self, timeout_s: float | None = None) -> tuple[Any, socket.socket | None]:
        """Return a message and its socket. Raises OSError at the timeout or the launcher's end."""
        self._socket.settimeout(timeout_s)
        data, descriptors, _, _ = socket.recv_fds(self._socket, _MAX_MESSAGE_BYTES, 1)
        if not data:
            raise ConnectionResetError("the launcher has ended")
        self.send(RECEIVED)
        connection = self._own(socket.socket(fileno=descriptors[0])) if descriptors else None
        return json.loads(data), connection

    def close(self) -> None:
        """Close the channel and all sockets that came through it."""
        for connection in list(self._sockets):
            connection.close()

    def _own(self, connection: socket.socket) -> socket.socket:
        os.set_inheritable(connection.fileno(), False)  # noqa: FBT003
        connection.settimeout(None)
        self._sockets.add(connection)
        return connection


class _Host(HostSession):
    def __init__(self, channel: _Channel, options: HostOptions) -> None:
        super().__init__(options)
        self.channel = channel

    def accept(self, timeout_s: float) -> tuple[str, socket.socket] | None:
        try:
            message, connection = self.channel.receive(timeout_s)
        except TimeoutError:
            return None
        except OSError:
            time.sleep(timeout_s)  # the launcher is gone, and the caller must not spin
            return None
        if connection is None:  # this process has too many open files
            return None
        try:
            connection.sendall(ACCEPTED)
        except OSError:  # the worker has left while it waited
            connection.close()
            return None
        return message["name"], connection


class _Worker(WorkerSession):
    def __init__(self, channel: _Channel) -> None:
        super().__init__()
        self.channel = channel
        self._has_asked = False

    def connect(self) -> socket.socket:
        if not self._has_asked:  # the request of an interrupted notebook cell still stands
            self.channel.send(CONNECT)
            self._has_asked = True
        try:
            message, connection = self.channel.receive()
        except OSError as error:
            raise Unavailable("this worker's launcher has ended", "start it again") from error
        self._has_asked = False
        if connection is None:
            kind = ConfigError if message["is_refused"] else Unavailable
            raise kind(message["error"])
        report_stage("trains")
        return connection

    def restart(self) -> NoReturn:
        if _Process.launcher is not None:
            remedy = "create the model and the trainer again, and attach with the same code"
            raise ConfigError("the host has been restarted", remedy)
        say("the host has been restarted, so this worker's script starts again")
        with suppress(OSError, ValueError):
            sys.stdout.flush()
        self.channel.send(RESTART)
        os._exit(0)  # the script could catch SystemExit, and save a half-trained model


def _spawn_launcher(join: str | None, words: Sequence[str], options: HostOptions) -> _ChildLauncher:
    ours, theirs = socket.socketpair()
    command = [*_find_command(), "launch", f"--channel={theirs.fileno()}", *words]
    if join is None:
        command.append(f"--machines={options.machines}")
        if options.resume:
            command.append("--resume")
    with theirs:
        process = subprocess.Popen(
            [*command, "--", Path(sys.argv[0]).name],
            env=os.environ | {JOIN_VARIABLE: join or ""},
            stdin=subprocess.DEVNULL,
            stderr=subprocess.PIPE,
            text=True,
            pass_fds=[theirs.fileno()],
            start_new_session=True,  # interrupting a cell must not end it
        )
    return _ChildLauncher(process, _Channel(ours), settings=(join, *words))


class _ChildLauncher:
    """A launcher that serves its parent process, and ends with it."""

    def __init__(self, process: subprocess.Popen[str], channel: _Channel, settings: object) -> None:
        self.settings = settings
        self._process = process
        self._channel = channel
        self._printer = threading.Thread(target=self._print_output, daemon=True)
        self._error = "the launcher failed to start"

    def wait_until_ready(self) -> _Channel:
        """Return the channel once the launcher is ready. Raises ConfigError if it fails."""
        self._printer.start()
        atexit.register(self.stop)
        try:
            self._channel.receive()
        except OSError:
            self.stop()
            raise ConfigError(self._error) from None
        return self._channel

    def stop(self) -> None:
        if not hasattr(sys, "last_value"):  # which an uncaught exception sets
            self._channel.send(FINISHED)
        self._channel.close()
        self._process.wait()
        self._printer.join()

    def _print_output(self) -> None:
        """A notebook shows only what is written to its own `sys.stderr`."""
        assert self._process.stderr is not None, "piped"
        with self._process.stderr as lines:
            for line in lines:
                label, _, text = line.rstrip().partition(": ")
                if label.lower() == "error":
                    self._error = text
                else:
                    say(line.rstrip().removeprefix("psyche: "))


def _find_command() -> list[str]:
    """Return the words for `psyche-peer`, which an injected package has in another environment."""
    python, *words = module_command("psyche_p2p.cli")
    note = Path(__file__).parents[3] / LAUNCHER_PYTHON_FILE
    return [note.read_text() if note.exists() else python, *words]


class _Process:
    """What this process has at most one of."""

    session: _Host | _Worker | None = None
    launcher: _ChildLauncher | None = None


def inherit_session() -> HostSession | WorkerSession:
    """Open the session that `psyche-peer launch` has passed to this process."""
    channel = _Channel(socket.socket(fileno=int(os.environ.pop(CHANNEL_VARIABLE))))
    if options := os.environ.pop(HOST_OPTIONS_VARIABLE, None):
        _Process.session = _Host(channel, HostOptions(**json.loads(options)))
    else:
        _Process.session = _Worker(channel)
    return _Process.session


def find_session() -> HostSession | WorkerSession | None:
    """Return this process's session if `psyche-peer launch` has started it."""
    session = _Process.session
    if session is None or _Process.launcher is not None or not session.channel.is_open:
        return None
    return session


def start_session(
    join: str | None, options: HostOptions, launcher_options: Sequence[str]
) -> HostSession | WorkerSession:
    """Start a launcher beside this process, such as a notebook's, or reuse the one that it has."""
    if (launched := find_session()) is not None:
        return launched
    code = join or os.environ.get(JOIN_VARIABLE) or None
    if _Process.launcher is not None and _Process.launcher.settings != (code, *launcher_options):
        _Process.launcher.stop()
    if _Process.session is None or not _Process.session.channel.is_open:
        launcher = _spawn_launcher(code, launcher_options, options)
        channel = launcher.wait_until_ready()
        _Process.launcher = launcher
        _Process.session = _Host(channel, options) if code is None else _Worker(channel)
    elif isinstance(_Process.session, _Host):
        _Process.session.options = options
    return _Process.session
