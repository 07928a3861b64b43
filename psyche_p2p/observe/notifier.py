"""`--notify`: which of a peer's events are worth a message in a chat, and their wording.

A chat can have more readers than the run has members. So no message quotes a remedy or an error,
which can contain local paths.
"""

import asyncio
from collections.abc import Callable
from pathlib import Path

from psyche_p2p.common import events
from psyche_p2p.common.clock import Clock
from psyche_p2p.common.errors import ExitCode
from psyche_p2p.observe.event_log import skim_events
from psyche_p2p.observe.run_history import PeerHistory, RunHistory
from psyche_p2p.observe.unchecked import describe_unchecked

HALT_DELAY_S = 60.0
"""A shorter halt, such as a peer's restart, ends before anybody could act on it."""
_LASTING_EVENTS = (
    events.RunFound,
    events.Continued,
    events.Rewound,
    events.Evaluated,
    events.Finished,
)
"""The old events that the message about the result needs."""


class Notifier:
    """A listener that posts a halt, its end, an ejection, the result, and the peer's own failure.

    Args:
        post: Sends a message without blocking.
        event_log: The peer's events from before this process, so that a restart neither repeats
            the result nor forgets a halt.
    """

    def __init__(self, post: Callable[[str], None], event_log: Path, clock: Clock) -> None:
        self._post = post
        self._clock = clock
        self._history = PeerHistory()
        self._halt_timer: asyncio.TimerHandle | None = None
        """Set for as long as a halt lasts, also after the timer has fired."""
        self._halted_name: str | None = None
        """The run whose halt awaits its end. It is a name, since a successor has another id."""
        self._finished_id: str | None = None
        """The last run that this peer has seen finish."""
        self._is_result_due = False
        self._has_seen_progress = False
        self._recall(event_log)

    def _recall(self, event_log: Path) -> None:
        for recorded in skim_events(event_log, _LASTING_EVENTS):
            self._history.on_event(recorded)
            run = self._history.run_history.run
            if run is not None and isinstance(recorded.event, events.Finished):
                self._finished_id = run.run_id
        seen = self._history.run_history
        if seen.run is not None and seen.halt is not None:
            self._halted_name = seen.run.name
        seen.run_stall = None  # this process finds out for itself

    def on_event(self, event: events.Event) -> None:
        """Take the peer's next event. The caller must be on the peer's event loop."""
        # A peer that restarts can apply a block again.
        is_known_ejection = (
            isinstance(event, events.MemberChanged)
            and event.peer in self._history.run_history.ejections
        )
        self._history.on_event(events.Recorded(self._clock.time_ms(), event))
        seen = self._history.run_history
        if seen.run is None:
            return
        self._watch_halt(seen.run, event)
        match event:
            case events.RoundClosed():
                self._has_seen_progress = True
            case events.MemberChanged(what="ejected") if not is_known_ejection:
                self._tell(f"{seen.name_of(event.peer)} was ejected: {event.reason}.")
            case events.Finished() if seen.run.run_id != self._finished_id:
                self._finished_id = seen.run.run_id
                self._has_seen_progress = True
                self._is_result_due = True
            # The review of the last audits follows `Finished`, unless the peer has missed them.
            case events.WorkReviewed() | events.Stopped() if self._is_result_due:
                self._is_result_due = False
                self._tell(_describe_result(seen))
        # A service that fails at every start would otherwise post every 30 s.
        if isinstance(event, events.Stopped) and self._has_seen_progress:
            self._tell_failure(event.exit_code)

    def _watch_halt(self, run: events.RunFound, event: events.Event) -> None:
        if self._history.run_history.halt is not None:
            if self._halt_timer is None:
                loop = asyncio.get_running_loop()
                self._halt_timer = loop.call_later(HALT_DELAY_S, self._tell_halt, run.name)
            return
        if self._halt_timer is not None:
            self._halt_timer.cancel()
            self._halt_timer = None
        # A peer that reconnects forgets its stall, which does not show that the run moves.
        is_withdrawn = isinstance(event, events.Stalled) and not event.cause
        is_moving = is_withdrawn or isinstance(event, events.RoundClosed)
        if is_moving and self._halted_name == run.name:
            self._halted_name = None
            self._tell("The run has resumed.")

    def _tell_halt(self, name: str) -> None:
        halt = self._history.run_history.halt
        assert halt is not None, "the end of a halt cancels its timer"
        self._halted_name = name
        advice = " This peer's log says how to continue." if halt.remedy else ""
        self._tell(f"The run has halted ({halt.cause}).{advice}")

    def _tell_failure(self, exit_code: int) -> None:
        if exit_code in (ExitCode.OK, ExitCode.INTERRUPTED):
            return
        text = f"This peer has failed with exit code {int(exit_code)}, and its log says why."
        if exit_code == ExitCode.INVALID:
            text += " The run's weights may be forged, or contain the updates of a cheater."
        self._tell(text)

    def _tell(self, text: str) -> None:
        """Post a message with its source, because several peers may share one webhook."""
        seen = self._history.run_history
        assert seen.run is not None
        self._post(f"Run {seen.run.name}, as seen by {seen.name_of(self._history.peer)}: {text}")


def _describe_result(seen: RunHistory) -> str:
    units = seen.units
    trained = units.show_trained(seen.rounds_closed, seen.tokens)
    sentences = [f"The run has finished after {trained}."]
    heldout = seen.select_own(seen.stated_heldout)
    if heldout.first is not None and heldout.last is not None:
        points = dict.fromkeys((heldout.first, heldout.last))  # they may be the same
        values = (f"{units.convert_loss(at.loss):.3f} (round {at.round:,})" for at in points)
        sentences.append(f"Held-out {units.measure}: {' to '.join(values)}.")
    # Failed audits come first, so they survive if the message is truncated.
    for caveat in describe_unchecked(seen):
        label = "Warning" if caveat.is_failure else "Not checked"
        sentences.append(f"{label}: {caveat.text}.")
    return " ".join(sentences)
