"""asyncio helpers: reliable cancellation, failure logging, a parallel map and a stall watchdog."""

import asyncio
import math
import threading
from collections.abc import AsyncIterator, Callable, Collection, Coroutine, Sequence
from concurrent.futures import Future
from contextlib import asynccontextmanager
from typing import Any, Self

from psyche_p2p.common.log import get_logger

_CANCEL_AGAIN_S = 0.2
"""The seconds after which a task that is still running is cancelled again."""
_log = get_logger(__name__)


def report_bug(task: asyncio.Task[None]) -> None:
    """Log the exception of a task that should end only by cancellation; a done callback."""
    if not task.cancelled() and (error := task.exception()) is not None:
        _log.error("a background task has ended", task=task.get_name(), bug=repr(error))


def spawn(tasks: set[asyncio.Task[None]], work: Coroutine[Any, Any, None]) -> asyncio.Task[None]:
    """Start a task whose failure is logged. `tasks` keeps it alive, which asyncio would not."""
    task = asyncio.create_task(work)
    tasks.add(task)
    task.add_done_callback(tasks.discard)
    task.add_done_callback(report_bug)
    return task


async def cancel_all(tasks: Collection[asyncio.Future[Any]]) -> None:
    """Cancel tasks, wait until all have ended, and discard their exceptions.

    This is `end_tasks`, except that a task's failure is also marked as retrieved, so that asyncio
    does not log it.
    """
    await end_tasks(tasks)
    await asyncio.gather(*tasks, return_exceptions=True)


async def end_tasks(tasks: Collection[asyncio.Future[Any]]) -> None:
    """Cancel tasks and wait until all have ended, leaving any exception in its task.

    Unlike after `cancel_all`, asyncio logs such an exception unless someone retrieves it. The
    cancellation is repeated, because a library's coroutine can swallow one.
    """
    while alive := [task for task in tasks if not task.done()]:
        for task in alive:
            task.cancel()
        await asyncio.wait(alive, timeout=_CANCEL_AGAIN_S)


def run_in_daemon_thread[ResultT](function: Callable[[], ResultT]) -> asyncio.Future[ResultT]:
    """Start a long blocking call, which neither occupies the loop's threads nor delays an exit."""
    future: Future[ResultT] = Future()

    def work() -> None:
        try:
            future.set_result(function())
        except Exception as error:  # noqa: BLE001 - the caller gets it
            future.set_exception(error)

    future.set_running_or_notify_cancel()
    threading.Thread(target=work, daemon=True).start()
    return asyncio.wrap_future(future)


async def gather_in_threads[ItemT, ResultT](
    function: Callable[[ItemT], ResultT], items: Sequence[ItemT], threads: int
) -> list[ResultT]:
    """Return `function` of each item, in order, computing at most `threads` of them at a time.

    After a failure or a cancellation, this begins no further item and waits for no thread. Each
    item is a job of its own, so the loop's other jobs get a thread in between.
    """
    waiting = enumerate(items)
    results: dict[int, ResultT] = {}

    async def work() -> None:
        for index, item in waiting:
            results[index] = await asyncio.to_thread(function, item)

    workers = [asyncio.create_task(work()) for _ in range(threads)]
    try:
        await asyncio.gather(*workers)
    finally:
        await cancel_all(workers)
    return [results[index] for index in range(len(items))]


class Watchdog:
    """Context manager that raises asyncio.TimeoutError after `limit_s` without a `reset`.

    It uses one timer for a whole stream: a timeout per 1 MiB message would cost more than hashing
    it.
    """

    def __init__(self, limit_s: float) -> None:
        self._limit_s = limit_s
        self._reset_at = 0.0
        self._has_fired = False
        self._timer: asyncio.TimerHandle | None = None
        self._task: asyncio.Task[object] | None = None

    def reset(self) -> None:
        """Record progress and restart the timeout."""
        self._reset_at = asyncio.get_running_loop().time()

    def suspend(self) -> None:
        """Suspend the timeout until the next `reset`."""
        self._reset_at = math.inf

    def __enter__(self) -> Self:
        self._task = asyncio.current_task()
        self.reset()
        self._arm(self._limit_s)
        return self

    def __exit__(self, _type: object, error: BaseException | None, _traceback: object) -> None:
        if self._timer is not None:
            self._timer.cancel()
        # Turn our own cancellation into a timeout; any other passes through.
        if self._has_fired and isinstance(error, asyncio.CancelledError):
            if self._task is not None:
                self._task.uncancel()
            raise TimeoutError(f"no progress for {self._limit_s:g} s") from error

    def _arm(self, delay_s: float) -> None:
        self._timer = asyncio.get_running_loop().call_later(delay_s, self._check)

    def _check(self) -> None:
        """Cancel the watched task if the limit has passed, and otherwise set the timer again.

        `reset` only records a time and leaves the timer alone, so the timer often fires early.
        """
        left_s = self._reset_at + self._limit_s - asyncio.get_running_loop().time()
        if left_s > 0:
            self._arm(min(left_s, self._limit_s))
        elif self._task is not None:
            self._has_fired = True
            self._task.cancel()


class LeasedSlots:
    """A FIFO limit on concurrent downloads.

    A slot is freed after `lease_s` even if its download goes on, so that a stalling source cannot
    block the other downloads.
    """

    def __init__(self, size: int, lease_s: float) -> None:
        self._size = size
        self._slots = asyncio.Semaphore(size)
        self._lease_s = lease_s

    def widen(self, size: int) -> None:
        """Add slots until there are at least `size`."""
        while self._size < size:
            self._size += 1
            self._slots.release()

    @asynccontextmanager
    async def enter(self) -> AsyncIterator[Callable[[], None]]:
        """Wait for a slot, and yield a function that returns it early."""
        await self._slots.acquire()
        is_held = True

        def release() -> None:
            nonlocal is_held
            if is_held:
                is_held = False
                self._slots.release()

        expiry = asyncio.get_running_loop().call_later(self._lease_s, release)
        try:
            yield release
        finally:
            expiry.cancel()
            release()
