"""Waiting for processes that are not this one's children."""

import time
from contextlib import suppress

import psutil

_TIMEOUT_S = 60.0


def expect_all_ended(processes: list[psutil.Process]) -> None:
    """Assert that these processes exit. One that its parent has not reaped has ended too."""
    deadline_s = time.monotonic() + _TIMEOUT_S
    for process in processes:
        with suppress(psutil.NoSuchProcess):
            while process.is_running() and process.status() != psutil.STATUS_ZOMBIE:
                assert time.monotonic() < deadline_s, "a process was left behind"
                time.sleep(0.02)
