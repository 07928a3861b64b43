"""Structured logging: an event and its fields.

Modules call `get_logger(__name__)` and log an event with fields; where lines go is decided once,
by the command line, with `configure_logging`. Slow work runs inside `activity`, so that a terminal
view can say what the process is doing between lines.
"""

import json
import logging
import sys
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import dataclass, field
from typing import Any, TextIO

from psyche_p2p.common.text import is_printable

ROOT_LOGGER = "psyche_p2p"
PROGRESS_LOGGER = f"{ROOT_LOGGER}.progress"
"""The name of the logger for per-round lines, which a live terminal view replaces."""
CONFIGURATION_LOGGER = f"{ROOT_LOGGER}.configuration"
"""The name of the logger for the configuration summary, which a live view draws as a table."""
_LEVEL_NAMES = {
    logging.DEBUG: "DEBUG",
    logging.INFO: "INFO",
    logging.WARNING: "WARNING",
    logging.ERROR: "ERROR",
}


class Logger:
    """A logger whose messages are events: `log.info("round closed", round=3, accepted=4)`."""

    __slots__ = ("_logger",)

    def __init__(self, logger: logging.Logger) -> None:
        self._logger = logger

    def debug(self, event: str, **fields: Any) -> None:
        self._emit(logging.DEBUG, event, fields)

    def info(self, event: str, **fields: Any) -> None:
        self._emit(logging.INFO, event, fields)

    def warning(self, event: str, **fields: Any) -> None:
        self._emit(logging.WARNING, event, fields)

    def error(self, event: str, **fields: Any) -> None:
        self._emit(logging.ERROR, event, fields)

    def exception(self, event: str, **fields: Any) -> None:
        """An error with the traceback of the exception being handled."""
        self._emit(logging.ERROR, event, fields, exc_info=True)

    def _emit(
        self, level: int, event: str, fields: Mapping[str, Any], *, exc_info: bool = False
    ) -> None:
        if self._logger.isEnabledFor(level):
            self._logger.log(level, "%s", event, exc_info=exc_info, extra={"fields": fields})


def get_logger(name: str) -> Logger:
    """The logger of a module of this package."""
    return Logger(logging.getLogger(name))


@dataclass(slots=True, eq=False)
class Activity:
    """A slow operation of this process, with `done` of `total` units finished.

    `total` is None while the operation's size is unknown.
    """

    what: str
    total: int | None = None
    unit: str = ""
    done: int = 0
    began_s: float = field(default_factory=time.monotonic)


_activities: list[Activity] = []
_collected: ContextVar[list[Activity]] = ContextVar("collected")


@contextmanager
def collect_activities() -> Iterator[Sequence[Activity]]:
    """Yield a live list of the activities that run inside this block, or in tasks that it starts.

    A process may hold two peers, and each must see only its own activities.
    """
    token = _collected.set([])
    try:
        yield _collected.get()
    finally:
        _collected.reset(token)


@contextmanager
def activity(what: str, total: int | None = None, unit: str = "") -> Iterator[Activity]:
    """Name the operation that the block performs; the caller may update the yielded progress."""
    current = Activity(what, total, unit)
    _activities.append(current)
    collected = _collected.get([])
    collected.append(current)
    try:
        yield current
    finally:
        _activities.remove(current)
        collected.remove(current)


def current_activity() -> Activity | None:
    """Return the activity to display, of all that run in this process. Any thread may call this."""
    return choose_activity(_activities)


def choose_activity(activities: Sequence[Activity]) -> Activity | None:
    """Return the newest activity of known size or, if there is none, the newest of all."""
    newest_first = activities[::-1]  # a copy: other threads may change the list meanwhile
    for running in newest_first:
        if running.total:
            return running
    return newest_first[0] if newest_first else None


class HumanFormatter(logging.Formatter):
    """Formats a record as one readable line: time, level if notable, message and fields."""

    def format(self, record: logging.LogRecord) -> str:
        parts = [time.strftime("%H:%M:%S", time.localtime(record.created))]
        if record.levelno >= logging.WARNING:
            parts.append(_level_name(record))
        line = " ".join([*parts, format_event(record)])
        return f"{line}\n{self.formatException(record.exc_info)}" if record.exc_info else line


def format_event(record: logging.LogRecord) -> str:
    """Return a record's message and fields as one line."""
    fields: Mapping[str, Any] = getattr(record, "fields", {})
    pairs = (f"{key}={_one_line(value)}" for key, value in fields.items())
    return " ".join([record.getMessage(), *pairs])


def configure_logging(*, level: int = logging.INFO, stream: TextIO | None = None) -> None:
    """Send this package's log lines to a stream (standard error if none).

    Only the main function of a process calls this.
    """
    handler = logging.StreamHandler(stream if stream is not None else sys.stderr)
    handler.setFormatter(HumanFormatter())
    root = logging.getLogger(ROOT_LOGGER)
    root.handlers[:] = [handler]
    root.setLevel(level)
    root.propagate = False


def _level_name(record: logging.LogRecord) -> str:
    """Return the standard level name, because importing hivemind renames WARNING globally."""
    return _LEVEL_NAMES.get(record.levelno, record.levelname)


def _one_line(value: Any) -> str:
    """Quote a value that has spaces, and escape one that could forge a line or steer a terminal."""
    text = value.hex() if isinstance(value, bytes) else str(value)
    if not is_printable(text):
        return json.dumps(text)
    return json.dumps(text, ensure_ascii=False) if " " in text else text
