"""What a peer's command does on SIGHUP, which a closed terminal or ssh connection sends."""

import asyncio
import signal
from collections.abc import Iterator

import pytest

from psyche_p2p.cli.network import handle_hang_up, run_with_graceful_stop


@pytest.fixture(autouse=True)
def _fail_in_place_of_dying(capfd: pytest.CaptureFixture[str]) -> Iterator[None]:
    """`capfd` sends the output to files, which a hang-up leaves alone."""
    before = signal.signal(signal.SIGHUP, lambda *_: pytest.fail("the process would have died"))
    yield
    signal.signal(signal.SIGHUP, before)


async def leave_slowly(stop: asyncio.Event, *later: signal.Signals) -> str:
    signal.raise_signal(signal.SIGHUP)
    await stop.wait()
    for number in later:
        signal.raise_signal(number)
        for _ in range(10):  # the loop takes a few turns to deliver a signal
            await asyncio.sleep(0)
    return "left"


@pytest.mark.parametrize("second", [signal.SIGHUP, signal.SIGTERM])
async def test_hang_up_leaves_gracefully_and_is_no_second_interrupt(second: signal.Signals) -> None:
    assert await run_with_graceful_stop(lambda stop: leave_slowly(stop, second)) == "left"


async def test_two_interrupts_after_a_hang_up_still_cancel() -> None:
    twice = (signal.SIGTERM, signal.SIGTERM)
    with pytest.raises(asyncio.CancelledError):
        await run_with_graceful_stop(lambda stop: leave_slowly(stop, *twice))


async def test_hang_up_during_the_export_is_ignored() -> None:
    with handle_hang_up():
        await run_with_graceful_stop(leave_slowly)
        signal.raise_signal(signal.SIGHUP)


def test_nohup_keeps_its_effect() -> None:
    signal.signal(signal.SIGHUP, signal.SIG_IGN)
    with handle_hang_up(lambda: pytest.fail("the peer would have left")):
        signal.raise_signal(signal.SIGHUP)
