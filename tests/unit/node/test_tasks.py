"""`TaskTree` and `finish_unless`: propagation of failures and cancellation."""

import asyncio
from collections.abc import Coroutine
from typing import Any

import pytest

from psyche_p2p.common.errors import StorageError
from psyche_p2p.node.tasks import TaskTree, finish_unless


async def _for_ever(ended: list[str], name: str) -> None:
    try:
        await asyncio.Event().wait()
    finally:
        ended.append(name)


async def _fail() -> None:
    raise StorageError("the disk is gone")


async def test_a_failure_is_raised_and_the_others_end() -> None:
    ended: list[str] = []

    async def scenario() -> None:
        async with TaskTree() as tree:
            tree.start("a", _for_ever(ended, "a"))
            tree.start("b", _for_ever(ended, "b"))
            await asyncio.sleep(0)
            tree.start("c", _fail())
            await tree.wait(asyncio.Event())

    with pytest.raises(StorageError, match="the disk is gone"):
        await scenario()
    assert sorted(ended) == ["a", "b"]


async def test_fail_ends_the_tree() -> None:
    async def scenario() -> None:
        async with TaskTree() as tree:
            asyncio.get_running_loop().call_soon(tree.fail, StorageError("late"))
            await tree.wait(asyncio.Event())

    with pytest.raises(StorageError, match="late"):
        await scenario()


async def test_a_task_that_loses_its_cancellation_is_cancelled_again() -> None:
    async def stubborn() -> None:
        try:
            await asyncio.Event().wait()
        except asyncio.CancelledError:  # what `wait_for` does when both happen at once
            await asyncio.Event().wait()

    async with TaskTree() as tree:
        task = tree.start("stubborn", stubborn())
        await asyncio.sleep(0)
    assert task.cancelled()


async def test_the_event_ends_the_wait_and_tasks_may_end_by_themselves() -> None:
    ended: list[str] = []

    done = asyncio.Event()
    async with TaskTree() as tree:
        tree.start("a", _for_ever(ended, "a"))

        async def finish() -> None:
            done.set()

        tree.start("b", finish())
        await tree.wait(done)
    assert ended == ["a"]


async def test_finish_unless_returns_the_result() -> None:
    assert await finish_unless(asyncio.Event(), asyncio.sleep(0, "result")) == "result"


async def test_finish_unless_cancels_the_work_on_stop() -> None:
    ended, stop = list[str](), asyncio.Event()
    asyncio.get_running_loop().call_soon(stop.set)
    work: Coroutine[Any, Any, object] = _for_ever(ended, "work")
    assert await finish_unless(stop, work) is None
    assert ended == ["work"]


async def test_finish_unless_propagates_failure() -> None:
    with pytest.raises(StorageError, match="the disk is gone"):
        await finish_unless(asyncio.Event(), _fail())


async def test_cancelling_finish_unless_cancels_the_work() -> None:
    ended: list[str] = []

    waiting = asyncio.create_task(finish_unless(asyncio.Event(), _for_ever(ended, "work")))
    await asyncio.sleep(0)
    await asyncio.sleep(0)
    waiting.cancel()
    with pytest.raises(asyncio.CancelledError):
        await waiting
    assert ended == ["work"]
