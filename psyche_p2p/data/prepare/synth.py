"""Reader for PleIAs/SYNTH (huggingface.co/datasets/PleIAs/SYNTH): question, reasoning, answer.

A row is skipped if it lacks one of the three. It is also skipped if it is longer than a run's
sample, because the next sample would then start in the middle of the row. The sources of a `rag`
exercise are in a separate column and are appended to the question.
"""

import json
import sys
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from itertools import islice
from pathlib import Path
from typing import Any

import numpy as np

from psyche_p2p.common.errors import DataError
from psyche_p2p.data.parquet import parquet_errors
from psyche_p2p.data.prepare.documents import (
    Cursor,
    InputFile,
    Piece,
    find_sources,
    read_parquet_rows,
)
from psyche_p2p.data.prepare.harmony import MEASURED, RETURN, HarmonyEncoder, gpt_oss_dialect
from psyche_p2p.data.prepare.preparation import (
    DEFAULT_FILE_BYTES,
    EncodingBatch,
    Preparation,
    group_pieces,
)
from psyche_p2p.data.prepare.slices import slice_rows
from psyche_p2p.data.prepare.splits import Selection
from psyche_p2p.data.tokens import TOO_LONG
from psyche_p2p.model.spec.packing import mark_begin

_TEXTS = ("query", "synthetic_reasoning", "synthetic_answer")
_KIND = "exercise"
_SOURCES = "constraints"
_METADATA = ("synth_id", "language", _KIND)
_BLANK = "without a question, a reasoning or an answer"


def plan_synth(
    places: Sequence[str | Path],
    file_bytes: int = DEFAULT_FILE_BYTES,
    selection: Selection | None = None,
) -> Preparation:
    """Plan the conversion of the SYNTH rows at these paths or URLs to Harmony conversations."""
    rows = None if selection is None else selection.parse_rows()
    listing = find_sources(places, endings=(".parquet",), selection=selection, tries_files=False)
    return Preparation(
        listing.sources if rows is None else slice_rows(listing.sources, rows),
        "",  # its reader knows the columns
        HarmonyEncoder(),
        file_bytes,
        read=read_synth,
        left_out=listing.left_out,
        make_batches=_make_batches,
        keeps_metadata=True,
    )


def read_synth(sources: Sequence[InputFile], start: Cursor, _field: str | None) -> Iterator[Piece]:
    """Yield one `HarmonyEncoder` piece per row from a cursor on; empty for an incomplete row."""
    for number in range(start.input, len(sources)):
        source = sources[number]
        first = max(source.begin, start.position if number == start.input else 0)
        for row, values in _rows(source, first):
            if source.is_past_end(row):
                break
            texts = [values[column] or "" for column in _TEXTS]
            is_whole = all(text.strip() for text in texts)
            if values[_KIND] == "rag" and values[_SOURCES]:
                texts[0] += f"\n\n{values[_SOURCES]}"
            data = json.dumps(texts, ensure_ascii=False).encode(errors="replace")
            yield Piece(
                data if is_whole else b"",
                ends_document=is_whole,
                after=Cursor(number, row + 1),
                place=f"{source.name} row {row}",
                metadata={column: values[column] for column in _METADATA if column in values},
            )


def _make_batches(plan: Preparation, start: Cursor) -> Iterator[EncodingBatch]:
    """Yield batches whose prompts have the reasoning effort that matches their reasoning's length.

    The thresholds come from the dataset's first rows, so they do not depend on where work resumes.
    """
    dialect = gpt_oss_dialect()
    begin = Cursor(0, 0)
    first = list(islice(plan.read(plan.sources, begin, plan.field), MEASURED))
    thirds = dialect.find_thirds(_make_batch(plan, first, begin).tokens)
    for rows, after in group_pieces(plan, start):
        batch = _make_batch(plan, rows, after)
        labelled = (dialect.with_own_mode(ids, thirds) for ids in batch.tokens)
        yield replace(batch, tokens=[np.r_[mark_begin(ids[0]), ids[1:]] for ids in labelled])


def _make_batch(plan: Preparation, rows: Sequence[Piece], after: Cursor) -> EncodingBatch:
    """Encode rows, one array each, and leave out those that are incomplete or too long."""
    whole = [row for row in rows if row.data]
    joined = plan.encoder.encode(whole)
    # Every conversation ends with <|return|>, so the last part is empty.
    conversations = np.split(joined, np.flatnonzero(joined == RETURN) + 1)[:-1]
    made = list(zip(whole, conversations, strict=True))
    longest = plan.sample_tokens or sys.maxsize
    fitting = [(row, ids) for row, ids in made if len(ids) <= longest]
    skipped = [(_BLANK, row) for row in rows if not row.data]
    skipped += [(TOO_LONG, row) for row, ids in made if len(ids) > longest]
    return EncodingBatch(
        pieces=[row for row, _ in fitting],
        tokens=[ids for _, ids in fitting],
        after=after,
        skipped=[(reason, row.place) for reason, row in skipped],
    )


def _rows(source: InputFile, first: int) -> Iterator[tuple[int, Mapping[str, Any]]]:
    """Yield (row number, values) from row `first` on."""

    def choose(schema: Any) -> list[str]:
        columns = [*_TEXTS, _KIND, _SOURCES]
        if missing := set(columns) - set(schema.names):
            cause = f"{source.name} has no column {min(missing)!r}, which SYNTH rows need"
            remedy = "give SYNTH's own files, or replace --format synth by --tokenizer or --bytes"
            raise DataError(cause, remedy)
        return [column for column in schema.names if column in (*columns, *_METADATA)]

    with parquet_errors(source.name), source.open() as file:
        yield from read_parquet_rows(file, source.name, first, choose)
