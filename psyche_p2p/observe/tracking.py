"""`--track`: log a run's curves to wandb, trackio or TensorBoard.

A tracker may prompt for a login, block on the network or fail, so it runs in its own thread and its
errors only end the tracking.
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
        self._past, self._began_ms = past, self._clock.time_ms()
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
        history, tracker = PeerHistory(), None
        for before in takewhile(lambda old: old.time_ms < self._began_ms, self._past):
            history.on_event(before)
        while (recorded := self._events.get()) is not None:
            history.on_event(recorded)
            values = find_values(history, recorded.event)
            if values:
                tracker = tracker or self._begin(_name_run(history))
                tracker.write(values, history.run_history.rounds_closed)
        if tracker is not None:
            tracker.close()


def find_values(history: PeerHistory, event: Event) -> dict[str, float]:
    """Return the scalars to log for an event."""
    match event:
        case Evaluated():
            return {f"heldout_loss/tier{event.tier}": event.loss}
        case ExpertLoadMeasured():
            return {f"expert_load/{10 * tenth}%": load for tenth, load in enumerate(event.loads)}
        case DeviceMemoryMeasured():
            return {"free_memory_gb": event.free_bytes / 1e9, "utilization": event.utilization}
        case DistillStatsMeasured():
            return {"teacher_divergence": event.kd_raw}
        case RolloutStatsMeasured():
            values = {"rollouts_finished_ratio": event.whole}
            by_mode = zip(event.modes, event.replies, event.lengths, strict=False)
            for mode, replies, length in by_mode:
                values |= {f"rollouts/{mode}": replies, f"rollout_tokens/{mode}": length}
            return values
        case RoundClosed():
            return _round_values(history, event)
    return {}


def _round_values(history: PeerHistory, event: RoundClosed) -> dict[str, float]:
    run_history = history.run_history
    values = {
        "tokens": run_history.tokens,
        "trainers": event.accepted,
        "sent_mb": history.sent.total / 1e6,
        "received_mb": history.received.total / 1e6,
    }
    if run_history.members is not None:
        values["tokens_per_second"] = sum(run_history.members.tokens_per_s)
    newest = run_history.loss.last
    return values | ({"loss": newest.loss} if newest is not None else {})


def _name_run(history: PeerHistory) -> str:
    """Return a run name that is unique per peer and stable across restarts."""
    run, started = history.run_history.run, history.started
    parts = (run and f"{run.name}-{run.run_id[:8]}", started and started.peer[-6:])
    return "-".join(part for part in parts if part)
