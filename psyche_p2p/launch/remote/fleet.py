"""All workers of one command: a line for each change, another try after a failure, and the end."""

from __future__ import annotations

import asyncio
import threading
import time
from collections import deque
from collections.abc import Sequence
from dataclasses import dataclass

from typing_extensions import Self

from psyche_p2p.common.errors import (
    ConfigError,
    DiskFull,
    ExitCode,
    PsycheError,
    StorageError,
    Unavailable,
)
from psyche_p2p.common.text import make_printable
from psyche_p2p.launch.remote.host import HostView
from psyche_p2p.launch.remote.jobs import Plan
from psyche_p2p.launch.remote.machines import Device, Machine
from psyche_p2p.launch.remote.output import MAX_LINE_CHARACTERS, LineLimit, WorkerLog
from psyche_p2p.launch.remote.session import Session
from psyche_p2p.launch.remote.snapshot import Snapshot
from psyche_p2p.launch.script.session import say
from psyche_p2p.net.tasks import report_bug

_FIRST_PAUSE_S = 2.0
_LONGEST_PAUSE_S = 30.0
_MOST_CRASHES = 3
_HEALTHY_S = 600.0
"""A worker that has run for so long is forgiven its earlier crashes."""
_LAST_NEWS_S = 3.0
_SAVING_S = 60.0
"""The time after the host's end in which a worker's script may go on saving or evaluating."""
_POLL_S = 0.1
_SHOWN_LINES = 10
_REMEMBERED_LINES = 100
_TRACEBACK = "Traceback (most recent call last):"
_PASSING_CODES = (ExitCode.OK, ExitCode.NETWORK, ExitCode.INTERRUPTED)
"""With these, a worker ends early when it loses its network, or its machine shuts down."""


@dataclass(slots=True)
class Retries:
    """Decides whether a machine is tried again, and when."""

    _pause_s: float = _FIRST_PAUSE_S
    _crashes: int = 0
    _was_reached: bool = False

    def allows_after_error(self, error: PsycheError, *, has_connected: bool) -> bool:
        # A machine that sleeps or boots may lose its name, or refuse a key that it took before.
        is_away = self._was_reached and not has_connected
        self._was_reached |= has_connected
        return is_away or isinstance(error, Unavailable | DiskFull)

    def allows_after_exit(self, code: int, lasted_s: float, *, has_trained: bool) -> bool:
        """A script that fails by itself before its first step would only fail again."""
        self._was_reached = True
        self._crashes = 1 if lasted_s > _HEALTHY_S else self._crashes + 1
        is_refused = code == ExitCode.CONFIG  # such as a worker that the host has excluded
        may_pass = has_trained or code < 0 or code in _PASSING_CODES
        return may_pass and not is_refused and self._crashes < _MOST_CRASHES

    def take_pause_s(self, *, has_trained: bool) -> float:
        pause_s = _FIRST_PAUSE_S if has_trained else self._pause_s
        self._pause_s = min(2 * pause_s, _LONGEST_PAUSE_S)
        return pause_s


def find_last_words(output: Sequence[str]) -> list[str]:
    """Return the lines of a failed worker that say why: our error, a traceback, or the last."""
    lines = list(output)
    last = lines[-_SHOWN_LINES:]
    if errors := [line for line in last if line.startswith("error: ")]:
        return errors
    first = next((index for index, line in enumerate(lines) if _TRACEBACK in line), None)
    return last if first is None else lines[first:]


class _Worker:
    """Keeps one machine in the run."""

    def __init__(self, machine: Machine, plan: Plan, host: HostView) -> None:
        self.session: Session | None = None
        """None between two tries, and after the last."""
        self._machine = machine
        self._plan = plan
        self._host = host
        self._retries = Retries()
        self._limit = LineLimit()
        self._told = deque[str](maxlen=_REMEMBERED_LINES)
        """The lines of the tries that came to nothing: a machine may fail alike all night."""
        self._log = WorkerLog(host.log_folder / f"{machine.name}.log")

    def say(self, line: str) -> None:
        say(make_printable(f"{self._machine.name}: {line}".expandtabs()[:MAX_LINE_CHARACTERS]))

    def _say_if_new(self, line: str) -> None:
        line = line[:MAX_LINE_CHARACTERS]
        if self.session is not None and self.session.has_trained:
            self._told.clear()
        elif line in self._told:
            return
        else:
            self._told.append(line)
        if self._limit.allows(time.monotonic()):
            self.say(line)

    async def keep(self, snapshot: Snapshot) -> None:
        self._log.clear()
        while not self._host.is_finished:
            if (pause_s := await self._try(snapshot)) is None:
                return
            await asyncio.sleep(pause_s)

    async def _try(self, snapshot: Snapshot) -> float | None:
        """Run the worker once, and return the pause before another try, if there is to be one."""
        session = Session(
            self._machine, self._plan, self._host, self._say_if_new, self._log, snapshot
        )
        self.session = session
        began_s = time.monotonic()
        try:
            code = await session.run()
        except PsycheError as error:
            cause = str(error)
            is_again = self._retries.allows_after_error(error, has_connected=session.has_connected)
        else:
            if session.has_finished and not code:
                return None
            if self._host.is_finished and code == ExitCode.NETWORK:
                self.say("is stopped, because the host has finished")
                return None
            for line in find_last_words(session.output) if code > 0 else ():
                if self._limit.allows(time.monotonic()):
                    self.say(line)
            ending = f"signal {-code}" if code < 0 else f"exit code {code}"
            cause = f"it ended with {ending}; its output is in {self._log.path}"
            lasted_s = time.monotonic() - began_s
            is_again = self._retries.allows_after_exit(
                code, lasted_s, has_trained=session.has_trained
            )
        finally:
            self.session = None
        if not is_again or session.has_finished:
            self.say(f"failed: {cause}")
            return None
        self._say_if_new(f"failed, and will be retried: {cause}")
        return self._retries.take_pause_s(has_trained=session.has_trained)


class Fleet:
    """The workers of a host, inside `with`.

    It has a thread of its own, so that heartbeats go on whatever the host computes.
    Leaving the block raises ConfigError if the host was stopped for want of a failed worker.
    """

    def __init__(self, plan: Plan, host: HostView) -> None:
        self._host = host
        self._workers = [_Worker(machine, plan, host) for machine in plan.jobs]
        self._named_machines = 1 + len(plan.jobs)
        has_local_worker = any(isinstance(machine, Device) for machine in plan.jobs)
        self._snapshot = Snapshot(plan.selection, has_local_worker=has_local_worker)
        self._is_ending = False
        self._failure: ConfigError | None = None
        # A second Ctrl-C need not wait for it: agents stop when this process ends.
        self._thread = threading.Thread(target=self._run, name="workers", daemon=True)

    def __enter__(self) -> Self:
        try:
            for name in self._snapshot.take():
                say(f"not copied: {name}, to which a secret has just been written")
        except StorageError as error:
            say(f"cannot start the workers of --on: {error}")
            self._workers = []
        self._thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        try:
            self._is_ending = True
            self._thread.join()
        finally:
            self._snapshot.remove()
        if self._failure is not None:
            raise self._failure

    def _run(self) -> None:
        asyncio.run(self._supervise())

    async def _supervise(self) -> None:
        tasks = [asyncio.create_task(worker.keep(self._snapshot)) for worker in self._workers]
        for task in tasks:
            task.add_done_callback(report_bug)
        while not self._is_ending:
            await asyncio.sleep(_POLL_S)
            self._stop_if_too_few(remaining=sum(not task.done() for task in tasks))
        await asyncio.gather(*map(self._end, self._workers, tasks))

    def _stop_if_too_few(self, remaining: int) -> None:
        """Stop a host whose first step waits for a worker that is not tried again."""
        awaited = self._host.awaited_machines
        if awaited is None or self._failure is not None or self._is_ending:
            return
        named = self._named_machines
        failed = named - 1 - remaining
        # A host that awaits more than it has named expects friends, who can also stand in.
        if named - failed < awaited <= named:
            self._failure = ConfigError(
                f"the first step waits for {awaited} machines, and {failed} of {named} failed",
                "fix the failure above and repeat this, or start with fewer --machines",
            )
            self._host.interrupt()

    async def _end(self, worker: _Worker, task: asyncio.Task[None]) -> None:
        session = worker.session
        if session is not None and self._host.is_finished:
            if session.has_trained or session.has_finished:
                await asyncio.wait([task], timeout=_LAST_NEWS_S)
            if session.has_finished and not task.done():
                worker.say(
                    f"waiting up to {_SAVING_S:.0f} s for it to exit; press Ctrl-C to stop it now"
                )
                await asyncio.wait([task], timeout=_SAVING_S)
        is_running = worker.session is not None and worker.session.has_connected
        task.cancel()
        await asyncio.wait([task])
        if is_running:
            worker.say("is stopped")
