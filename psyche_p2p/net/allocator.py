"""Tune glibc's malloc to reuse chunk-sized buffers and to release larger ones.

By default glibc returns a freed MiB to the kernel and faults it in again, page by page, for the
next chunk: a third of the cost of receiving a blob. Larger allocations (arrays of an update under
validation) would fragment the heap over hours, and so would one arena per thread.
"""

import ctypes
import ctypes.util

_M_TRIM_THRESHOLD = -1  # <malloc.h>
_M_MMAP_THRESHOLD = -3
_M_ARENA_MAX = -8
_KEPT_BYTES = 128 << 20
"""The free bytes at the top of the heap that malloc keeps before it returns any to the kernel."""
_LARGEST_KEPT_BYTES = 1280 << 10
"""The size from which an allocation is mapped on its own, and returned as soon as it is freed.

It is just above a chunk of 1 MiB together with the message around it.
"""
_ARENAS = 2


def keep_freed_memory() -> bool:
    """Set process-wide malloc options; call once at start-up. Return False without glibc."""
    name = ctypes.util.find_library("c")
    if name is None:
        return False
    mallopt = getattr(ctypes.CDLL(name), "mallopt", None)
    if mallopt is None:
        return False
    options = (
        (_M_MMAP_THRESHOLD, _LARGEST_KEPT_BYTES),
        (_M_TRIM_THRESHOLD, _KEPT_BYTES),
        (_M_ARENA_MAX, _ARENAS),
    )
    accepted = [mallopt(option, value) == 1 for option, value in options]
    return all(accepted)
