"""The script's process: the launcher's child, or with `attach` its parent."""

from __future__ import annotations

import asyncio
import os
import signal
import socket
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import TypeAlias

from psyche_p2p.common.awake import keep_awake
from psyche_p2p.launch.launcher.channel import Channel
from psyche_p2p.launch.launcher.interpreter import Interpreter, prepare_injection
from psyche_p2p.launch.script.channel import FINISHED
from psyche_p2p.launch.script.environment import CHANNEL_VARIABLE, JOIN_VARIABLE
from psyche_p2p.launch.script.session import say
from psyche_p2p.net.libp2p.launch import with_parent_death_signal
from psyche_p2p.net.tasks import cancel_all

_ENDING_SIGNALS = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)
_PASSED_SIGNALS = (*_ENDING_SIGNALS, signal.SIGUSR1, signal.SIGUSR2)
OnRequest: TypeAlias = Callable[[bytes], None]


class ChildScript:
    """A script that `psyche-peer launch` runs, with `words` as they would follow `python`."""

    def __init__(
        self, python: Interpreter, words: Sequence[str], variables: Mapping[str, str], home: Path
    ) -> None:
        self.python = python
        self.variables = dict(variables)
        self.channel: Channel | None = None
        self.was_interrupted = False
        self.words = words
        self._home = home
        self._process: asyncio.subprocess.Process | None = None

    async def run(self, on_request: OnRequest) -> int:
        """Run the script once, and return its exit code, which is negative after a signal."""
        injection = prepare_injection(self._home)
        program = injection / "psyche_p2p" / "launch" / "script" / "launch.py"
        shares_terminal = _is_in_foreground()
        ours, theirs = socket.socketpair()
        self.channel = Channel(ours)
        with ours, theirs, keep_awake():
            self._process = await asyncio.create_subprocess_exec(
                *with_parent_death_signal([self.python.executable, str(program), *self.words]),
                env=self._make_environment(injection) | {CHANNEL_VARIABLE: str(theirs.fileno())},
                pass_fds=[theirs.fileno()],
                start_new_session=not shares_terminal,
            )
            theirs.close()
            if self.was_interrupted:
                self.terminate()
            with self._passing_signals(shares_terminal=shares_terminal):
                async for request in self.channel.read_requests():
                    on_request(request)
                return await self._process.wait()

    def terminate(self) -> None:
        """End the script, also if it is only just starting."""
        self.was_interrupted = True
        self._send_signal(signal.SIGTERM)

    def _send_signal(self, number: int) -> None:
        if self._process is not None and self._process.returncode is None:
            # Not `Process.send_signal`, which may reap the child and lose its exit code.
            with suppress(ProcessLookupError):
                os.kill(self._process.pid, number)

    def _make_environment(self, injection: Path) -> dict[str, str]:
        environment = os.environ | self.variables
        environment.pop(JOIN_VARIABLE, None)  # a secret, and trackers record the environment
        paths = (str(injection), environment.get("PYTHONPATH"))
        environment["PYTHONPATH"] = os.pathsep.join(filter(None, paths))
        # An environment that is not activated still needs its own programs, such as ninja.
        programs = str(Path(self.python.executable).parent)
        if programs not in os.get_exec_path():
            environment["PATH"] = os.pathsep.join([programs, *os.get_exec_path()])
        return environment

    @contextmanager
    def _passing_signals(self, *, shares_terminal: bool) -> Iterator[None]:
        """Let the script get each signal once, because a second Ctrl-C skips the checkpoint."""

        def pass_on(number: int) -> None:
            self.was_interrupted |= number in _ENDING_SIGNALS
            if not (shares_terminal and number == signal.SIGINT):
                self._send_signal(number)

        loop = asyncio.get_running_loop()
        # What is ignored, as under nohup, must also be ignored by a restarted script.
        numbers = [each for each in _PASSED_SIGNALS if signal.getsignal(each) != signal.SIG_IGN]
        for number in numbers:
            loop.add_signal_handler(number, pass_on, number)
        try:
            yield
        finally:
            for number in numbers:
                loop.remove_signal_handler(number)


class ParentScript:
    """A notebook or a script that has started this launcher through `attach`."""

    was_interrupted = False

    def __init__(self, connection: socket.socket) -> None:
        self.channel = Channel(connection)

    async def run(self, on_request: OnRequest) -> int:
        """Say that the launcher is ready, and serve the script. Return 0 if it ends in order."""
        ready = asyncio.create_task(self.channel.send({}))
        try:
            async for request in self.channel.read_requests():
                if request == FINISHED:
                    return 0
                on_request(request)
            return 1
        finally:
            await cancel_all([ready])


Script: TypeAlias = ChildScript | ParentScript


def _is_in_foreground() -> bool:
    """Return True if a terminal sends Ctrl-C to this job, whatever is redirected."""
    with suppress(OSError), Path("/dev/tty").open("rb", buffering=0) as terminal:
        return os.tcgetpgrp(terminal.fileno()) == os.getpgrp()
    return False


def end_like_script(code: int) -> int:
    """Return the launcher's exit code for a script's, or die of the same signal."""
    if -code in _ENDING_SIGNALS:  # a shell's loop stops only if its command dies of the signal
        signal.signal(-code, signal.SIG_DFL)
        signal.raise_signal(-code)
    if code < 0:  # a shell would have said so
        say(f"the script has ended with signal {-code} ({signal.strsignal(-code)})")
        return 128 - code
    return code
