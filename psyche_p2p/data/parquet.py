"""`data.provider = "parquet"`: pre-tokenized rows, each holding one or more sequences.

    inputs             a list of token ids (also called input_ids)
    labels             optional: the same ids, -100 where the loss is masked
    sequence_lengths   optional: lengths of the packed sequences; the rest is padding
    position_ids       optional: the same packing, as positions that restart at 0

Each packed sequence becomes its own sample, so no token attends to another sequence. Parquet cannot
be memory-mapped, so it is decoded once at start-up into an anonymous temporary file, and that file
is mapped.
"""

import mmap
import tempfile
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import IO, Any, Self

import numpy as np
import numpy.typing as npt

from psyche_p2p.common.errors import DataError
from psyche_p2p.common.files import map_file, storage_error, translate_os_errors
from psyche_p2p.common.text import redact_url
from psyche_p2p.config import DataConfig
from psyche_p2p.data.manifest import BlockHasher, Manifest, ManifestEntry, digest_of_blocks
from psyche_p2p.data.samples import PADDING, Samples, SlotSamples, without_prediction
from psyche_p2p.data.tokens import Progress, find_files, require_in_vocabulary

ENCODING = "parquet-rows"
_IGNORED = -100
"""The label of a token without a loss, as in transformers."""
_HASHED_AT_ONCE = 4 << 20
_ROWS_AT_ONCE = 256
_BUFFER_BYTES = 1 << 20
_INPUT_NAMES = ("inputs", "input_ids")
_OTHER_NAMES = ("labels", "sequence_lengths", "position_ids")
Numbers = npt.NDArray[np.int64]


@dataclass(frozen=True, slots=True)
class Row:
    """One parquet row: its tokens and the optional columns."""

    inputs: Numbers
    labels: Numbers | None
    sequence_lengths: Numbers | None
    position_ids: Numbers | None


class RowSamples(SlotSamples):
    """Samples of variable-length sequences, padded to the sample length."""

    def __init__(
        self,
        manifest: Manifest,
        tokens: npt.NDArray[np.integer],
        starts: npt.NDArray[np.integer],
        config: DataConfig,
    ) -> None:
        count = len(starts) - 1
        too_few = DataError(f"{count} sequences are too few to train on", "use more rows")
        super().__init__(manifest, count, config, too_few)
        self._tokens = tokens
        self._starts = starts

    def _gather(self, slots: Sequence[int]) -> Samples:
        rows = np.full((len(slots), self.slot_length + 1), PADDING, dtype=np.int64)
        for row, slot in zip(rows, slots, strict=True):
            sequence = self._tokens[self._starts[slot] : self._starts[slot + 1]]
            row[: len(sequence)] = sequence
        return rows


def open_parquet_files(
    folder: Path,
    patterns: Sequence[str],
    vocab_size: int,
    sequence_length: int,
    on_progress: Progress,
    scratch: Path,
) -> tuple[Manifest, npt.NDArray[np.integer], npt.NDArray[np.integer]]:
    """Decode the files into temporary files in `scratch`.

    Returns the manifest, all tokens, and the offset of each sequence within the tokens, followed by
    the end of the last sequence.
    """
    entries: list[ManifestEntry] = []
    with (
        _Spool(np.dtype(np.int32), scratch) as tokens,
        _Spool(np.dtype(np.int64), scratch) as starts,
    ):
        starts.append(np.zeros(1, dtype=np.int64))
        for name, path in find_files(folder, patterns, ".parquet"):
            mapped = _map(path)
            entries.append(ManifestEntry(name, len(mapped), _digest(mapped, on_progress)))
            for sequence in _all_sequences(mapped, name, vocab_size, sequence_length):
                tokens.append(sequence.astype(np.int32))
                starts.append(np.array([tokens.count], dtype=np.int64))
        return Manifest(ENCODING, tuple(entries)), tokens.finish(), starts.finish()


def read_rows(mapped: memoryview, name: str) -> Iterator[Row]:
    """Yield the rows from the same mapped bytes that were hashed."""
    with parquet_errors(name):
        import pyarrow as pa
        from pyarrow import parquet

        with parquet.ParquetFile(pa.BufferReader(pa.py_buffer(mapped))) as file:
            inputs, others = _choose_columns(file.schema_arrow, name)
            for batch in file.iter_batches(_ROWS_AT_ONCE, columns=[inputs, *others]):
                lists = {column: list(_lists(batch.column(column), name)) for column in others}
                for number, tokens in enumerate(_lists(batch.column(inputs), name)):
                    extra = {column: rows[number] for column, rows in lists.items()}
                    yield Row(tokens, *(extra.get(column) for column in _OTHER_NAMES))


def describe_parquet(path: Path) -> dict[str, Any]:
    """Summarize a parquet file for display; only its footer is read."""
    with parquet_errors(path.name):
        from pyarrow import parquet

        with parquet.ParquetFile(path) as file:
            columns = {column.name: str(column.type) for column in file.schema_arrow}
            return {
                "rows": file.metadata.num_rows,
                "row_groups": file.num_row_groups,
                "size_bytes": path.stat().st_size,
                "columns": columns,
            }


@contextmanager
def parquet_errors(name: str) -> Iterator[None]:
    """Translate pyarrow's errors into a DataError that names the file."""
    import pyarrow as pa

    try:
        yield
    except (pa.ArrowException, ValueError, OSError) as error:
        # The error of a remote file may quote its URL, so it is also kept out of tracebacks.
        reason = (redact_url(str(error)).splitlines() or [type(error).__name__])[0][:120]
        cause = f"{name} cannot be read as parquet: {reason}"
        raise DataError(cause, "copy or write it again") from None


class _Spool:
    """An append-only array, written to an anonymous temporary file and then memory-mapped."""

    def __init__(self, dtype: np.dtype[np.integer], directory: Path) -> None:
        self.count = 0
        self._dtype = dtype
        self._directory = directory
        self._file: IO[bytes] | None = None

    def __enter__(self) -> Self:
        try:
            self._directory.mkdir(parents=True, exist_ok=True)
            self._file = tempfile.TemporaryFile(buffering=_BUFFER_BYTES, dir=self._directory)
        except OSError as error:
            raise self._failed(error) from error
        return self

    def __exit__(self, *_: object) -> None:
        if self._file is not None:
            self._file.close()

    def append(self, numbers: npt.NDArray[np.integer]) -> None:
        assert self._file is not None
        assert numbers.dtype == self._dtype
        try:
            self._file.write(numbers.tobytes())
        except OSError as error:
            raise self._failed(error) from error
        self.count += len(numbers)

    def finish(self) -> npt.NDArray[np.integer]:
        """Memory-map everything that was appended."""
        assert self._file is not None
        if self.count == 0:
            raise DataError("there are no tokens in the data", "check the files")
        try:
            self._file.flush()
            mapped = mmap.mmap(self._file.fileno(), 0, access=mmap.ACCESS_READ)
        except OSError as error:
            raise self._failed(error) from error
        return np.frombuffer(mapped, dtype=self._dtype)

    def _failed(self, error: OSError) -> Exception:
        return storage_error("cannot store the decoded data in", self._directory, error)


def _all_sequences(
    mapped: memoryview, name: str, vocab_size: int, sequence_length: int
) -> Iterator[Numbers]:
    for number, row in enumerate(read_rows(mapped, name)):
        place = f"{name} row {number}"
        for sequence in _sequences(row, place, vocab_size):
            if len(sequence) > sequence_length + 1:
                raise DataError(
                    f"{place}: a sequence of {len(sequence)} tokens is too long for "
                    f"this run's samples of {sequence_length + 1}",
                    "split it, or raise data.sequence_length",
                )
            yield sequence


def _map(path: Path) -> memoryview:
    with translate_os_errors("cannot read", path):
        mapped = map_file(path)
    if not mapped:
        raise DataError(f"{path.name} is empty", "copy or write it again")
    return mapped


def _digest(mapped: memoryview, on_progress: Progress) -> bytes:
    hasher = BlockHasher()
    for start in range(0, len(mapped), _HASHED_AT_ONCE):
        part = mapped[start : start + _HASHED_AT_ONCE]
        hasher.update(part)
        on_progress(len(part))
    return digest_of_blocks(hasher.finish())


def _sequences(row: Row, place: str, vocab_size: int) -> Iterator[Numbers]:
    """Yield a row's sequences, with masked tokens stored as `~token`."""
    if len(row.inputs) == 0:
        return
    require_in_vocabulary(place, row.inputs, 0, vocab_size)
    tokens = row.inputs if row.labels is None else _masked(row.inputs, row.labels, place)
    lengths = _lengths(row, place)
    ends = np.cumsum(lengths)
    for start, end in zip(ends - lengths, ends, strict=True):
        if end - start >= 2:  # one token alone predicts nothing
            yield tokens[start:end]


def _masked(inputs: Numbers, labels: Numbers, place: str) -> Numbers:
    if len(labels) != len(inputs):
        cause = f"{place}: {len(labels)} labels for {len(inputs)} inputs"
        raise DataError(cause, "correct the row")
    wrong = np.flatnonzero((labels != inputs) & (labels != _IGNORED))
    if len(wrong):
        at = int(wrong[0])
        cause = f"{place}: label {labels[at]} at {at} is neither the input {inputs[at]} nor -100"
        raise DataError(cause, "labels must not be shifted: the model does that")
    masked: Numbers = np.where(labels == _IGNORED, without_prediction(inputs), inputs)
    return masked


def _lengths(row: Row, place: str) -> Numbers:
    """Return a row's sequence lengths, from `sequence_lengths` or `position_ids`."""
    size = len(row.inputs)
    lengths = row.sequence_lengths
    positions = row.position_ids
    if lengths is not None and (lengths.min(initial=0) < 0 or lengths.sum() > size):
        cause = f"{place}: sequence_lengths {_shown(lengths)} do not fit into {size} inputs"
        raise DataError(cause, "correct the row")
    if positions is not None and len(positions) != size:
        cause = f"{place}: {len(positions)} position_ids for {size} inputs"
        raise DataError(cause, "correct the row")
    if lengths is None:
        if positions is None:
            return np.array([size], dtype=np.int64)
        lengths = np.diff([*np.flatnonzero(positions == 0), size])
    if positions is not None:  # they must agree with the lengths, up to the padding
        expected = np.concatenate([np.arange(length) for length in lengths] or [positions[:0]])
        if not np.array_equal(positions[: len(expected)], expected):
            cause = f"{place}: position_ids do not count from 0 in every sequence"
            raise DataError(cause, "correct the row")
    return lengths


def _shown(numbers: Iterable[int]) -> str:
    shown = [str(number) for number in numbers]
    return f"[{', '.join(shown[:4])}{', ...' if len(shown) > 4 else ''}]"


def _choose_columns(schema: Any, name: str) -> tuple[str, list[str]]:
    """Return the input column and the optional columns. Raises DataError for a bad schema."""
    columns = {column.name: column.type for column in schema}
    inputs = next((column for column in _INPUT_NAMES if column in columns), None)
    others = [column for column in _OTHER_NAMES if column in columns]
    if inputs is None:
        listed = ", ".join(f"{column} ({kind})" for column, kind in columns.items())
        remedy = "it must have a column inputs of token ids; tokenize text with data prepare"
        raise DataError(f"{name} has no column inputs; found {listed}"[:300], remedy)
    from pyarrow import types

    for column in (inputs, *others):
        kind = columns[column]
        lists = (types.is_list, types.is_large_list, types.is_fixed_size_list)
        if not any(is_kind(kind) for is_kind in lists) or not types.is_integer(kind.value_type):
            cause = f"{name}: column {column} holds {kind}, not lists of integers"
            raise DataError(cause, "write it again with a list of token ids in every row")
    return inputs, others


def _lists(column: Any, name: str) -> Iterator[Numbers]:
    """Yield the rows of a list column as int64 arrays."""
    from pyarrow import compute

    values = column.flatten()
    if column.null_count or values.null_count:
        raise DataError(f"{name} has null values", "remove those rows")
    numbers = values.to_numpy(zero_copy_only=False).astype(np.int64)
    ends = np.cumsum(compute.list_value_length(column).to_numpy(zero_copy_only=False))
    if len(ends):
        yield from np.split(numbers, ends[:-1].astype(np.int64))
