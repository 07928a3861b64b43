"""Progress display for a local network: a live table, or periodic log lines."""

import sys
import time
from collections.abc import Sequence
from typing import Protocol, TextIO

from rich.console import Console, Group
from rich.live import Live
from rich.table import Table
from rich.text import Text

from lab.localnet.peer import Peer

_LINE_EVERY_S = 3.0
_TABLE_EVERY_S = 0.5
_COLUMNS = ("peer", "role", "phase", "round", "loss", "tok/s", "MB out", "MB in", "root", "kills")


class Display(Protocol):
    """The supervisor's progress output."""

    def show(self, peers: Sequence[Peer], seconds: float) -> None:
        """Refresh the display; implementations limit their own rate."""

    def print_line(self, line: str) -> None:
        """Print a one-off message."""

    def close(self) -> None:
        """Restore the terminal."""


class Lines:
    """One line of progress every few seconds."""

    def __init__(self, stream: TextIO, total_tokens: int) -> None:
        self._stream = stream
        self._total_tokens = total_tokens
        self._next_s = 0.0

    def show(self, peers: Sequence[Peer], seconds: float) -> None:
        if seconds >= self._next_s:
            self._next_s = seconds + _LINE_EVERY_S
            self.print_line(f"{seconds:5.0f} s  {progress(peers, self._total_tokens)}")

    def print_line(self, line: str) -> None:
        self._stream.write(f"{line}\n")
        self._stream.flush()

    def close(self) -> None:
        """Nothing to do: lines are left where they are."""


class LiveTable:
    """A table of all peers, redrawn in place."""

    def __init__(self, stream: TextIO, total_tokens: int) -> None:
        self._total_tokens = total_tokens
        self._live = Live(
            console=Console(file=stream), auto_refresh=False, transient=stream.isatty()
        )
        self._next_s = 0.0

    def show(self, peers: Sequence[Peer], seconds: float) -> None:
        if time.monotonic() < self._next_s:
            return
        self._next_s = time.monotonic() + _TABLE_EVERY_S
        self._live.start()
        title = f"{seconds:.0f} s  {progress(peers, self._total_tokens)}"
        table = Table(box=None, padding=(0, 1, 0, 0))
        for name in _COLUMNS:
            table.add_column(name, no_wrap=True)
        for peer in peers:
            table.add_row(*_row(peer))
        self._live.update(Group(Text(title), table), refresh=True)

    def print_line(self, line: str) -> None:
        self._live.console.print(line, markup=False, highlight=False)

    def close(self) -> None:
        self._live.stop()


def make_display(headless: bool, total_tokens: int) -> Display:
    """Return a live table on a terminal, and log lines otherwise."""
    if headless or not sys.stdout.isatty():
        return Lines(sys.stdout, total_tokens)
    return LiveTable(sys.stdout, total_tokens)


def progress(peers: Sequence[Peer], total_tokens: int) -> str:
    """Describe the network's progress in one line."""
    # An ejected cheater's last figures would otherwise hide the rollback.
    tallies = [peer.tally for peer in peers if not peer.is_cheater]
    up = sum(peer.is_up for peer in peers)
    tokens = max(tally.history.run_history.tokens for tally in tallies)
    parts = [f"{up} of {len(peers)} peers up", f"{tokens:,} of {total_tokens:,} tokens"]
    phases = sorted({tally.phase for tally in tallies if tally.phase})
    parts += [" and ".join(phases)] if phases else []
    losses = [tally.losses[max(tally.losses)] for tally in tallies if tally.losses]
    if losses:
        speed = sum(tally.tokens_per_s for tally in tallies)
        parts += [f"loss {sum(losses) / len(losses):.4f}", f"{speed:.0f} tokens/s"]
    parts.append(f"{sum(tally.history.sent.total for tally in tallies) / 1e6:.1f} MB sent")
    return ", ".join(parts)


def laggards(peers: Sequence[Peer]) -> str:
    """Describe each unfinished peer's progress, for the timeout message."""
    return ", ".join(
        f"peer {peer.number} {_describe_progress(peer)}" for peer in peers if peer.exit_code is None
    )


def _describe_progress(peer: Peer) -> str:
    tally = peer.tally
    if not peer.is_up:
        return "is waiting for the first peer"
    if not tally.addresses:
        return "has not started"
    return f"is in {tally.phase or 'no phase'}, round {tally.last_round}"


def _row(peer: Peer) -> tuple[str, ...]:
    tally = peer.tally
    roots = tally.roots.get(tally.param_round) if tally.param_round is not None else None
    return (
        peer.name,
        _role(peer),
        _state(peer),
        _known(tally.last_round),
        f"{tally.losses[max(tally.losses)]:.4f}" if tally.losses else "-",
        f"{tally.tokens_per_s:.0f}",
        f"{tally.history.sent.total / 1e6:.1f}",
        f"{tally.history.received.total / 1e6:.1f}",
        roots[0][:8] if roots else "-",  # the smallest tier's, which all peers hold
        str(peer.kills or "-"),
    )


def _role(peer: Peer) -> str:
    if peer.is_cheater:
        return "cheater"
    return f"tier {peer.tally.tier}" if peer.tally.role == "trainer" else "witness"


def _state(peer: Peer) -> str:
    if not peer.is_up:
        return "-" if peer.exit_code is None else f"exit {peer.exit_code}"
    if peer.tally.phase == "WAITING_FOR_MEMBERS":  # too wide for a terminal of 80 columns
        return "WAITING"
    return peer.tally.phase or ("joining" if peer.tally.addresses else "starting")


def _known(number: int | None) -> str:
    return "-" if number is None else str(number)
