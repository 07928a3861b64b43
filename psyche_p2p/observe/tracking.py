"""`--track`: a run's curves in the tracker where people keep their other runs.

Trackers are other people's programs, which may ask for a login, wait for a network or fail. So
their calls are made in a thread, and what goes wrong there costs the curves and nothing else.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterable, Mapping
from itertools import takewhile
from pathlib import Path
from queue import SimpleQueue
from typing import Any, Protocol

from typing_extensions import Self

from psyche_p2p.clock import SystemClock
from psyche_p2p.errors import require_library
from psyche_p2p.events import (
    DeviceMemoryMeasured,
    DistillStatsMeasured,
    Evaluated,
    Event,
    ExpertLoadMeasured,
    Recorded,
    RolloutStatsMeasured,
    RoundClosed,
)
from psyche_p2p.log import get_logger
from psyche_p2p.observe.run_history import PeerHistory

PROJECT = "psyche-p2p"
_GOODBYE_S = 20.0
_log = get_logger(__name__)


class Tracker(Protocol):
    """A run in somebody's tracker, which goes on if it was begun before."""

    def write(self, values: Mapping[str, float], step: int) -> None: ...

    def close(self) -> None: ...


class _Wandb:
    """wandb, and trackio, which has the same functions."""

    def __init__(self, library: Any, **begin: Any) -> None:
        self._library = library
        library.init(project=PROJECT, resume="allow", **begin)

    def write(self, values: Mapping[str, float], step: int) -> None:
        self._library.log(dict(values), step=step)

    def close(self) -> None:
        self._library.finish()


class _Tensorboard:
    """Files that `tensorboard --logdir` shows; torch is not needed for them."""

    def __init__(self, library: Any, folder: Path) -> None:
        self._writer = library.Writer(str(folder))

    def write(self, values: Mapping[str, float], step: int) -> None:
        for name, value in values.items():
            self._writer.add_scalar(name, value, step)
        self._writer.flush()

    def close(self) -> None:
        self._writer.close()


def find_tracker(name: str, folder: Path) -> Callable[[str], Tracker]:
    """Begins a run of a name in a tracker; ResourceError if its library is not installed."""
    module = "tensorboard.summary" if name == "tensorboard" else name
    library = require_library(module, name, f"--track {name}")
    match name:
        case "tensorboard":
            return lambda run: _Tensorboard(library, folder / "tensorboard" / run)
        case "trackio":
            return lambda run: _Wandb(library, name=run)
        case _:
            return lambda run: _Wandb(library, name=run, id=run, dir=str(folder))


class Tracking:
    """Writes what a peer's events come to while it is entered."""

    def __init__(
        self,
        begin: Callable[[str], Tracker],
        past: Iterable[Recorded] = (),
    ) -> None:
        """`past` is what the peer did before, whose sums go on."""
        self._begin = begin
        self._clock = SystemClock()
        self._past, self._began_ms = past, self._clock.time_ms()
        self._events: SimpleQueue[Recorded | None] = SimpleQueue()
        self._has_failed = False
        self._thread = threading.Thread(target=self._work, name="tracking", daemon=True)

    def on_event(self, event: Event) -> None:
        """Returns at once."""
        if not self._has_failed:
            self._events.put(Recorded(self._clock.time_ms(), event))

    def __enter__(self) -> Self:
        self._thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._events.put(None)
        self._thread.join(_GOODBYE_S)

    def _work(self) -> None:
        try:
            self._write_all()
        except Exception as error:  # noqa: BLE001 -- whatever a tracker raises, the peer goes on
            reason = (str(error).strip() or type(error).__name__).splitlines()[0]
            self._has_failed = True
            _log.warning("nothing is tracked any more", reason=reason[:200])

    def _write_all(self) -> None:
        chronicle, tracker = PeerHistory(), None
        for before in takewhile(lambda one: one.time_ms < self._began_ms, self._past):
            chronicle.on_event(before)
        while (recorded := self._events.get()) is not None:
            chronicle.on_event(recorded)
            found = find_values(chronicle, recorded.event)
            if found:
                tracker = tracker or self._begin(_name_run(chronicle))
                tracker.write(found, chronicle.course.rounds_closed)
        if tracker is not None:
            tracker.close()


def find_values(chronicle: PeerHistory, event: Event) -> dict[str, float]:
    """What an event adds to the curves."""
    match event:
        case Evaluated():
            return {f"heldout_loss/tier{event.tier}": event.loss}
        case ExpertLoadMeasured():
            return {f"expert_load/{10 * tenth}%": load for tenth, load in enumerate(event.loads)}
        case DeviceMemoryMeasured():
            return {"free_memory_gb": event.free_bytes / 1e9}
        case DistillStatsMeasured():
            return {"teacher_divergence": event.kd_raw}
        case RolloutStatsMeasured():
            values = {"answers_whole": event.whole}
            by_mode = zip(event.modes, event.replies, event.lengths, strict=False)
            for mode, replies, length in by_mode:
                values |= {f"answers/{mode}": replies, f"answer_tokens/{mode}": length}
            return values
        case RoundClosed():
            return _sum_up(chronicle, event)
    return {}


def _sum_up(chronicle: PeerHistory, event: RoundClosed) -> dict[str, float]:
    course = chronicle.course
    values = {
        "tokens": course.tokens,
        "trainers": event.accepted,
        "sent_mb": chronicle.sent.total / 1e6,
        "received_mb": chronicle.received.total / 1e6,
    }
    if course.standing is not None:
        values["tokens_per_second"] = sum(course.standing.tokens_per_s)
    newest = course.loss.last
    return values | ({"loss": newest.loss} if newest is not None else {})


def _name_run(chronicle: PeerHistory) -> str:
    """The same after a restart, and another for each peer."""
    run, started = chronicle.course.run, chronicle.started
    parts = (run and f"{run.name}-{run.run_id[:8]}", started and started.peer[-6:])
    return "-".join(part for part in parts if part)
