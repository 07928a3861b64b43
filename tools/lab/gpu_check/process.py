"""A check's process: it ends with the check, at its time limit, or with whoever started it."""

from __future__ import annotations

import multiprocessing
import signal
import time
from collections.abc import Callable, Generator
from multiprocessing.connection import Connection
from typing import TypeAlias

import click
from rich.console import Console

from lab.gpu_check.runs import Finding, Say, Setting
from psyche_p2p.errors import PsycheError
from psyche_p2p.train.ipc.pipe import die_with_parent

Check: TypeAlias = Callable[[Setting, Say], None]
_LINE_EVERY_S = 10.0
"""Of progress, where there is no terminal to show it on."""


def run_check(
    name: str, check: Check, limit_s: float, setting: Setting
) -> Generator[Finding, None, None]:
    """What it finds; close this to end it."""
    context = multiprocessing.get_context("spawn")
    receiving, sending = context.Pipe(duplex=False)
    process = context.Process(target=_work, args=(check, setting, sending), daemon=True)
    hears = signal.signal(signal.SIGINT, signal.SIG_IGN)  # Ctrl-C is for us alone to act on
    process.start()
    signal.signal(signal.SIGINT, hears)
    sending.close()
    console, end_s, line_s = Console(stderr=True), time.monotonic() + limit_s, 0.0
    with console.status(name) as status:
        try:
            while receiving.poll(max(0.0, end_s - time.monotonic())):
                said = receiving.recv()
                if isinstance(said, str):
                    status.update(f"{name}: {said}")
                    if not console.is_terminal and time.monotonic() >= line_s:
                        click.echo(f"{name}: {said}", err=True)
                        line_s = time.monotonic() + _LINE_EVERY_S
                    continue
                status.stop()
                yield said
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
    """In the check's process."""
    die_with_parent()
    try:
        check(setting, sending.send)
    except PsycheError as error:
        sending.send(Finding("not finished", str(error), is_kept=False))
