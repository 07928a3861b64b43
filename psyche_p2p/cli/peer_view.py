"""The terminal view of a running peer: a live panel below the log, or a periodic log line.

It runs on a thread of its own, so that it goes on while imports or the disk block the event loop.
Like the dashboard it reads the event log. Peer-supplied text is never parsed as markup.
"""

from __future__ import annotations

import asyncio
import logging
import math
import sys
import threading
import time
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, suppress
from pathlib import Path
from statistics import fmean
from typing import Any

from rich.console import Console, Group, RenderableType
from rich.live import Live
from rich.panel import Panel
from rich.progress_bar import ProgressBar
from rich.table import Table
from rich.text import Text
from typing_extensions import Self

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
    is_json,
)
from psyche_p2p.common.text import make_printable, show_duration
from psyche_p2p.observe.dashboard import Watcher
from psyche_p2p.observe.run_history import PeerHistory
from psyche_p2p.observe.summary import (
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
_MAX_MEMBERS = 6
_BAR_WIDTH = 16
_SPARK_WIDTH = 24
_SPARKS = "▁▂▃▄▅▆▇█"
_TONES = {"good": "bold green", "bad": "bold red", "own": "bold", "": ""}
_COLUMN_WIDTHS = (28, 7, 14, 9, 10)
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
        is_wanted = self._logger.isEnabledFor(logging.INFO) and not is_json()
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
        panel = render_status(history, _find_activity(history), self.dashboard_url, self._width)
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
    grid = _make_grid()
    for key, value in fields.items():
        grid.add_row(_LABELS.get(key, key.replace("_", " ")), _text(str(value)))
    return Panel(grid, title="Configuration", title_align="left", width=width, border_style="dim")


def render_status(
    history: PeerHistory, activity: Activity | None, url: str | None, width: int
) -> Panel:
    """Render the live panel."""
    if history.is_starting:  # until this process has connected, the events may be of another run
        history = PeerHistory()
    grid = _make_grid()
    summary = summarize([history], history.seen_ms)
    # A stall has a row of its own, and its cause may take several lines.
    stall = history.run_history.stall
    is_shown = stall is not None and any(fact.value == stall.cause for fact in summary.figures)
    wait = "waiting" if is_shown else describe_wait(history)
    grid.add_row("this peer", _render_activity(activity) if activity else wait)
    parts: list[RenderableType] = [grid]
    if history.run_history.phase is not None:
        for label, value in _render_run(summary):
            grid.add_row(_text(label), value)
        seen = history.run_history
        if summary.verified and seen.run is not None:
            with_audits = seen.run.has_audits and not history.is_witness
            own = describe_own_verified(seen.verification.count_peer(), with_audits=with_audits)
            for fact in (*summary.verified, *own):
                grid.add_row(fact.label, _text(fact.value, _TONES[fact.tone]))
        if summary.members:
            parts += [Text(), _render_members(summary.members)]
    return Panel(
        Group(*parts),
        title=_text(summary.name or "psyche-p2p", "bold"),
        title_align="left",
        subtitle=Text(f"{url}  Ctrl-C leaves" if url else "Ctrl-C leaves"),
        subtitle_align="right",
        width=width,
        border_style="blue",
    )


def _render_activity(activity: Activity) -> RenderableType:
    doing = Text(activity.what)
    elapsed = Text(show_duration(round(time.monotonic() - activity.began_s)), "dim")
    if not activity.total:
        return _side_by_side(doing, elapsed)
    bar = ProgressBar(activity.total, activity.done, _BAR_WIDTH, complete_style="blue")
    return _side_by_side(
        doing, bar, Text(f"{activity.done}/{activity.total} {activity.unit}"), elapsed
    )


def _render_run(summary: Summary) -> Iterator[tuple[str, RenderableType]]:
    bar = ProgressBar(1, summary.done, _BAR_WIDTH, complete_style="blue")
    yield "run", _side_by_side(Text(summary.progress), bar)
    training_label, curve = summary.training
    for label, value, note, tone in summary.figures:
        text = Text.assemble(_text(value, _TONES[tone]), " ", _text(note))
        if label == training_label:
            text.append(f" {_draw_sparkline([point.value for point in curve])}", "blue")
        yield label, text
    for moment, asked, reply in summary.rollouts:
        prompt_end = _text(asked[-40:].translate(_ESCAPES), "dim")
        yield moment, Text.assemble(prompt_end, _text(reply[:120].translate(_ESCAPES)))


def _render_members(members: Sequence[Row]) -> Table:
    table = Table(box=None, pad_edge=False, header_style="dim")
    columns = dict(zip(members[0], _COLUMN_WIDTHS, strict=False))
    for column, width in columns.items():
        table.add_column(
            column.lstrip(">"),
            justify="right" if column.startswith(">") else "left",
            no_wrap=True,
            max_width=width,
        )
    for row in members[:_MAX_MEMBERS]:
        table.add_row(*(_text(row[column].text, _TONES[row[column].tone]) for column in columns))
    if len(members) > _MAX_MEMBERS:
        table.add_row(f"and {len(members) - _MAX_MEMBERS} more", style="dim")
    return table


def _draw_sparkline(values: Sequence[float]) -> str:
    """Draw the means of equal stretches of values as block characters, scaled to their range."""
    stride = math.ceil(len(values) / _SPARK_WIDTH)
    shown = [fmean(values[start : start + stride]) for start in range(0, len(values), stride)]
    low = min(shown)
    span = (max(shown) - low) or 1.0  # a flat curve has no range to divide by
    return "".join(_SPARKS[round((value - low) / span * (len(_SPARKS) - 1))] for value in shown)


def _make_grid() -> Table:
    grid = Table.grid(padding=(0, 2))
    grid.add_column(style="dim", min_width=13, no_wrap=True)
    grid.add_column(overflow="fold")
    return grid


def _side_by_side(*cells: RenderableType) -> Table:
    row = Table.grid(padding=(0, 1))
    row.add_row(*cells)
    return row


def _text(untrusted: str, style: str = "") -> Text:
    return Text(make_printable(untrusted), style)
