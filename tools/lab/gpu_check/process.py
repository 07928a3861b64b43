"""A check's subprocess, which exits with the check, at its timeout, or with its parent."""

from __future__ import annotations

import multiprocessing
import signal
import time
from collections.abc import Callable, Generator
from multiprocessing.connection import Connection
from typing import TypeAlias

import click
from rich.console import Console

from lab.gpu_check.runs import Emit, Finding, Setting
from psyche_p2p.errors import PsycheError
from psyche_p2p.training.ipc.pipe import die_with_parent

Check: TypeAlias = Callable[[Setting, Emit], None]
_LINE_EVERY_S = 10.0
"""Interval between progress lines when stderr is not a terminal."""


def run_check(
    name: str, check: Check, limit_s: float, setting: Setting
) -> Generator[Finding, None, None]:
    """Run a check in a subprocess and yield its findings. Closing the generator kills it."""
    context = multiprocessing.get_context("spawn")
    receiving, sending = context.Pipe(duplex=False)
    process = context.Process(target=_work, args=(check, setting, sending), daemon=True)
    handler = signal.signal(signal.SIGINT, signal.SIG_IGN)  # Ctrl-C is for us alone to act on
    process.start()
    signal.signal(signal.SIGINT, handler)
    sending.close()
    console, end_s, line_s = Console(stderr=True), time.monotonic() + limit_s, 0.0
    with console.status(name) as status:
        try:
            while receiving.poll(max(0.0, end_s - time.monotonic())):
                message = receiving.recv()
                if isinstance(message, str):
                    status.update(f"{name}: {message}")
                    if not console.is_terminal and time.monotonic() >= line_s:
                        click.echo(f"{name}: {message}", err=True)
                        line_s = time.monotonic() + _LINE_EVERY_S
                    continue
                status.stop()
                yield message
                status.start()
            yield Finding("not finished", f"stopped after {limit_s:.0f} s", is_kept=False)
        except EOFError:
            process.join()
            if process.exitcode:
                how = f"exit code {process.exitcode}, see above"
                yield Finding("not finished", how, is_kept=False)
        finally:
            process.kill()
            process.join()


def _work(check: Check, setting: Setting, sending: Connection) -> None:
    """Run the check; the subprocess's entry point."""
    die_with_parent()
    try:
        check(setting, sending.send)
    except PsycheError as error:
        sending.send(Finding("not finished", str(error), is_kept=False))
