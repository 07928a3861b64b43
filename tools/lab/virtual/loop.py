"""Virtual time: one timeline, on which any number of asyncio loops take turns.

A loop stands for a process. It can be suspended or aborted without its cooperation, and time jumps
ahead whenever all loops wait.
"""

import asyncio
import heapq
import itertools
import math
import resource
import selectors
import sys
import threading
from collections import deque
from collections.abc import Callable, Coroutine, Iterator
from contextlib import closing, contextmanager
from functools import partial
from typing import Any

from lab.virtual.processor import Processor

_START_MS = 1_800_000_000_000
_TURN_S = 1e-5
"""The duration of one iteration of a loop, so that time also passes for a task that polls."""
_RESOLUTION_S = 1e-9
_MOST_CALLBACKS = 1000
_POLL_S = 0.1
"""No shorter timer is stretched."""


class Timeline:
    """The `Clock` of all machines, and the queue of everything that is yet to happen."""

    def __init__(self, now_s: float = 0.0) -> None:
        self.now_s = now_s
        self._queue: list[tuple[float, int, Callable[[], object]]] = []
        self._numbers = itertools.count()

    def time_ms(self) -> int:
        return _START_MS + int(1000 * self.now_s)

    def monotonic_s(self) -> float:
        return self.now_s

    def schedule(self, at_s: float, action: Callable[[], object]) -> None:
        """Queue an action. Those of one moment happen in the order in which they were queued."""
        heapq.heappush(self._queue, (at_s, next(self._numbers), action))

    def step(self) -> None:
        """Jump to the next action and perform it."""
        if not self._queue:
            raise RuntimeError("deadlock: all tasks wait, and no timer is set")
        self.now_s, _, action = heapq.heappop(self._queue)
        action()


class VirtualLoop(asyncio.SelectorEventLoop):
    """An event loop without sockets or threads, which runs as its timeline is stepped."""

    # The internals of `asyncio.BaseEventLoop` that a turn uses.
    _ready: deque[asyncio.Handle]
    _scheduled: list[asyncio.TimerHandle]
    _asyncgen_firstiter_hook: Callable[[Any], None]
    _asyncgen_finalizer_hook: Callable[[Any], None]

    def __init__(self, timeline: Timeline) -> None:
        self.may_write = True
        """If False, the kernel refuses this loop's writes to files, as on a full disk."""
        self.stretch: Callable[[str, float], float] | None = None
        """Saves CPU time in long rounds: maps a task's name and a timer's delay to a longer delay.

        With it, a turn also goes on until no callback is ready.
        """
        self.processor = Processor()
        self.suspended_at_s: float | None = None
        self._timeline = timeline
        self._owed_s = 0.0
        self._busy_until_s = 0.0
        self._suspended_s = 0.0
        self._thread_id: int | None = None
        self._next_turn_s = math.inf
        super().__init__(selectors.SelectSelector())
        self.set_task_factory(partial(_NumberedTask, itertools.count()))

    def time(self) -> float:
        """Return the seconds for which this loop was awake, as CLOCK_MONOTONIC counts them."""
        return self._timeline.now_s - self._suspended_s

    def call_soon(self, *arguments: Any, **named: Any) -> asyncio.Handle:  # type: ignore[override]
        self._ask_for_turn(0.0)
        return super().call_soon(*arguments, **named)

    def call_later(self, delay: float, *arguments: Any, **named: Any) -> asyncio.TimerHandle:  # type: ignore[override]
        if self.stretch is not None and delay >= _POLL_S and (task := asyncio.current_task(self)):
            delay = self.stretch(task.get_name(), delay)
        return super().call_later(delay, *arguments, **named)

    def run_in_executor(self, _: Any, func: Callable[..., Any], *args: Any) -> asyncio.Future[Any]:  # type: ignore[override]
        """Run a thread's job in the next turn."""

        async def job() -> Any:
            return func(*args)

        return self.create_task(job())

    def charge(self, cpu_s: float) -> None:
        """Add CPU time to the current turn. The next turn waits until the processor has done it."""
        self._owed_s += cpu_s

    def suspend(self) -> None:
        """Take no more turns until `resume`."""
        self.suspended_at_s = self._timeline.now_s

    def resume(self) -> None:
        assert self.suspended_at_s is not None, "suspended"
        self._suspended_s += self._timeline.now_s - self.suspended_at_s
        self.suspended_at_s = None
        self._ask_for_turn(0.0)

    def close(self) -> None:
        """Abort all tasks. They unwind on a timeline of their own, and cannot write meanwhile."""
        if not self.is_closed():
            self._timeline, self._next_turn_s = Timeline(self._timeline.now_s), math.inf
            self.may_write, self.suspended_at_s = False, None
            self.processor = Processor()
            self._busy_until_s = 0.0
            self.set_exception_handler(lambda *_: None)
            self._ask_for_turn(0.0)
            self._timeline.step()  # a coroutine that has never started cannot unwind
            while tasks := asyncio.all_tasks(self):
                for task in tasks:
                    task.cancel()
                self._timeline.step()
        super().close()

    def _ask_for_turn(self, wait_s: float) -> None:
        at_s = self._timeline.now_s + wait_s + _TURN_S
        if at_s < self._next_turn_s:
            self._next_turn_s = at_s
            self._timeline.schedule(at_s, partial(self._take_turn, at_s))

    def _take_turn(self, at_s: float) -> None:
        if at_s != self._next_turn_s:  # an earlier turn has taken its place
            return
        self._next_turn_s = math.inf
        if self.suspended_at_s is not None or self.is_closed():
            return
        if at_s < self._busy_until_s:
            self._ask_for_turn(self._busy_until_s - at_s)
            return
        if self.may_write:
            self._run_turn()
        else:
            with _refusing_writes():
                self._run_turn()
        if self._owed_s:
            self._busy_until_s = self.processor.run(at_s, self._owed_s)
            self._owed_s = 0.0

    def _run_turn(self) -> None:
        """Do one iteration of `run_forever`, at a fraction of its cost."""
        ready = self._ready
        self._collect_due_timers()
        hooks = sys.get_asyncgen_hooks()
        sys.set_asyncgen_hooks(self._asyncgen_firstiter_hook, self._asyncgen_finalizer_hook)
        self._thread_id = threading.get_ident()
        asyncio._set_running_loop(self)
        try:
            for _ in range(len(ready) if self.stretch is None else _MOST_CALLBACKS):
                if not ready:
                    break
                if not (handle := ready.popleft()).cancelled():
                    handle._run()
        finally:
            asyncio._set_running_loop(None)
            self._thread_id = None
            sys.set_asyncgen_hooks(*hooks)
        if self.stretch is not None:
            self._next_turn_s = math.inf
            self._ask_for_next_turn()

    def _collect_due_timers(self) -> None:
        if self.stretch is None:
            self._ask_for_next_turn()
        else:
            self._next_turn_s = -math.inf  # this turn also runs the callbacks that it adds
        timers = self._scheduled
        until_s = self.time() + _RESOLUTION_S
        while timers and timers[0].when() < until_s:
            self._ready.append(heapq.heappop(timers))

    def _ask_for_next_turn(self) -> None:
        timers = self._scheduled
        while timers and timers[0].cancelled():
            heapq.heappop(timers)
        if self._ready:
            self._ask_for_turn(0.0)
        elif timers:
            self._ask_for_turn(max(0.0, timers[0].when() - self.time()))


def run_virtually[ResultT](work: Coroutine[Any, Any, ResultT]) -> ResultT:
    """Like `asyncio.run`, in virtual time."""
    timeline = Timeline()
    with closing(VirtualLoop(timeline)) as loop:
        task = loop.create_task(work)
        while not task.done():
            timeline.step()
        return task.result()


class _NumberedTask(asyncio.Task[Any]):
    """A task that hashes by its number, so that no set of tasks is ordered by memory address."""

    def __init__(
        self, numbers: Iterator[int], loop: asyncio.AbstractEventLoop, work: Any, **named: Any
    ) -> None:
        self._number = next(numbers)
        super().__init__(work, loop=loop, **named)

    def __hash__(self) -> int:
        return self._number


@contextmanager
def _refusing_writes() -> Iterator[None]:
    soft, hard = resource.getrlimit(resource.RLIMIT_FSIZE)
    resource.setrlimit(resource.RLIMIT_FSIZE, (0, hard))  # Python ignores SIGXFSZ
    try:
        yield
    finally:
        resource.setrlimit(resource.RLIMIT_FSIZE, (soft, hard))
