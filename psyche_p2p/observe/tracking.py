"""`--track`: log a run's curves to wandb, trackio or TensorBoard.

A tracker may prompt for a login, block on the network or fail, so it runs in its own thread and its
errors only end the tracking.
"""

import threading
from collections.abc import Callable, Iterable, Mapping
from itertools import takewhile
from pathlib import Path
from queue import SimpleQueue
from typing import Any, Protocol, Self

from psyche_p2p.common.clock import SystemClock
from psyche_p2p.common.errors import require_library
from psyche_p2p.common.events import (
    Evaluated,
    Event,
    Metrics,
    Recorded,
    RoundClosed,
)
from psyche_p2p.common.log import get_logger
from psyche_p2p.observe.metrics import measure_heldout, measure_network, measure_run
from psyche_p2p.observe.run_history import PeerHistory

PROJECT = "psyche-p2p"
_CLOSE_TIMEOUT_S = 20.0
_log = get_logger(__name__)


class Tracker(Protocol):
    """A run in an experiment tracker, resumed if it already exists."""

    def write(self, values: Mapping[str, float], step: int) -> None: ...

    def close(self) -> None: ...


class _Wandb:
    """An adapter for wandb, and for trackio, which has the same API."""

    def __init__(self, module_api: Any, **begin: Any) -> None:
        self._api = module_api
        module_api.init(project=PROJECT, resume="allow", **begin)

    def write(self, values: Mapping[str, float], step: int) -> None:
        self._api.log(dict(values), step=step)

    def close(self) -> None:
        self._api.finish()


class _Tensorboard:
    """A TensorBoard event writer that does not need torch."""

    def __init__(self, module_api: Any, folder: Path) -> None:
        self._writer = module_api.Writer(str(folder))

    def write(self, values: Mapping[str, float], step: int) -> None:
        for name, value in values.items():
            self._writer.add_scalar(name, value, step)
        self._writer.flush()

    def close(self) -> None:
        self._writer.close()


def find_tracker(name: str, folder: Path) -> Callable[[str], Tracker]:
    """Return a factory of named runs; raise ResourceError if the tracker is not installed."""
    module = "tensorboard.summary" if name == "tensorboard" else name
    module_api = require_library(module, name, f"--track {name}")
    match name:
        case "tensorboard":
            return lambda run: _Tensorboard(module_api, folder / "tensorboard" / run)
        case "trackio":
            return lambda run: _Wandb(module_api, name=run)
        case _:
            return lambda run: _Wandb(module_api, name=run, id=run, dir=str(folder))


class Tracking:
    """A context manager that forwards a peer's events to a tracker."""

    def __init__(
        self,
        begin: Callable[[str], Tracker],
        past: Iterable[Recorded] = (),
    ) -> None:
        """`past` holds the events from before a restart, so that totals continue."""
        self._begin = begin
        self._clock = SystemClock()
        self._past = past
        self._began_ms = self._clock.time_ms()
        self._events: SimpleQueue[Recorded | None] = SimpleQueue()
        self._has_failed = False
        self._thread = threading.Thread(target=self._work, name="tracking", daemon=True)

    def on_event(self, event: Event) -> None:
        """Queue an event without blocking."""
        if not self._has_failed:
            self._events.put(Recorded(self._clock.time_ms(), event))

    def __enter__(self) -> Self:
        self._thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._events.put(None)
        self._thread.join(_CLOSE_TIMEOUT_S)

    def _work(self) -> None:
        try:
            self._write_all()
        except Exception as error:  # noqa: BLE001 -- whatever a tracker raises, the peer goes on
            reason = (str(error).strip() or type(error).__name__).splitlines()[0]
            self._has_failed = True
            _log.warning("experiment tracking stopped", reason=reason[:200])

    def _write_all(self) -> None:
        history = PeerHistory()
        tracker = None
        # The log grows while it is read. Events since this object was made come through the queue.
        for before in takewhile(lambda old: old.time_ms < self._began_ms, self._past):
            history.on_event(before)
        while (recorded := self._events.get()) is not None:
            history.on_event(recorded)
            values = find_values(history, recorded.event)
            if values:
                # The tracker's run is begun at the first value, when the peer and its run have
                # names.
                tracker = tracker or self._begin(_name_run(history))
                tracker.write(values, history.run_history.rounds_closed)
        if tracker is not None:
            tracker.close()


def find_values(history: PeerHistory, event: Event) -> dict[str, float]:
    """Return the scalars to log for an event."""
    match event:
        case Metrics():
            return event.values
        case Evaluated(is_extended=False):
            return measure_heldout(history.run_history, event.tier)
        case RoundClosed():
            return measure_run(history.run_history) | measure_network(history)
    return {}


def _name_run(history: PeerHistory) -> str:
    """Return a run name that is unique per peer and stable across restarts."""
    run = history.run_history.run
    started = history.started
    parts = []
    if run is not None:
        parts += [run.name, run.run_id[:8]]
    if started is not None:
        parts.append(started.peer[-6:])  # all peer ids begin alike
    return "-".join(parts)
