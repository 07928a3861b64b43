"""Terminal output: tables, progress indicators and confirmation prompts.

Tables are coloured on a terminal and plain aligned text in a pipe. Progress goes to standard error:
a bar on a terminal, otherwise a periodic line.
"""

import asyncio
import os
import sys
import termios
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from functools import partial
from typing import TextIO

import click
from rich.console import Console
from rich.markup import escape
from rich.progress import (
    BarColumn,
    DownloadColumn,
    Progress,
    TextColumn,
    TimeElapsedColumn,
    TimeRemainingColumn,
    TransferSpeedColumn,
)
from rich.table import Table

from psyche_p2p.common.ids import PeerId, short_id
from psyche_p2p.common.text import make_printable
from psyche_p2p.runs import progress

_LINE_EVERY_S = 10.0
_MB = 1_000_000
_ANSWER_BYTES = 4096


@dataclass(frozen=True, slots=True)
class Sheet:
    """A titled table. Columns whose name starts with `>` are right-aligned."""

    title: str
    columns: tuple[str, ...]
    rows: tuple[tuple[str, ...], ...]


def print_sheets(sheets: Sequence[Sheet], stream: TextIO) -> None:
    """Print tables one after another."""
    if stream.isatty():
        console = Console(file=stream)
        for sheet in sheets:
            console.print(_rich_table(sheet))
        return
    stream.write("\n".join(format_plain(sheet) for sheet in sheets))


def name_peer(peer: PeerId, name: str | None) -> str:
    """Return a peer's name with its short id, since names are neither unique nor authenticated."""
    return f"{make_printable(name)} ({short_id(peer)})" if name else short_id(peer)


OnDone = Callable[[int], None]
"""A progress callback that receives a byte count."""


@contextmanager
def show_progress(label: str, total_bytes: int) -> Iterator[OnDone]:
    """Show a transient progress bar on stderr. The yielded function takes the bytes done so far."""
    console = Console(stderr=True)
    if not console.is_terminal:
        yield _periodic_lines(label, total_bytes)
        return
    columns = (
        TextColumn("{task.description}"),
        BarColumn(),
        DownloadColumn(),
        TransferSpeedColumn(),
        TimeRemainingColumn(),
    )
    with Progress(*columns, console=console, transient=True) as display:
        task = display.add_task(label, total=total_bytes)
        yield lambda done: display.update(task, completed=done)


def has_terminal() -> bool:
    """Return True if `prompt` can ask: standard input is a terminal, and this job may read it."""
    return is_foreground(sys.stdin)


def is_foreground(stream: TextIO | None) -> bool:
    """Return True if the stream is a terminal that does not belong to another job."""
    if stream is None or not stream.isatty():
        return False
    try:
        return os.tcgetpgrp(stream.fileno()) == os.getpgrp()
    except OSError:  # not the controlling terminal, so job control does not apply
        return True


async def prompt(question: str) -> str:
    """Ask a question at the terminal, without blocking the event loop.

    Only what is typed after the question appeared counts. Without a terminal the answer is empty.
    The call can be cancelled; callers must not ask two questions at once.
    """
    if not has_terminal():
        return ""
    loop = asyncio.get_running_loop()
    terminal = sys.stdin.fileno()
    is_readable = asyncio.Event()
    termios.tcflush(terminal, termios.TCIFLUSH)  # a key typed earlier must not give consent
    _write_to_terminal(question)
    loop.add_reader(terminal, is_readable.set)
    answer = b""
    try:
        await is_readable.wait()
        with suppress(OSError):  # the terminal was closed
            answer = os.read(terminal, _ANSWER_BYTES)
    finally:
        loop.remove_reader(terminal)
        if not answer.endswith(b"\n"):
            _write_to_terminal("\n")
    return answer.decode(errors="replace").strip()


def _write_to_terminal(text: str) -> None:
    """Write where the answer is typed, because standard error may be redirected to a log."""
    try:
        os.write(sys.stdin.fileno(), text.encode())
    except OSError:  # opened read-only
        click.echo(text, err=True, nl=False)


def _rich_table(sheet: Sheet) -> Table:
    table = Table(title=escape(sheet.title), title_justify="left", title_style="bold")
    for column in sheet.columns:
        table.add_column(
            escape(column.lstrip(">")), justify="right" if _is_right(column) else "left"
        )
    for row in sheet.rows:
        table.add_row(*map(escape, row))
    return table


def format_plain(sheet: Sheet) -> str:
    """Format a table as aligned text, without borders."""
    header = [column.lstrip(">") for column in sheet.columns]
    table = [header, *sheet.rows]
    widths = [max(map(len, column)) for column in zip(*table, strict=True)]
    lines = [f"{sheet.title}:"]
    for row in table if any(header) else sheet.rows:
        cells = [
            cell.rjust(width) if _is_right(column) else cell.ljust(width)
            for cell, width, column in zip(row, widths, sheet.columns, strict=True)
        ]
        lines.append("  " + "  ".join(cells).rstrip())
    return "\n".join(lines) + "\n"


def _is_right(column: str) -> bool:
    return column.startswith(">")


def _periodic_lines(label: str, total_bytes: int) -> OnDone:
    began_s = printed_s = time.monotonic()
    first: int | None = None  # the offset at which an interrupted command resumed

    def report(done: int) -> None:
        nonlocal printed_s, first
        if first is None:
            first = done
        now_s = time.monotonic()
        if now_s - printed_s < _LINE_EVERY_S:
            return
        printed_s = now_s
        speed = (done - first) / _MB / max(now_s - began_s, 0.001)
        share = f"{done / _MB:.0f} of {total_bytes / _MB:.0f} MB"
        click.echo(f"{label}: {share}, {speed:.1f} MB/s", err=True)

    return report


@contextmanager
def show_reading() -> Iterator[OnDone]:
    """Show the progress of a read of unknown size. The yielded function takes byte increments."""
    console = Console(stderr=True)
    columns = (TextColumn("checked {task.completed:.0f} MB"), TimeElapsedColumn())
    with Progress(
        *columns, console=console, transient=True, disable=not console.is_terminal
    ) as display:
        task = display.add_task("", total=None)
        yield lambda size_bytes: display.advance(task, size_bytes / _MB)


@contextmanager
def show_steps(label: str, steps: int, *, hidden: bool = False) -> Iterator[Callable[[int], None]]:
    """Show a progress bar on stderr. The yielded function takes increments."""
    with click.progressbar(length=steps, label=label, file=sys.stderr, hidden=hidden) as bar:
        yield bar.update


TERMINAL = progress.Progress(partial(click.echo, err=True), show_progress, show_steps, show_reading)
"""The callbacks that show the progress of `psyche_p2p.runs` functions on stderr."""
