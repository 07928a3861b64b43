"""The terminal view of a running peer: a live panel below the log, or a periodic log line.

It runs on a thread of its own, so that it goes on while imports or the disk block the event loop.
Like the dashboard it reads the event log. Peer-supplied text is never parsed as markup.
"""

import asyncio
import logging
import math
import re
import sys
import textwrap
import threading
import time
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, suppress
from dataclasses import dataclass
from enum import IntEnum, auto
from pathlib import Path
from statistics import fmean
from typing import Any, Self

from rich.console import Console, Group, RenderableType
from rich.live import Live
from rich.panel import Panel
from rich.table import Table
from rich.text import Text

from psyche_p2p.cli.terminal import is_foreground, prompt
from psyche_p2p.common.clock import SystemClock
from psyche_p2p.common.log import (
    CONFIGURATION_LOGGER,
    PROGRESS_LOGGER,
    ROOT_LOGGER,
    Activity,
    HumanFormatter,
    current_activity,
    get_logger,
)
from psyche_p2p.common.text import make_printable, show_duration
from psyche_p2p.observe.dashboard import Watcher
from psyche_p2p.observe.run_history import PeerHistory
from psyche_p2p.observe.summary import (
    Fact,
    Row,
    Summary,
    describe_own_verified,
    describe_progress,
    describe_wait,
    summarize,
)

QUIET_S = 3.5
"""The seconds without a log line after which a status line is logged, if no live panel shows."""
_REPEAT_S = 60.0
"""The same for a status that the log has already. A stall or a wait for machines may take days."""
_TICK_S = 0.5
_MAX_WIDTH = 80
"""The panel's greatest width, in columns. A wider panel would wrap, and leave lines behind, when
the window is narrowed.
"""
_LOG_LINES = 3
"""The terminal's lines that the panel leaves to the newest lines of the log."""
_BORDER_LINES = 2
_BORDER_COLUMNS = 4
_FIRST_MEMBERS = 4
"""The number of members that are listed before any figure gets room."""
_MAX_ALARM_CHARACTERS = 170
"""About three lines. A longer cause must not take the room of all figures."""
_LABEL_WIDTH = 13
_MAX_ALIGNED_LABEL = 16
"""A longer label shifts only its own value, so that it does not make all other values wrap."""
_NUMBER = re.compile(r"-?[\d.]+")
_BAR_WIDTH = 16
_SPARK_WIDTH = 24
_SPARKS = "▁▂▃▄▅▆▇█"
_TONES = {"good": "bold green", "bad": "bold red", "own": "bold", "": ""}
_COLUMN_WIDTHS = (25, 10, 14, 9, 10)
"""The greatest widths of the first columns of the members' table. The others do not fit."""
_ESCAPES = str.maketrans({"\n": r"\n", "\t": r"\t"})
"""A model's line breaks and tabs, in a form that keeps the panel's height."""
_LABELS = {"ffn_width": "FFN width"}
_STYLES = {logging.DEBUG: "dim", logging.WARNING: "yellow", logging.ERROR: "red"}
_log = get_logger(PROGRESS_LOGGER)


class PeerView(logging.Handler):
    """A context manager that shows the peer whose event log is `events`, on standard error."""

    def __init__(self, events: Path) -> None:
        super().__init__()
        self.setFormatter(HumanFormatter())
        self.dashboard_url: str | None = None
        self._watcher = Watcher([events], SystemClock())
        self._logger = logging.getLogger(ROOT_LOGGER)
        self._stream = sys.stderr  # which the live panel replaces with a proxy
        console = Console(file=self._stream, highlight=False)
        is_wanted = self._logger.isEnabledFor(logging.INFO)
        self._is_live = is_wanted and is_foreground(self._stream) and console.is_interactive
        self._console = console
        self._panel = ExitStack()
        self._live: Live | None = None
        self._asking = asyncio.Lock()
        self._question: str | None = None
        """The last line of the question that awaits its answer."""
        self._logged_s = time.monotonic()
        self._status: tuple[str, int] | None = None
        """The text of the last status line, and the progress of its activity."""
        self._drawing = threading.Lock()
        self._closed = threading.Event()
        self._thread = threading.Thread(target=self._run, name="view", daemon=True)
        self._handlers = self._logger.handlers

    def __enter__(self) -> Self:
        # With a live panel this handler prints the log itself, so that no line tears the panel.
        # Without one it only notes when the last line was written.
        self._logger.handlers = [self] if self._is_live else [*self._handlers, self]
        self._thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._closed.set()
        self._thread.join()
        self._hide()
        self._logger.handlers = self._handlers
        self._watcher.close()

    def emit(self, record: logging.LogRecord) -> None:
        """Print a log record above the live panel or a question; otherwise only note its time."""
        self._logged_s = time.monotonic()
        is_debugging = self._logger.isEnabledFor(logging.DEBUG)
        is_in_panel = record.name == PROGRESS_LOGGER and not is_debugging
        if not self._is_live or is_in_panel:
            return
        # A long wait is logged by its activity's name, which an open question makes redundant.
        activity = current_activity()
        if self._question and activity is not None and record.getMessage() == activity.what:
            return
        with suppress(OSError), self._console:  # the terminal may be closed
            if question := self._question:
                self._console.line()  # not cleared: a part of the answer may be typed
            if record.name == CONFIGURATION_LOGGER:
                self._console.print(render_configuration(vars(record)["fields"], self._width))
            else:
                line = "\n".join(map(make_printable, self.format(record).split("\n")))
                # the terminal wraps it, so that a long invite code is copied in one piece
                self._console.print(Text(line, _STYLES.get(record.levelno, "")), soft_wrap=True)
            if question:
                self._console.print(Text(question), end="", soft_wrap=True)

    async def prompt(self, question: str) -> str:
        """Ask a question, after any earlier one, with the view out of its way."""
        async with self._asking:
            self._hide()
            self._question = question.rpartition("\n")[2]
            try:
                return await prompt(question)
            finally:
                self._question = None

    @property
    def _width(self) -> int:
        return min(self._console.width, _MAX_WIDTH)

    def _run(self) -> None:
        while not self._closed.wait(_TICK_S):
            if self._is_live:
                self._draw(self._read_history())
            elif time.monotonic() - self._logged_s >= QUIET_S and not self._asking.locked():
                self._break_silence()

    def _break_silence(self) -> None:
        if not self._logger.isEnabledFor(logging.INFO):
            return
        history = self._read_history()
        activity = _find_activity(history)
        is_stalled = history.run_history.stall is not None and activity is None
        status = (activity.what, activity.done) if activity else (describe_wait(history), 0)
        is_new = status != self._status and not is_stalled
        if is_new or time.monotonic() - self._logged_s >= _REPEAT_S:
            self._status = status
            self._logged_s = time.monotonic()
            log_status(history, activity)

    def _read_history(self) -> PeerHistory:
        (history,) = self._watcher.read(list)  # no other thread uses this watcher
        return history

    def _draw(self, history: PeerHistory) -> None:
        activity = _find_activity(history)
        height = self._console.height - _LOG_LINES
        panel = render_status(history, activity, self.dashboard_url, self._width, height)
        with self._drawing, suppress(OSError):
            if self._asking.locked() or not is_foreground(self._stream):
                return
            if self._live is None:
                live = Live(
                    console=self._console, auto_refresh=False, transient=True, redirect_stdout=False
                )
                self._live = self._panel.enter_context(live)
            self._live.update(panel, refresh=True)

    def _hide(self) -> None:
        with self._drawing, suppress(OSError):
            self._live = None
            self._panel.close()


def _find_activity(history: PeerHistory) -> Activity | None:
    """Return what the peer is doing. A trainer that waits for its data only seems to be busy."""
    return current_activity() if history.run_history.data_stall is None else None


def log_status(history: PeerHistory, activity: Activity | None) -> None:
    """Log one line about what the peer is doing and how far the run is."""
    fields: dict[str, Any] = {}
    if activity is not None:
        if activity.total:
            fields[activity.unit] = f"{activity.done}/{activity.total}"
        fields["seconds"] = round(time.monotonic() - activity.began_s)
    seen = history.run_history
    if seen.phase is not None and not history.is_starting:
        fields |= describe_progress(seen)
    if seen.stall and seen.stall.remedy:
        fields["remedy"] = seen.stall.remedy
    _log.info(activity.what if activity else describe_wait(history), **fields)


def render_configuration(fields: dict[str, Any], width: int) -> Panel:
    """Render the configuration summary."""
    grid = Table.grid(padding=(0, 2))
    grid.add_column(style="dim", min_width=_LABEL_WIDTH, no_wrap=True)
    grid.add_column(overflow="fold")
    for key, value in fields.items():
        grid.add_row(_LABELS.get(key, key.replace("_", " ")), _text(str(value)))
    return Panel(grid, title="Configuration", title_align="left", width=width, border_style="dim")


class _Rank(IntEnum):
    """The order in which the panel's rows get room. The remaining members come after `HISTORY`."""

    STATUS = auto()
    ALARM = auto()
    FIGURE = auto()
    HISTORY = auto()
    """Ejections and rollbacks."""
    REMEDY = auto()
    ROLLOUT = auto()
    CHECK = auto()
    """Hashes, and the counts of what was verified."""


@dataclass(frozen=True, slots=True)
class _PanelRow:
    rank: _Rank
    label: str
    value: Text


def render_status(
    history: PeerHistory, activity: Activity | None, url: str | None, width: int, height: int
) -> Panel:
    """Render the live panel in at most `height` lines, leaving out the least important rows."""
    if history.is_starting:  # until this process has connected, the events may be of another run
        history = PeerHistory()
    summary = summarize([history], history.seen_ms)
    rows = [_PanelRow(_Rank.STATUS, "this peer", _render_activity(history, summary, activity))]
    members: list[Row] = []
    if history.run_history.phase is not None:
        rows += _list_figures(summary)
        rows += _list_checks(history, summary)
        members = summary.members
    wrapped = _wrap_rows(rows, width - _BORDER_COLUMNS)
    shown, member_count = _choose_rows(rows, wrapped, len(members), height - _BORDER_LINES)
    parts: list[RenderableType] = [line for index in sorted(shown) for line in wrapped[index]]
    if members:
        parts += _render_members(members, member_count)
    hints = [url] if url else []
    if len(shown) < len(rows) or member_count < len(members):
        hints.append("more: psyche-peer run status")
    return Panel(
        Group(*parts),
        title=_text(summary.name or "psyche-p2p", "bold"),
        title_align="left",
        subtitle=Text("  ".join([*hints, "Ctrl-C leaves"])),
        subtitle_align="right",
        width=width,
        border_style="blue",
    )


def _choose_rows(
    rows: Sequence[_PanelRow], wrapped: Sequence[list[Text]], members: int, room: int
) -> tuple[set[int], int]:
    """Return the indices of the rows, and the number of members, that fit into `room` lines.

    A row is shown whole or not at all, since a part of a command could do something else.
    """
    shown: set[int] = set()

    def add_rows(*ranks: _Rank) -> None:
        nonlocal room
        for rank in ranks:
            for index, row in enumerate(rows):
                # A remedy stands below its alarm, and would be misread below another row.
                is_orphan = row.rank is _Rank.REMEDY and index - 1 not in shown
                if row.rank is rank and not is_orphan and len(wrapped[index]) <= room:
                    shown.add(index)
                    room -= len(wrapped[index])

    listed = min(members, _FIRST_MEMBERS)
    room -= _count_member_lines(members, listed)
    add_rows(_Rank.STATUS, _Rank.ALARM, _Rank.FIGURE, _Rank.HISTORY)
    room += _count_member_lines(members, listed)
    fitting = (n for n in range(listed, members + 1) if _count_member_lines(members, n) <= room)
    listed = max(fitting, default=listed)
    room -= _count_member_lines(members, listed)
    add_rows(_Rank.REMEDY, _Rank.ROLLOUT, _Rank.CHECK)
    return shown, listed


def _count_member_lines(members: int, listed: int) -> int:
    """Count the lines of `_render_members`: a gap, the header, the rows, and one for the rest."""
    if not members:
        return 0
    return 2 + listed if listed == members else 3 + listed


def _wrap_rows(rows: Sequence[_PanelRow], width: int) -> list[list[Text]]:
    """Return each row's lines: its label, and its value wrapped beside it."""
    console = Console(width=width)
    lengths = (len(row.label) for row in rows if len(row.label) <= _MAX_ALIGNED_LABEL)
    label_width = max(_LABEL_WIDTH, *lengths)
    wrapped = []
    for row in rows:
        label = _text(f"{row.label:{label_width}}  ", "dim")
        indent = " " * label.cell_len
        first, *rest = row.value.wrap(console, max(1, width - len(indent)), overflow="fold")
        lines = [Text.assemble(label, first), *(Text.assemble(indent, line) for line in rest)]
        for line in lines:
            line.truncate(width)  # only a space, unless the label alone is too wide
        wrapped.append(lines)
    return wrapped


def _render_activity(history: PeerHistory, summary: Summary, activity: Activity | None) -> Text:
    if activity is None:
        # A stall has a row of its own, and its cause may take several lines.
        stall = history.run_history.stall
        is_shown = stall is not None and any(fact.value == stall.cause for fact in summary.figures)
        return _text("waiting" if is_shown else describe_wait(history))
    parts = [_text(activity.what)]
    if activity.total:
        parts.append(_draw_bar(activity.done / activity.total))
        parts.append(Text(f"{activity.done}/{activity.total} {activity.unit}"))
    parts.append(Text(show_duration(round(time.monotonic() - activity.began_s)), "dim"))
    return Text(" ").join(parts)


def _list_figures(summary: Summary) -> Iterator[_PanelRow]:
    progress = Text.assemble(summary.progress, " ", _draw_bar(summary.done))
    yield _PanelRow(_Rank.STATUS, "run", progress)
    training_label, curve = summary.training
    for fact in summary.figures:
        # A loss that has risen is bad too, but its note only continues the number.
        if fact.tone == "bad" and not _NUMBER.fullmatch(fact.value):
            yield _PanelRow(_Rank.ALARM, fact.label, _shorten(fact))
            if fact.note:
                yield _PanelRow(_Rank.REMEDY, "", _text(fact.note))
            continue
        text = Text.assemble(_text(fact.value, _TONES[fact.tone]), " ", _text(fact.note))
        if fact.label == training_label:
            text.append(f" {_draw_sparkline([point.value for point in curve])}", "blue")
        yield _PanelRow(_Rank.FIGURE, fact.label, text)
    for moment, asked, reply in summary.rollouts:
        prompt_end = _text(asked[-40:].translate(_ESCAPES), "dim")
        text = Text.assemble(prompt_end, _text(reply[:120].translate(_ESCAPES)))
        yield _PanelRow(_Rank.ROLLOUT, moment, text)


def _list_checks(history: PeerHistory, summary: Summary) -> Iterator[_PanelRow]:
    seen = history.run_history
    if not summary.verified or seen.run is None:
        return
    with_audits = seen.run.has_audits and not history.is_witness
    own = describe_own_verified(seen.verification.count_peer(), with_audits=with_audits)
    for fact in (*summary.verified, *own):
        rank = _Rank.HISTORY if fact.tone == "bad" else _Rank.CHECK
        yield _PanelRow(rank, fact.label, _text(fact.value, _TONES[fact.tone]))


def _shorten(alarm: Fact) -> Text:
    value = textwrap.shorten(make_printable(alarm.value), _MAX_ALARM_CHARACTERS, placeholder=" …")
    return Text(value, _TONES[alarm.tone])


def _render_members(members: Sequence[Row], count: int) -> Iterator[RenderableType]:
    """Render a table of the first `count` members, and a line with the names of the others."""
    table = Table(box=None, pad_edge=False, header_style="dim")
    columns = dict(zip(members[0], _COLUMN_WIDTHS, strict=False))
    for column, width in columns.items():
        table.add_column(
            column.lstrip(">"),
            justify="right" if column.startswith(">") else "left",
            no_wrap=True,
            max_width=width,
        )
    for row in members[:count]:
        table.add_row(*(_text(row[column].text, _TONES[row[column].tone]) for column in columns))
    yield Text()
    yield table
    if others := [row["peer"].text for row in members[count:]]:
        line = make_printable(f"and {len(others)} more: {', '.join(others)}")
        yield Text(line, "dim", no_wrap=True, overflow="ellipsis")


def _draw_bar(fraction: float) -> Text:
    done = round(min(fraction, 1) * _BAR_WIDTH)
    return Text.assemble(("━" * done, "blue"), ("─" * (_BAR_WIDTH - done), "dim"))


def _draw_sparkline(values: Sequence[float]) -> str:
    """Draw the means of equal stretches of values as block characters, scaled to their range."""
    stride = math.ceil(len(values) / _SPARK_WIDTH)
    shown = [fmean(values[start : start + stride]) for start in range(0, len(values), stride)]
    low = min(shown)
    span = (max(shown) - low) or 1.0  # a flat curve has no range to divide by
    return "".join(_SPARKS[round((value - low) / span * (len(_SPARKS) - 1))] for value in shown)


def _text(untrusted: str, style: str = "") -> Text:
    return Text(make_printable(untrusted), style)
