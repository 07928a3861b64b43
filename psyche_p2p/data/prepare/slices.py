"""A slice of a split, such as `train[:10%]`, as the files and the positions in them that it covers.

Rows are numbered through all files in their order, so they have to be counted first.
"""

from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace

from psyche_p2p.common.errors import DataError
from psyche_p2p.common.log import get_logger
from psyche_p2p.data.prepare.documents import LARGE_BYTES, InputFile, count_rows, find_row_end
from psyche_p2p.data.prepare.splits import RowSlice

_PARALLEL_COUNTS = 8  # a remote parquet file takes a round trip or two, and hardly any bytes
_log = get_logger(__name__)


def slice_rows(sources: Sequence[InputFile], wanted: RowSlice) -> list[InputFile]:
    """Return the files that hold rows of a slice, each limited to those rows.

    Raises:
        DataError: The slice is empty, or a file cannot be read.
    """
    most = wanted.rows_to_count
    counts = _count_all(sources) if most is None else _count_first(sources, most)
    rows = wanted.resolve(sum(counts))
    if not rows:
        raise DataError("the slice of the split has no rows", "correct --split")
    is_open_ended = wanted.stop is None  # `rows` then ends where the counting did
    taken = []
    first = 0  # the number of the file's first row
    for source, count in zip(sources, counts, strict=False):
        start = max(0, rows.start - first)
        stop = min(count, rows.stop - first)
        if start < stop:
            goes_on = is_open_ended or rows.stop > first + count
            end = None if goes_on else find_row_end(source, stop)
            part = replace(source, begin=find_row_end(source, start), end=end)
            is_counted = most is None or first + count < most
            slice_bytes = _estimate_bytes(part, start, stop, count if is_counted else None)
            taken.append(replace(part, slice_bytes=slice_bytes))
        first += count
    uncounted = sources[len(counts) :] if is_open_ended else ()
    return [*taken, *uncounted]


def _estimate_bytes(part: InputFile, start: int, stop: int, total: int | None) -> int:
    """Estimate the size of a file's rows from `start` to `stop`, or to its end if `part` has none.

    `total` is the number of the file's rows, or None if counting stopped within it.
    """
    if total is None and part.suffix == ".parquet":
        total = count_rows(part)
    if total is not None:
        rows = (total if part.end is None else stop) - start
        return part.size_bytes * rows // total
    # The positions count bytes or characters of the text, after any decompression.
    if part.end is not None:
        return min(part.size_bytes, part.end - part.begin)
    if part.compression is not None:
        return part.size_bytes  # the length of its text is unknown
    return max(0, part.size_bytes - part.begin)


def _count_first(sources: Sequence[InputFile], most: int) -> list[int]:
    """Count the rows of the leading files, until they have `most` together."""
    counts = []
    for source in sources:
        if not most:
            break
        counts.append(count_rows(source, most))
        most -= counts[-1]
    return counts


def _count_all(sources: Sequence[InputFile]) -> list[int]:
    if sum(source.size_bytes for source in sources) > LARGE_BYTES:
        _log.info("counting all rows; a slice such as [:100000] needs no count", files=len(sources))
    # A file that must be read to be counted stays on this thread, where Ctrl-C stops it.
    footers = [source for source in sources if source.suffix == ".parquet"]
    with ThreadPoolExecutor(_PARALLEL_COUNTS) as pool:
        known = dict(zip(footers, pool.map(count_rows, footers), strict=True))
    return [known[source] if source in known else count_rows(source) for source in sources]
