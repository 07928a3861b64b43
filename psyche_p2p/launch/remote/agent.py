"""The program that runs one worker, and ends it as soon as the host is gone.

Without a terminal, sshd sends no signal when a connection ends, and it notices a cut link only
after hours. So the agent listens for the host's heartbeats (`messages.py`). The worker's output
goes to the agent's standard error, and so to the host.
"""

from __future__ import annotations

import asyncio
import os
import queue
import shutil
import signal
import socket
import subprocess
import sys
import threading
import time
from contextlib import closing, suppress
from pathlib import Path

import psutil

from psyche_p2p.common.child import module_command
from psyche_p2p.common.errors import ConfigError, DiskFull, PsycheError, Unavailable
from psyche_p2p.common.files import translate_os_errors, write_atomically
from psyche_p2p.common.text import show_bytes
from psyche_p2p.launch.remote import messages
from psyche_p2p.launch.remote.folder import WorkerFolder
from psyche_p2p.launch.remote.messages import FREE_THE_DISK, Job, Message, Status
from psyche_p2p.launch.script.environment import (
    CODE_FILE_PREFIX,
    OWN_FOLDER_VARIABLE,
    STAGE_FILE_VARIABLE,
)
from psyche_p2p.net.libp2p.launch import with_parent_death_signal
from psyche_p2p.net.libp2p.multiaddr import parse_multiaddr
from psyche_p2p.net.libp2p.ports import is_libp2p_at

_MARK_VARIABLE = "PSYCHE_WORKER_OF"
"""All of a worker's processes inherit it, also those that leave its session or outlive it."""
_POLL_S = 0.1
_FLUSH_S = 2.0
_DIRECT_DIAL_S = 1.5
_TUNNEL_DIAL_S = 10.0
_LEAST_FREE_BYTES = 50_000_000
_READ_BYTES = 1 << 16
_STAGES = {
    "trains": Status("is ready", "trains"),
    "finished": Status("has finished training", "finished"),
}
"""What a script reports through `report_stage`."""


class _HostGone(Exception):
    """The host has closed the connection, or has fallen silent."""


class _Link:
    """The agent's input and output. Threads use them, because both block when a link is cut."""

    def __init__(self) -> None:
        self._incoming = queue.SimpleQueue[bytes | None]()
        self._outgoing = queue.SimpleQueue[bytes | None]()
        self._heard_s = time.monotonic()
        self._writer = threading.Thread(target=self._write, daemon=True)

    def open(self) -> None:
        for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
            signal.signal(number, lambda *_: self._incoming.put(None))
        threading.Thread(target=self._read, daemon=True).start()
        self._writer.start()

    def close(self) -> None:
        self._outgoing.put(None)
        self._writer.join(_FLUSH_S)

    def send(self, message: Message) -> None:
        self._outgoing.put(messages.encode_message(message))

    def poll(self) -> Message | None:
        """Wait a moment for a message. Raises _HostGone."""
        try:
            line = self._incoming.get(timeout=_POLL_S)
        except queue.Empty:
            if time.monotonic() - self._heard_s > messages.SILENCE_S:
                raise _HostGone from None
            return None
        if line is None:
            raise _HostGone
        return messages.decode_message(line)

    def receive(self) -> Message:
        while (message := self.poll()) is None:
            pass
        return message

    def _read(self) -> None:
        line = bytearray()
        with suppress(OSError):
            # Any bytes count as a heartbeat: a long listing may take minutes on a slow link.
            while data := os.read(sys.stdin.fileno(), _READ_BYTES):
                self._heard_s = time.monotonic()
                self._outgoing.put(messages.HEARTBEAT)
                for piece in data.splitlines(keepends=True):
                    line += piece
                    if piece.endswith(b"\n"):
                        if line != messages.HEARTBEAT:
                            self._incoming.put(bytes(line))
                        line.clear()
        self._incoming.put(None)

    def _write(self) -> None:
        with suppress(OSError):
            while data := self._outgoing.get():
                while data:
                    data = data[os.write(sys.stdout.fileno(), data) :]


class _Agent:
    def __init__(self, link: _Link, job: Job) -> None:
        self._link = link
        self._job = job
        self._folder = WorkerFolder(job.folder)
        self._environment = {"PYTHONUNBUFFERED": "1", **os.environ, **job.variables}
        self._environment[_MARK_VARIABLE] = str(self._folder.root)
        self._environment[STAGE_FILE_VARIABLE] = str(self._folder.stage)
        if job.source is not None:
            self._environment[OWN_FOLDER_VARIABLE] = str(self._folder.work)

    def run(self) -> int:
        """Run the worker, and return its exit code. None of its processes outlasts this call."""
        with translate_os_errors("cannot use", self._folder.root):
            self._check_machine()
            self._take_folder()
            self._get_files()
            return self._run_worker()

    def _check_machine(self) -> None:
        for path in self._job.required:
            if not os.access(Path(path).expanduser(), os.F_OK):
                raise ConfigError(
                    f"{path} is outside the working directory, and is not on that machine",
                    "link it into this directory with ln -s, and pass the link's path instead",
                )
        if self._job.needs_gpu:  # without one, a script would train on the CPU in silence
            check = (sys.executable, "-c", "import torch; assert torch.cuda.is_available()")
            if subprocess.call(check, env=self._environment, cwd="/"):
                raise ConfigError("PyTorch cannot find that GPU", "see: psyche-peer doctor")

    def _take_folder(self) -> None:
        if not self._folder.try_lock():
            self._link.send(Status("waiting for an earlier command on that machine to exit"))
            while not self._folder.try_lock():
                self._link.poll()
        self._clean_up()  # after an agent that was killed

    def _get_files(self) -> None:
        folder = self._folder
        job = self._job
        if job.source is None:
            wanted = folder.prepare_copy(job.listing)
            self._require_room(folder.count_needed_bytes(job.listing, wanted))
        else:
            snapshot = None if job.snapshot is None else Path(job.snapshot)
            wanted = folder.link(job.listing, Path(job.source), snapshot)
        self._link.send(messages.Wanted(wanted, str(folder.work), shutil.which("rsync")))
        self._link.receive()  # `Copied`
        if job.source is None:
            folder.confirm_copy(job.listing)

    def _require_room(self, size_bytes: int) -> None:
        free_bytes = shutil.disk_usage(self._folder.root).free
        needed_bytes = size_bytes + _LEAST_FREE_BYTES
        if free_bytes < needed_bytes:
            raise DiskFull(f"its disk has no room for {show_bytes(needed_bytes)}", FREE_THE_DISK)

    def _run_worker(self) -> int:
        folder = self._folder
        command = [*module_command("psyche_p2p.cli"), "launch", f"--home={folder.home}"]
        command.append(f"--join={CODE_FILE_PREFIX}{folder.code}")
        worker = subprocess.Popen(
            with_parent_death_signal([*command, *self._job.arguments]),
            cwd=folder.work,
            env=self._environment | {"PWD": str(folder.work)},
            stdin=subprocess.DEVNULL,
            stdout=sys.stderr,
        )
        try:
            return self._watch(worker)
        finally:
            worker.send_signal(signal.SIGINT)
            with suppress(subprocess.TimeoutExpired):
                worker.wait(messages.LEAVE_S)
            worker.kill()
            worker.wait()
            self._clean_up()

    def _watch(self, worker: subprocess.Popen[bytes]) -> int:
        code = None
        told = None
        while code is None:
            if isinstance(message := self._link.poll(), messages.Invitation):
                self._accept(message)
            self._require_room(0)
            code = worker.poll()  # before the stage, so that the last one is read
            if (stage := self._read_stage(code)) is not None and stage != told:
                self._link.send(stage)
                told = stage
        return code

    def _read_stage(self, exit_code: int | None) -> Status | None:
        if not self._folder.stage.exists():
            return None
        # A second device and a plain loop exit at the training's end, without a report.
        return _STAGES.get("finished" if exit_code == 0 else self._folder.stage.read_text())

    def _accept(self, invitation: messages.Invitation) -> None:
        address = asyncio.run(choose_route(invitation))
        if address == invitation.tunnel:
            self._link.send(
                Status("cannot connect to this machine directly, so its traffic goes through ssh")
            )
        write_atomically(self._folder.code, invitation.codes[address].encode(), mode=0o600)

    def _clean_up(self) -> None:
        for process in psutil.process_iter():
            with suppress(psutil.Error, OSError):
                if process.environ().get(_MARK_VARIABLE) == str(self._folder.root):
                    process.kill()
        self._folder.code.unlink(missing_ok=True)
        self._folder.stage.unlink(missing_ok=True)


async def choose_route(invitation: messages.Invitation) -> str:
    """Return the first direct address at which the host answers, or else the tunnel.

    The worker gets only that one: it would dial all at once, and the tunnel might win.
    """
    direct = [address for address in invitation.codes if address != invitation.tunnel]
    if invitation.tunnel is None:
        return direct[0]
    dials = (is_libp2p_at(parse_multiaddr(address), _DIRECT_DIAL_S) for address in direct)
    for address, has_answered in zip(direct, await asyncio.gather(*dials), strict=True):
        if has_answered:
            return address
    tunnel = parse_multiaddr(invitation.tunnel)
    if await is_libp2p_at(tunnel, _TUNNEL_DIAL_S):
        return invitation.tunnel
    with socket.socket() as trial:
        try:
            trial.bind((tunnel.host, tunnel.port))
        except OSError:
            cause = f"port {tunnel.port} for the ssh tunnel is in use on that machine"
            raise Unavailable(cause, "the next attempt uses another port") from None
    raise ConfigError(
        "it cannot connect to this machine directly, and its sshd forbids forwarding",
        "set AllowTcpForwarding yes in its sshd_config, or connect the two by a VPN",
    )


def _main() -> None:
    with closing(_Link()) as link, suppress(_HostGone):
        link.open()
        job = link.receive()
        assert isinstance(job, Job), "the host has the same protocol"
        try:
            link.send(messages.Exited(_Agent(link, job).run()))
        except PsycheError as error:
            may_pass = isinstance(error, Unavailable | DiskFull)
            link.send(messages.Failed(error.cause, error.remedy, may_pass))


if __name__ == "__main__":
    _main()
