"""Structured concurrency for a peer: a group of tasks in which the first failure ends all."""

import asyncio
from collections.abc import Coroutine
from typing import Any, Self

from psyche_p2p.net.tasks import end_tasks


class TaskTree:
    """A group of tasks that share one fate. Enter it, then supervise it with `wait`."""

    def __init__(self) -> None:
        self._tasks: set[asyncio.Task[None]] = set()
        self._failed: asyncio.Future[None] | None = None

    async def __aenter__(self) -> Self:
        self._failed = asyncio.get_running_loop().create_future()
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.end()
        if self._failed is not None and self._failed.done() and not self._failed.cancelled():
            self._failed.exception()  # mark as retrieved: `wait` has raised it

    def start(self, name: str, work: Coroutine[Any, Any, None]) -> asyncio.Task[None]:
        """Start a task whose failure fails the tree."""
        task = asyncio.create_task(work, name=name)
        self._tasks.add(task)
        task.add_done_callback(self._on_done)
        return task

    async def end(self) -> None:
        """Cancel all tasks, and wait until they have ended."""
        while self._tasks:  # a task may start another while it is cancelled
            await end_tasks(tuple(self._tasks))
            await asyncio.sleep(0)  # let the done callbacks remove the ended tasks

    def fail(self, error: BaseException) -> None:
        """Fail the tree with `error`, unless it has failed already."""
        if self._failed is not None and not self._failed.done():
            self._failed.set_exception(error)

    async def wait(self, done: asyncio.Event) -> None:
        """Wait until `done` is set, or raise the exception of the first task that fails."""
        assert self._failed is not None, "used outside its context"
        waiting = asyncio.create_task(done.wait())
        either: set[asyncio.Future[Any]] = {waiting, self._failed}
        try:
            await asyncio.wait(either, return_when=asyncio.FIRST_COMPLETED)
        finally:
            waiting.cancel()
        if self._failed.done():
            self._failed.result()

    def _on_done(self, task: asyncio.Task[None]) -> None:
        self._tasks.discard(task)
        error = None if task.cancelled() else task.exception()
        if error is not None:
            self.fail(error)


async def forward(first: asyncio.Event, then: asyncio.Event) -> None:
    """Set `then` once `first` is set."""
    await first.wait()
    then.set()


async def finish_unless[ResultT](
    stop: asyncio.Event, work: Coroutine[Any, Any, ResultT]
) -> ResultT | None:
    """Return the result of `work`, or cancel it and return None if `stop` is set first."""
    working = asyncio.create_task(work)
    stopping = asyncio.create_task(stop.wait())
    try:
        await asyncio.wait((working, stopping), return_when=asyncio.FIRST_COMPLETED)
    finally:
        await end_tasks((working, stopping))
    return None if working.cancelled() else working.result()
