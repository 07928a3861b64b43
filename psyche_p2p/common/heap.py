"""Returning the holes in glibc's heap to the kernel."""

import ctypes


def trim_heap() -> None:
    """Release the pages of all free chunks, wherever in the heap they lie; only with glibc."""
    trim = getattr(ctypes.CDLL(None), "malloc_trim", None)
    if trim is not None:
        trim(0)


class HeapTrimmer:
    """Bounds the memory that a stream of large temporary tensors leaves behind.

    Once a small allocation has settled in the room of a freed tensor, the next one of that size no
    longer fits there, and the heap grows instead. How often that happens varies from run to run.
    """

    def __init__(self, interval_bytes: int) -> None:
        self._interval_bytes = interval_bytes
        self._untrimmed_bytes = 0

    def on_temporary(self, size_bytes: int) -> None:
        """Count a temporary, and trim the heap after each `interval_bytes` of them."""
        self._untrimmed_bytes += size_bytes
        if self._untrimmed_bytes >= self._interval_bytes:
            self._untrimmed_bytes = 0
            trim_heap()
