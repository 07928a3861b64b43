"""A parallel map, for numpy, zstd and BLAKE3, which all release the GIL."""

from collections import deque
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor


def map_in_threads[ItemT, ResultT](
    function: Callable[[ItemT], ResultT], items: Iterable[ItemT], threads: int
) -> Iterator[ResultT]:
    """Yield `function` of each item, in order, computing only a few items ahead of the reader.

    `Executor.map` would hold all items and results at once, which are as large as a model.
    """
    if threads <= 1:
        yield from map(function, items)
        return
    pool = ThreadPoolExecutor(threads)
    try:
        pending = deque[Future[ResultT]]()
        for item in items:
            pending.append(pool.submit(function, item))
            if len(pending) > 2 * threads:  # enough to keep all threads busy while the reader works
                yield pending.popleft().result()
        while pending:
            yield pending.popleft().result()
    finally:
        pool.shutdown(cancel_futures=True)  # after a failure, the waiting items are not begun
