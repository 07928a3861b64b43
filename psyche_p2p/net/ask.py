"""Asking several peers the same question, without waiting for the slowest."""

import asyncio
import math
from collections import deque
from collections.abc import Awaitable, Callable, Iterable, Mapping
from dataclasses import dataclass

from psyche_p2p.common.errors import PsycheError, Unavailable
from psyche_p2p.common.log import get_logger
from psyche_p2p.net.tasks import cancel_all

_log = get_logger(__name__)


@dataclass(frozen=True, slots=True)
class Answers[PeerT, ResultT]:
    """The peers that have been asked so far, by outcome. Each field keeps the peers' order."""

    results: dict[PeerT, ResultT]
    errors: dict[PeerT, PsycheError]
    pending: list[PeerT]


async def ask_peers[PeerT, ResultT](
    peers: Iterable[PeerT],
    ask: Callable[[PeerT], Awaitable[ResultT]],
    patience_s: Callable[[Answers[PeerT, ResultT]], float] = lambda _: math.inf,
    *,
    timeout_s: float | None = None,
    hedge_s: float = 0.0,
    backoff: float = 2.0,
) -> Answers[PeerT, ResultT]:
    """Call peers concurrently until all have answered or patience ends, and cancel the rest.

    Args:
        peers: The peers, best first.
        ask: Calls one peer. A PsycheError is that peer's answer; other exceptions propagate.
        patience_s: Maps the answers so far to the seconds to wait for another; 0 if they suffice.
        timeout_s: The deadline of each call, at which it fails with Unavailable.
        hedge_s: 0 calls all peers at once. Otherwise they are called one after another: the next
            when no call is running, or when none has ended for this many seconds (a *hedge*).
        backoff: The factor by which each hedge raises `hedge_s`, since the slow link may be ours.
    """
    waiting = deque(dict.fromkeys(peers))
    calls: dict[PeerT, asyncio.Task[ResultT | PsycheError]] = {}

    def call_next() -> None:
        peer = waiting.popleft()
        calls[peer] = asyncio.create_task(_call(ask, peer, timeout_s))

    try:
        while waiting and not hedge_s:
            call_next()
        while True:
            answers = _collect(calls)
            wait_s = patience_s(answers)
            if wait_s <= 0:
                return answers
            running = [calls[peer] for peer in answers.pending]
            if running and await _wait_for_one(running, hedge_s if waiting else wait_s):
                continue
            # No call is running, or none has answered in time.
            if not waiting:
                return answers
            if running:
                hedge_s *= backoff
            call_next()
    finally:
        await cancel_all(calls.values())


async def _call[PeerT, ResultT](
    ask: Callable[[PeerT], Awaitable[ResultT]], peer: PeerT, timeout_s: float | None
) -> ResultT | PsycheError:
    try:
        async with asyncio.timeout(timeout_s):
            return await ask(peer)
    except PsycheError as error:
        _log.debug("a call to a peer failed", cause=str(error))
        return error
    except TimeoutError:  # `ask` may have a deadline of its own
        return Unavailable("no answer in time")


async def _wait_for_one[ResultT](calls: list[asyncio.Task[ResultT]], wait_s: float) -> bool:
    """Wait until one of the calls ends; return False if none does within `wait_s`."""
    timeout_s = None if wait_s == math.inf else wait_s
    done, _ = await asyncio.wait(calls, timeout=timeout_s, return_when=asyncio.FIRST_COMPLETED)
    return bool(done)


def _collect[PeerT, ResultT](
    calls: Mapping[PeerT, asyncio.Task[ResultT | PsycheError]],
) -> Answers[PeerT, ResultT]:
    answers: Answers[PeerT, ResultT] = Answers({}, {}, [])
    for peer, call in calls.items():
        if not call.done():
            answers.pending.append(peer)
        elif call.cancelled():  # gRPC cancels the calls of a channel that is closed
            answers.errors[peer] = Unavailable("the call was cancelled")
        elif isinstance(outcome := call.result(), PsycheError):
            answers.errors[peer] = outcome
        else:
            answers.results[peer] = outcome
    return answers
