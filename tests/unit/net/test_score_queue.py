"""The queue before a teacher's server keeps it busy, and bounds what one caller can take."""

from __future__ import annotations

import asyncio

import pytest

from psyche_p2p.net.bulk.score_queue import ScoreQueue
from psyche_p2p.net.tasks import cancel_all

pytestmark = pytest.mark.virtual_time
SCORING_S, OWN_WORK_S, LATENCY_S = 0.1, 10.0, 0.05


class Server:
    """A GPU that scores one rollout after another."""

    def __init__(self) -> None:
        self.started = 0
        self._free_s = 0.0

    def start(self, request: bytes) -> asyncio.Future[bytes]:
        loop = asyncio.get_running_loop()
        self.started += 1
        self._free_s = max(self._free_s, loop.time()) + SCORING_S
        job: asyncio.Future[bytes] = loop.create_future()
        loop.call_at(self._free_s, job.set_result, request)
        return job


async def score_batch(queue: ScoreQueue, caller: str, rollouts: int) -> None:
    async def ask() -> None:
        for _ in range(rollouts // 8):
            assert await queue.answer(caller, caller.encode()) == caller.encode()
            await asyncio.sleep(LATENCY_S)

    await asyncio.gather(*(ask() for _ in range(8)))


async def test_server_stays_busy_while_trainers_that_began_together_sample() -> None:
    """Shared evenly, it would idle for 10 s of every 55."""
    server, clock = Server(), asyncio.get_running_loop().time
    queue = ScoreQueue(server.start)

    async def train(caller: str) -> None:
        for _ in range(4):
            await score_batch(queue, caller, 64)
            await asyncio.sleep(OWN_WORK_S)

    began_s = clock()
    await asyncio.gather(*(train(str(number)) for number in range(7)))
    assert server.started * SCORING_S / (clock() - began_s - OWN_WORK_S) > 0.97


async def test_callers_that_never_pause_do_not_starve_another() -> None:
    queue = ScoreQueue(Server().start)
    greedy = [asyncio.create_task(score_batch(queue, name, 10**6)) for name in "abc"]
    await asyncio.sleep(1)
    await asyncio.wait_for(score_batch(queue, "honest", 64), 100)
    await cancel_all(greedy)


async def test_cancelled_calls_add_no_load() -> None:
    server = Server()
    queue = ScoreQueue(server.start)
    for _ in range(10):
        calls = [asyncio.create_task(queue.answer("a", b"")) for _ in range(8)]
        await asyncio.sleep(0.001)
        await cancel_all(calls)
    await asyncio.sleep(10)
    assert server.started == 16
