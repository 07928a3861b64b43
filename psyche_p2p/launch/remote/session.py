"""One connection to one agent: check the installation, copy, start the worker, and watch it."""

from __future__ import annotations

import asyncio
import os
import random
import shlex
import shutil
import signal
import time
from asyncio.subprocess import PIPE, Process
from collections import deque
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import asynccontextmanager, suppress
from dataclasses import replace
from pathlib import Path
from typing import Any

from pydantic import TypeAdapter

from psyche_p2p.common.child import module_command
from psyche_p2p.common.errors import ConfigError, ExitCode, LocalError, PsycheError, Unavailable
from psyche_p2p.common.text import show_bytes
from psyche_p2p.launch.remote import messages, probe
from psyche_p2p.launch.remote.host import HostView
from psyche_p2p.launch.remote.installation import compare_installations, format_apt, format_finder
from psyche_p2p.launch.remote.jobs import Plan
from psyche_p2p.launch.remote.machines import (
    CopyProgress,
    Machine,
    Remote,
    explain_rsync_failure,
    explain_ssh_failure,
)
from psyche_p2p.launch.remote.messages import Message
from psyche_p2p.launch.remote.multiplexing import read_multiplexing
from psyche_p2p.launch.remote.output import WorkerLog, read_lines
from psyche_p2p.launch.remote.snapshot import Snapshot
from psyche_p2p.net.libp2p.launch import with_parent_death_signal
from psyche_p2p.net.tasks import cancel_all

_TUNNEL_PORTS = range(20_000, 32_768)
"""Below the ports that kernels hand out. Each try draws anew: a dead session may hold the last."""
_KEPT_LINES = 200
_MESSAGE_BYTES = 1 << 16
_INDEX_BYTES = 10
"""An agent's longest message is `Wanted`, which needs so much more for each listed file."""
_PROGRESS_S = 5.0
_EXIT_S = 3.0
_INSTALLATION = TypeAdapter(dict[str, str])


class Session:
    """One try to run a machine's worker.

    Args:
        say: Shows a line about this machine.
        log: Receives all that the worker and ssh print.
    """

    def __init__(
        self,
        machine: Machine,
        plan: Plan,
        host: HostView,
        say: Callable[[str], None],
        log: WorkerLog,
        snapshot: Snapshot,
    ) -> None:
        self.output = deque[str](maxlen=_KEPT_LINES)
        self.has_connected = False
        self.has_trained = False
        self.has_finished = False
        self._machine = machine
        self._job = plan.jobs[machine]
        self._selection = plan.selection
        self._python = plan.python
        self._host = host
        self._say = say
        self._log = log
        self._snapshot = snapshot
        self._ssh_options: list[str] = []
        self._tunnel_port = random.choice(_TUNNEL_PORTS) if isinstance(machine, Remote) else None
        self._wanted = asyncio.Queue[messages.Wanted]()
        self._is_silent = False
        self._installation: dict[str, str] = {}
        """What the machine has reported of itself."""

    async def run(self) -> int:
        """Return the worker's exit code. If this is cancelled, the worker leaves first.

        Raises:
            Unavailable: Another try may succeed.
            PsycheError: The user must mend something first.
        """
        limit = _MESSAGE_BYTES + _INDEX_BYTES * len(self._job.listing.files)
        async with _open_process(await self._make_command(), limit=limit) as agent:
            assert agent.stdin is not None
            reading = asyncio.create_task(self._keep_output(agent))
            try:
                if isinstance(self._machine, Remote):
                    await self._compare(agent, self._machine, reading)
                self.has_connected = True
                return await self._converse(agent)
            except (ValueError, IndexError, RecursionError) as error:
                remedy = "install the same psyche-p2p on both machines"
                raise ConfigError("its response cannot be parsed", remedy) from error
            finally:
                agent.stdin.close()
                # The tunnel must stay open while the worker announces that it leaves.
                if self.has_connected and not self._is_silent:
                    await asyncio.wait([reading], timeout=messages.LEAVE_S + _EXIT_S)
                await cancel_all([reading])

    async def _make_command(self) -> list[str]:
        if not isinstance(self._machine, Remote):
            return list(module_command(probe.AGENT))
        assert self._tunnel_port is not None
        launcher = self._host.address
        forward = f"127.0.0.1:{self._tunnel_port}:[{launcher.host}]:{launcher.port}"
        ssh = _find_program("ssh", "openssh-client")
        arguments = self._machine.list_ssh_arguments()
        multiplexing = await read_multiplexing(ssh, arguments)
        self._ssh_options = multiplexing.options
        return multiplexing.format_tunnel(ssh, forward, arguments)

    async def _keep_output(self, agent: Process) -> None:
        async for lines in read_lines(agent.stderr):
            self.output.extend(lines)
            self._log.write(lines)

    async def _compare(self, agent: Process, machine: Remote, reading: asyncio.Task[None]) -> None:
        _write(agent, format_finder(machine, self._python).encode())
        greeting = probe.GREETING.encode()
        while not (line := await self._read_line(agent)).startswith(greeting):
            if not line:
                await asyncio.wait([reading], timeout=_EXIT_S)
                raise explain_ssh_failure(machine, self.output)
        self.has_connected = True
        there = _INSTALLATION.validate_json(line.removeprefix(greeting))
        self._installation = there
        here = probe.read_installation(self._python)
        for warning in compare_installations(machine, here, there):
            self._say(f"warning: {warning}")

    async def _read_line(self, agent: Process) -> bytes:
        """Return the agent's next line, which is empty if the connection is closed or silent."""
        assert agent.stdout is not None
        # Before Python 3.12, `wait_for` can swallow a cancellation.
        reading = asyncio.create_task(agent.stdout.readline())
        try:
            await asyncio.wait([reading], timeout=messages.SILENCE_S)
            self._is_silent = not reading.done()
            return b"" if self._is_silent else reading.result()
        finally:
            reading.cancel()

    async def _converse(self, agent: Process) -> int:
        listening = asyncio.create_task(self._listen(agent))
        tasks: list[asyncio.Task[Any]] = [listening, asyncio.create_task(_beat(agent))]
        tasks.append(asyncio.create_task(self._start_worker(agent)))
        try:
            for task in asyncio.as_completed(tasks):
                await task
                if listening.done():
                    break
            return listening.result()
        finally:
            await cancel_all(tasks)

    async def _listen(self, agent: Process) -> int:
        while (line := await self._read_line(agent)).endswith(b"\n"):
            if line == messages.HEARTBEAT:
                continue
            match messages.decode_message(line):
                case messages.Wanted() as wanted if self._wanted.empty():
                    self._wanted.put_nowait(wanted)
                case messages.Status(text, stage):
                    self.has_trained |= stage == "trains"
                    if stage is not None:  # a script may train again after it has finished
                        self.has_finished = stage == "finished"
                    self._say(text)
                case messages.Failed(cause, remedy, may_pass):
                    raise Unavailable(cause, remedy) if may_pass else LocalError(cause, remedy)
                case messages.Exited(code):
                    return code
        # ssh passes on the agent's own exit code, as after an import that fails there.
        with suppress(asyncio.TimeoutError):
            if await asyncio.wait_for(agent.wait(), _EXIT_S) == ExitCode.BUG:
                return ExitCode.BUG
        raise Unavailable("the connection is lost")

    async def _start_worker(self, agent: Process) -> None:
        await self._provide_files(agent)
        self._say("loading")
        _send(agent, self._host.invite(self._machine.name, self._tunnel_port))

    async def _provide_files(self, agent: Process) -> None:
        job = self._job
        if job.source is not None and self._snapshot.folder is not None:
            job = replace(job, snapshot=str(self._snapshot.folder))
        _send(agent, job)
        wanted = await self._wanted.get()
        listed = list(job.listing.files)
        names = [listed[index] for index in sorted(set(wanted.indices))]
        # In a thread, since heartbeats must go on while a network disk answers for a million files.
        await asyncio.to_thread(self._snapshot.require_unchanged, names)
        if isinstance(self._machine, Remote) and names:
            failure = await self._copy(self._machine, wanted, names)
            # A file may also change while it is sent, which explains a failure best.
            await asyncio.to_thread(self._snapshot.require_unchanged, names)
            if failure is not None:
                raise failure
        _send(agent, messages.Copied())

    async def _copy(
        self, machine: Remote, wanted: messages.Wanted, names: Sequence[str]
    ) -> PsycheError | None:
        """Send files from the snapshot and from the working directory. Return rsync's failure."""
        if wanted.rsync is None:
            install = shlex.quote(format_apt("rsync", self._installation))
            remedy = f"install it, on Debian or Ubuntu with: ssh -t {machine.login} {install}"
            raise ConfigError("it has no rsync", remedy)
        arguments = machine.list_rsync_arguments(wanted.rsync, wanted.folder, self._ssh_options)
        command = with_parent_death_signal([_find_program("rsync", "rsync"), *arguments])
        self._say(f"copying {self._selection.describe(names)}")
        by_source: dict[Path, list[str]] = {}
        for name in names:
            by_source.setdefault(self._snapshot.find_source(name), []).append(name)
        for source, part in by_source.items():
            total_bytes = sum(self._job.listing.files[name][0] for name in part)
            async with _open_process(command, source) as rsync:
                assert rsync.stdin is not None
                # Without the dot, rsync would take a name that begins with # for a comment.
                _write(rsync, b"".join(os.fsencode(f"./{name}\0") for name in part))
                rsync.stdin.close()
                errors, _ = await asyncio.gather(
                    _read_first_errors(rsync), self._show_progress(rsync, total_bytes)
                )
                if code := await rsync.wait():
                    return explain_rsync_failure(code, errors)
        return None

    async def _show_progress(self, rsync: Process, total_bytes: int) -> None:
        progress = CopyProgress()
        began_s = time.monotonic()
        due_s = _PROGRESS_S
        async for lines in read_lines(rsync.stdout):
            for line in lines:
                progress.on_line(line)
            if (elapsed_s := time.monotonic() - began_s) >= due_s:
                due_s = 1.2 * elapsed_s + _PROGRESS_S  # a long copy must not bury the host's lines
                share = f"{show_bytes(progress.done_bytes)} of {show_bytes(total_bytes)}"
                self._say(f"copying: {share}, {show_bytes(progress.done_bytes / elapsed_s)}/s")


def _find_program(name: str, package: str) -> str:
    if (path := shutil.which(name)) is None:
        install = format_apt(package, probe.read_installation())
        remedy = f"install it, on Debian or Ubuntu with: {install}"
        raise ConfigError(f"this machine has no {name}", remedy)
    return path


@asynccontextmanager
async def _open_process(
    command: Sequence[str], cwd: Path | None = None, limit: int = _MESSAGE_BYTES
) -> AsyncIterator[Process]:
    process = await asyncio.create_subprocess_exec(
        *command,
        cwd=cwd,
        stdin=PIPE,
        stdout=PIPE,
        stderr=PIPE,
        limit=limit,
        start_new_session=True,  # Ctrl-C must not close a tunnel before its worker has left
    )
    try:
        yield process
    finally:
        if process.returncode is None:
            # Not `terminate`, which may reap the child behind asyncio's back.
            with suppress(ProcessLookupError, PermissionError):
                os.killpg(process.pid, signal.SIGTERM)
        with suppress(asyncio.TimeoutError):  # ssh's master connection may hold the pipes
            await asyncio.wait_for(process.wait(), _EXIT_S)


async def _read_first_errors(process: Process) -> str:
    kept: list[str] = []
    async for lines in read_lines(process.stderr):
        kept += lines[: _KEPT_LINES - len(kept)]
    return "\n".join(kept)


async def _beat(agent: Process) -> None:
    while True:
        await asyncio.sleep(messages.HEARTBEAT_S)
        _write(agent, messages.HEARTBEAT)


def _send(agent: Process, message: Message) -> None:
    _write(agent, messages.encode_message(message))


def _write(process: Process, data: bytes) -> None:
    assert process.stdin is not None, "piped"
    if not process.stdin.is_closing():
        process.stdin.write(data)
