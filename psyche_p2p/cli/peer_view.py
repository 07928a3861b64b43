"""The terminal view of a running peer: a live panel below the log, or a periodic log line.

It runs on a thread of its own, so that it goes on while imports or the disk block the event loop.
Like the dashboard it reads the event log. Peer-supplied text is never parsed as markup.
"""

from __future__ import annotations

import logging
import sys
import threading
import time
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Any

from rich.console import Console, Group, RenderableType
from rich.live import Live
from rich.panel import Panel
from rich.progress_bar import ProgressBar
from rich.table import Table
from rich.text import Text
from typing_extensions import Self

from psyche_p2p.cli.terminal import confirm, is_foreground
from psyche_p2p.clock import SystemClock
from psyche_p2p.log import (
    CONFIGURATION_LOGGER,
    PROGRESS_LOGGER,
    ROOT_LOGGER,
    Activity,
    HumanFormatter,
    current_activity,
    get_logger,
    is_json,
)
from psyche_p2p.observe.dashboard import Watcher
from psyche_p2p.observe.summary import RunView, Summary
from psyche_p2p.text import make_printable, show_count, show_duration

QUIET_S = 3.5
"""The time without a log line after which one reports the status, if there is no live panel."""
_TICK_S = 0.5
_MAX_WIDTH = 80
"""A wider panel would wrap, and leave lines behind, when the window is narrowed."""
_MAX_MEMBERS, _BAR_WIDTH, _SPARK_WIDTH = 6, 16, 24
_SPARKS = "▁▂▃▄▅▆▇█"
_LABELS = {"ffn_width": "FFN width"}
_STYLES = {logging.DEBUG: "dim", logging.WARNING: "yellow", logging.ERROR: "red"}
_log = get_logger(PROGRESS_LOGGER)


class PeerView(logging.Handler):
    """A context manager that shows the peer whose event log is `events`, on standard error."""

    def __init__(self, events: Path) -> None:
        super().__init__()
        self.setFormatter(HumanFormatter())
        self.dashboard_url = ""
        self._watcher = Watcher([events], SystemClock())
        self._logger = logging.getLogger(ROOT_LOGGER)
        self._stream = sys.stderr  # which the live panel replaces with a proxy
        console = Console(file=self._stream, highlight=False)
        is_wanted = self._logger.isEnabledFor(logging.INFO) and not is_json()
        self._is_live = is_wanted and is_foreground(self._stream) and console.is_interactive
        self._console = console
        self._panel = ExitStack()
        self._live: Live | None = None
        self._is_asking = False
        self._logged_s = time.monotonic()
        self._drawing, self._closed = threading.Lock(), threading.Event()
        self._thread = threading.Thread(target=self._run, name="view", daemon=True)
        self._handlers = self._logger.handlers

    def __enter__(self) -> Self:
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
        """Print a log record above the live panel; without one, only note its time."""
        self._logged_s = time.monotonic()
        if not self._is_live:
            return
        with suppress(OSError):  # the terminal was closed
            if record.name == CONFIGURATION_LOGGER:
                self._console.print(render_configuration(vars(record)["fields"], self._width))
            elif record.name != PROGRESS_LOGGER or self._logger.isEnabledFor(logging.DEBUG):
                line = "\n".join(map(make_printable, self.format(record).split("\n")))
                # the terminal wraps it, so that a long invite code is copied in one piece
                self._console.print(Text(line, _STYLES.get(record.levelno, "")), soft_wrap=True)

    async def confirm(self, question: str) -> bool:
        """Ask a yes/no question, with the view out of its way."""
        self._is_asking = True
        try:
            self._hide()
            return await confirm(question)
        finally:
            self._is_asking = False

    @property
    def _width(self) -> int:
        return min(self._console.width, _MAX_WIDTH)

    def _run(self) -> None:
        while not self._closed.wait(_TICK_S):
            if self._is_live:
                self._draw(self._watcher.summarize_now())
            elif time.monotonic() - self._logged_s >= QUIET_S and not self._is_asking:
                self._logged_s = time.monotonic()
                if self._logger.isEnabledFor(logging.INFO):
                    log_status(self._watcher.summarize_now(), current_activity())

    def _draw(self, summary: Summary) -> None:
        panel = render_status(summary, current_activity(), self.dashboard_url, self._width)
        with self._drawing, suppress(OSError):
            if self._is_asking or not is_foreground(self._stream):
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


def log_status(summary: Summary, activity: Activity | None) -> None:
    """Log one line about what the peer is doing and how far the run is."""
    fields: dict[str, Any] = {}
    if activity is not None:
        if activity.total:
            fields[activity.unit] = f"{activity.done}/{activity.total}"
        fields["seconds"] = round(time.monotonic() - activity.began_s)
    if (run := _find_run(summary)) is not None and run.phase:
        fields |= {"round": run.rounds, "tokens": f"{run.tokens}/{run.total_tokens}"}
        if run.seconds_left:
            fields["tokens_per_s"] = round(run.tokens_per_s)
            fields["left"] = show_duration(run.seconds_left)
    _log.info(_describe_doing(summary, activity), **fields)


def render_configuration(fields: dict[str, Any], width: int) -> Panel:
    """Render the configuration summary."""
    grid = _make_grid()
    for key, value in fields.items():
        grid.add_row(_LABELS.get(key, key.replace("_", " ")), _text(str(value)))
    return Panel(grid, title="Configuration", title_align="left", width=width, border_style="dim")


def render_status(summary: Summary, activity: Activity | None, url: str, width: int) -> Panel:
    """Render the live panel."""
    grid, run = _make_grid(), _find_run(summary)
    grid.add_row("this peer", _render_activity(summary, activity))
    parts: list[RenderableType] = [grid]
    if run is not None and run.phase:
        for label, value in _describe_run(summary, run):
            grid.add_row(label, value)
        if summary.members:
            parts += [Text(), _render_members(summary)]
    return Panel(
        Group(*parts),
        title=_text(run.name if run else "psyche-p2p", "bold"),
        title_align="left",
        subtitle=Text(f"{url}  Ctrl-C leaves".lstrip()),
        subtitle_align="right",
        width=width,
        border_style="blue",
    )


def _find_run(summary: Summary) -> RunView | None:
    """Return this process's run; until it has connected, the event log may be of another."""
    return None if summary.peers[0].state == "starting" else summary.run


def _describe_doing(summary: Summary, activity: Activity | None) -> str:
    run, (own,) = _find_run(summary), summary.peers
    if activity is not None:
        return activity.what
    if run is None:
        return "starting"
    if run.phase != "TRAIN":
        return run.doing
    if own.state == "waiting":
        return "waiting for the next epoch" if own.role == "witness" else "waiting to be given work"
    return "verifying updates" if own.role == "witness" else "waiting for the round to close"


def _render_activity(summary: Summary, activity: Activity | None) -> RenderableType:
    doing = Text(_describe_doing(summary, activity))
    if activity is None:
        return doing
    elapsed = Text(show_duration(round(time.monotonic() - activity.began_s)), "dim")
    if not activity.total:
        return _side_by_side(doing, elapsed)
    bar = ProgressBar(activity.total, activity.done, _BAR_WIDTH, complete_style="blue")
    return _side_by_side(
        doing, bar, Text(f"{activity.done}/{activity.total} {activity.unit}"), elapsed
    )


def _describe_run(summary: Summary, run: RunView) -> Iterator[tuple[str, RenderableType]]:
    bar = ProgressBar(run.total_tokens, run.tokens, _BAR_WIDTH, complete_style="blue")
    done = f"{show_count(run.tokens)} of {show_count(run.total_tokens)} tokens"
    yield "run", _side_by_side(Text(f"round {run.rounds:,}"), bar, Text(done))
    if run.seconds_left:
        left = f"about {show_duration(run.seconds_left)} left"
        yield "speed", Text(f"{show_count(run.tokens_per_s)} tokens/s together, {left}")
    if summary.first_heldout:
        tier = min(summary.first_heldout)
        first, last = summary.first_heldout[tier], summary.heldout[tier][-1]
        when = f"at round {first.round:,}" if first.tokens else "before training"
        text = Text(f"{first.loss:.3f} {when}")
        if last.round != first.round:
            style = "bold green" if last.loss < first.loss else "bold red"
            text = Text.assemble(text, ", ", (f"{last.loss:.3f}", style))
            text.append(f" at round {last.round:,}")
        yield "held-out loss", text
    if summary.last_loss is not None:
        spark = Text(_draw_sparkline([point.loss for point in summary.loss]), "blue")
        yield "training loss", _side_by_side(Text(f"{summary.last_loss:.3f}"), spark)


def _render_members(summary: Summary) -> Table:
    table = Table(box=None, pad_edge=False, header_style="dim")
    table.add_column("peer", no_wrap=True, max_width=30)
    table.add_column("role", no_wrap=True)
    table.add_column("device", no_wrap=True, max_width=14)
    for name in ("tokens/s", "share"):
        table.add_column(name, justify="right", no_wrap=True)
    own = summary.peers[0].peer
    members = sorted(summary.members, key=lambda member: (member.peer != own, -member.tokens_per_s))
    has_tiers = any(member.tier > 0 for member in members)
    for member in members[:_MAX_MEMBERS]:
        role = f"tier {member.tier}" if has_tiers else "trainer"
        table.add_row(
            _text(summary.names[member.peer], "bold" if member.peer == own else ""),
            "witness" if member.tier < 0 else role,
            _text(member.device),
            show_count(member.tokens_per_s) if member.tier >= 0 else "",
            f"{member.share:.0%}" if member.share else "",
        )
    if len(members) > _MAX_MEMBERS:
        table.add_row(f"and {len(members) - _MAX_MEMBERS} more", style="dim")
    return table


def _draw_sparkline(values: Sequence[float]) -> str:
    """Draw evenly spaced values as block characters, scaled to their range."""
    shown = values[:: -(-len(values) // _SPARK_WIDTH)]
    low, span = min(shown), max(shown) - min(shown) or 1.0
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
