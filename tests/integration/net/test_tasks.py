"""Reliable cancellation of tasks, and of work in threads."""

import asyncio
import threading
from contextlib import suppress

import pytest

from psyche_p2p.net.tasks import cancel_all, gather_in_threads

DEADLINE_S = 30.0


async def test_task_that_swallows_cancellation_is_cancelled_again() -> None:
    """A library's coroutine may swallow a cancellation."""

    async def go_on() -> None:
        with suppress(asyncio.CancelledError):
            await asyncio.Event().wait()
        await asyncio.Event().wait()

    task = asyncio.create_task(go_on())
    await asyncio.sleep(0)
    await asyncio.wait_for(cancel_all([task]), DEADLINE_S)
    assert task.cancelled()


@pytest.mark.parametrize("ending", [asyncio.CancelledError, ZeroDivisionError])
async def test_ended_map_waits_for_no_thread_and_begins_no_item(
    ending: type[BaseException],
) -> None:
    all_running = threading.Barrier(3 + 1, timeout=DEADLINE_S)  # the threads, and this test
    may_finish = threading.Event()
    begun: list[int] = []
    finished: list[int] = []

    def work(item: int) -> None:
        begun.append(item)
        all_running.wait()
        if item == 2 and ending is ZeroDivisionError:
            raise ZeroDivisionError
        may_finish.wait(DEADLINE_S)
        finished.append(item)

    task = asyncio.create_task(gather_in_threads(work, range(20), threads=3))
    await asyncio.to_thread(all_running.wait)
    if ending is asyncio.CancelledError:
        task.cancel()
    with pytest.raises(ending):
        await task
    assert not finished
    may_finish.set()
    await asyncio.get_running_loop().shutdown_default_executor()
    assert sorted(begun) == [0, 1, 2]
