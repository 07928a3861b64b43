"""Asking several peers, in virtual time. A peer is the number of seconds after which it answers."""

import asyncio
import gc
import math
from typing import Any

import pytest
from lab.virtual.loop import run_virtually

from psyche_p2p.common.errors import Unavailable
from psyche_p2p.net.ask import Answers, ask_peers

HUNG = 10_000


async def answer(peer: int) -> int:
    """Return the time of the call; a negative peer fails instead."""
    called_at_s = round(asyncio.get_running_loop().time())
    await asyncio.sleep(abs(peer))
    if peer < 0:
        raise Unavailable("down")
    return called_at_s


def ask(*peers: int, grace_s: float = math.inf, **options: Any) -> tuple[Answers[int, int], int]:
    """Return the answers and the seconds taken; after a result, the next has `grace_s`."""

    async def play() -> tuple[Answers[int, int], int]:
        answers = await ask_peers(
            peers, answer, lambda so_far: grace_s if so_far.results else math.inf, **options
        )
        assert asyncio.all_tasks() == {asyncio.current_task()}
        return answers, round(asyncio.get_running_loop().time())

    return run_virtually(play())


def test_answers_keep_the_order_of_the_peers() -> None:
    answers, seconds = ask(3, -2, 1, -1)
    assert (list(answers.results), list(answers.errors), seconds) == ([3, 1], [-2, -1], 3)


def test_no_peers_give_no_answers() -> None:
    assert ask() == ask(hedge_s=2) == (Answers({}, {}, []), 0)


@pytest.mark.parametrize(("grace_s", "heard", "seconds"), [(0, [5], 5), (2, [5, 6], 8)])
def test_hung_peer_is_awaited_only_while_patience_lasts(
    grace_s: int, heard: list[int], seconds: int
) -> None:
    answers, taken_s = ask(HUNG, -1, 5, 6, grace_s=grace_s)
    assert (list(answers.results), answers.pending[0], taken_s) == (heard, HUNG, seconds)


def test_call_fails_at_its_deadline() -> None:
    answers, seconds = ask(HUNG, 1, timeout_s=7)
    assert (list(answers.errors), list(answers.results), seconds) == ([HUNG], [1], 7)


@pytest.mark.parametrize(
    ("before", "called_at_s"),
    [((), 0), ((-1,), 1), ((HUNG,), 2), ((HUNG, HUNG + 1), 6), ((HUNG, -1), 7)],
    ids=["first", "after a refusal", "hedge", "hedges back off", "a refusal is no reason to hedge"],
)
def test_hedged_peers_are_called_in_turn(before: tuple[int, ...], called_at_s: int) -> None:
    answers, _ = ask(*before, 1, 0, grace_s=0, hedge_s=2)
    assert answers.results == {1: called_at_s}


def test_bug_is_not_taken_for_an_answer() -> None:
    async def divide(peer: int) -> float:
        return await answer(peer) / peer

    with pytest.raises(ZeroDivisionError):
        run_virtually(ask_peers([HUNG, 0], divide))


async def test_error_of_a_cancelled_call_is_not_logged_as_unretrieved() -> None:
    """A call whose own deadline passes as it is cancelled ends with an error instead."""
    logged: list[object] = []
    asyncio.get_running_loop().set_exception_handler(lambda _, context: logged.append(context))

    async def ask(_peer: str) -> None:
        try:
            await asyncio.Event().wait()
        except asyncio.CancelledError:
            raise Unavailable("no progress") from None

    answers = await ask_peers(["a"], ask, lambda _: 0.01, timeout_s=30)
    assert answers.pending == ["a"]
    await asyncio.sleep(0)  # the loop lets go of the tasks
    gc.collect()
    assert logged == []
