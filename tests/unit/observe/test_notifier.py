"""Which events become messages, also across a restart of the peer."""

import asyncio
from pathlib import Path

import pytest

from psyche_p2p.common.clock import SystemClock
from psyche_p2p.common.errors import ExitCode
from psyche_p2p.common.events import (
    Evaluated,
    Event,
    Finished,
    MemberChanged,
    PhaseEntered,
    Recorded,
    Stalled,
    Stopped,
    WorkReviewed,
)
from psyche_p2p.node.status.stalls import MOVING
from psyche_p2p.observe.notifier import HALT_DELAY_S, Notifier
from tests.support.observe.run_events import THIRD, resume, round_events, to_lines

pytestmark = pytest.mark.virtual_time

NO_QUORUM = Stalled("no quorum: waiting for bob", "run continue --home /home/anna", "quorum lost")
TOO_FEW = Stalled("waiting for 1 more machine", "")
HALTED = "The run has halted (no quorum: waiting for bob). This peer's log says how to continue."
RESUMED = "The run has resumed."
LONG_S = HALT_DELAY_S + 1


async def play(folder: Path, *steps: Event | float) -> list[str]:
    """Return the messages of one process of a peer. A number lets that many seconds pass."""
    posted: list[str] = []
    log = folder / "events.jsonl"
    notifier = Notifier(posted.append, log, SystemClock())
    for step in (*resume(), *steps):
        if isinstance(step, Event):
            with log.open("ab") as file:
                file.write(to_lines([Recorded(0, step)]))
            notifier.on_event(step)
        else:
            await asyncio.sleep(step)
    return [text.removeprefix("Run a-run, as seen by anna: ") for text in posted]


async def test_only_a_lasting_halt_is_posted_and_only_once(tmp_path: Path) -> None:
    short = (NO_QUORUM, HALT_DELAY_S - 1, MOVING, LONG_S)
    assert await play(tmp_path, *round_events(0), *short) == []
    lasting: list[Event | float] = [NO_QUORUM, LONG_S, TOO_FEW, LONG_S, MOVING, *round_events(1)]
    assert await play(tmp_path, *lasting) == [HALTED, RESUMED]


async def test_wait_for_members_is_a_halt_only_once_training_has_begun(tmp_path: Path) -> None:
    assert await play(tmp_path, TOO_FEW, LONG_S, MOVING) == []
    posted = await play(tmp_path, *round_events(0), TOO_FEW, LONG_S)
    assert posted == ["The run has halted (waiting for 1 more machine)."]


async def test_pause_is_no_halt(tmp_path: Path) -> None:
    pause = (PhaseEntered("PAUSED", 1, 4), Stalled("paused", ""))
    assert await play(tmp_path, *round_events(0), *pause, LONG_S, MOVING) == []


async def test_end_of_a_halt_is_posted_after_a_restart_once_a_round_closes(tmp_path: Path) -> None:
    assert await play(tmp_path, NO_QUORUM, LONG_S) == [HALTED]
    assert await play(tmp_path, LONG_S, NO_QUORUM) == []
    assert await play(tmp_path, *round_events(0), *round_events(1)) == [RESUMED]


async def test_ejection_is_posted_once(tmp_path: Path) -> None:
    ejected = MemberChanged(THIRD, "ejected", "the run's owner banned it")
    posted = await play(tmp_path, MemberChanged(THIRD, "dropped", "late"), ejected, ejected)
    assert posted == ["<b> was ejected: the run's owner banned it."]
    assert await play(tmp_path, ejected) == []


async def test_result_has_the_first_loss_and_the_failed_audits_and_is_posted_once(
    tmp_path: Path,
) -> None:
    await play(tmp_path, Evaluated(0, 0, 5.5))
    review = WorkReviewed("complete", (THIRD,), ("eve",), (0.25,), ("convicted",), ("undo it",))
    end = (Evaluated(1, 0, 4.25), Finished(1), review, Stopped("in order", 0))
    assert await play(tmp_path, *round_events(0), *end) == [
        "The run has finished after 1 round and 1,536 tokens. "
        "Held-out loss: 5.500 (round 0) to 4.250 (round 1). Warning: eve (25.0% of the samples) "
        "was convicted of cheating, and that work is in the run's weights."
    ]
    assert await play(tmp_path, *end) == []


async def test_failure_is_posted_without_its_reason_and_not_at_every_start(tmp_path: Path) -> None:
    failure = Stopped("see /home/anna", ExitCode.INVALID)
    (text,) = await play(tmp_path, *round_events(0), failure)
    assert "exit code 11" in text
    assert "may be forged" in text
    assert "/home" not in text
    assert await play(tmp_path, failure) == []
    assert await play(tmp_path, *round_events(1), Stopped("interrupted", 130)) == []
