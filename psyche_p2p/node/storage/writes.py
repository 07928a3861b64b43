"""The operating system's count of a peer's disk writes."""

from contextlib import suppress

import psutil


def measure_written_bytes() -> int | None:
    """Return the bytes that this process and its descendants have written; None on macOS.

    Linux adds the count of a child that has exited to its parent's, so a restarted trainer's writes
    are not lost.
    """
    read_counters = getattr(psutil.Process, "io_counters", None)
    if read_counters is None:
        return None
    own = psutil.Process()
    written_bytes = 0
    for process in (own, *own.children(recursive=True)):
        with suppress(psutil.Error):  # it has just exited
            written_bytes += read_counters(process).write_bytes
    return written_bytes
