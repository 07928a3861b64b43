"""Conversations as Megatron's indexed datasets, for those who train with it.

    conversations_tokens.bin, .idx   int32: token ids
    conversations_spans.bin, .idx    uint8, in the same order: 0 read, 1 reasoning, 2 answer
    conversations_scores.bin, .idx   float32, in the same order, in a folder of their own: how
                                     likely a teacher finds each token, as a logarithm, or NaN

Megatron's own `GPTDataset` reads the tokens and would learn the prompts, too: a loader of one's own
has to mask what the spans mark as read, and to read the scores.
"""

from __future__ import annotations

import struct
from collections.abc import Callable, Iterable
from pathlib import Path

import numpy as np
import numpy.typing as npt

from psyche_p2p.data.prepare.conversations import Conversations
from psyche_p2p.data.samples import without_prediction
from psyche_p2p.files import new_folder

_MAGIC, _VERSION = b"MMIDIDX\0\0", 1
_IDS: np.dtype[np.number] = np.dtype("<i4")
_SPANS: np.dtype[np.number] = np.dtype("u1")
_SCORES: np.dtype[np.number] = np.dtype("<f4")
_CODES = {_SPANS: 1, _IDS: 4, _SCORES: 7}
OnDone = Callable[[int], None]
"""Told how many bytes of tokens, or of scores, are written."""


def write_megatron(conversations: Conversations, folder: Path, on_done: OnDone) -> None:
    """Make the folder; it is there whole, or not at all."""
    numbers = range(len(conversations))
    spans_of = conversations.dialect.spans_of
    with new_folder(folder) as partial:
        rows = (conversations[at] for at in numbers)
        ids = (np.where(row < 0, without_prediction(row), row) for row in rows)
        _write(partial / "conversations_tokens", _IDS, ids, on_done)
        spans = (spans_of(conversations[at]) for at in numbers)
        _write(partial / "conversations_spans", _SPANS, spans, lambda _: None)


def write_megatron_scores(
    scores: Iterable[npt.NDArray[np.float32]], folder: Path, on_done: OnDone
) -> None:
    """Make a folder of what a teacher thinks of each conversation, in their order."""
    with new_folder(folder) as partial:
        _write(partial / "conversations_scores", _SCORES, scores, on_done)


def _write(
    path: Path,
    dtype: np.dtype[np.number],
    rows: Iterable[npt.NDArray[np.number]],
    on_done: OnDone,
) -> None:
    """Each row is a sequence, and a document of its own."""
    lengths, total = [], 0
    with path.with_suffix(".bin").open("wb") as file:
        for row in rows:
            file.write(row.astype(dtype).tobytes())
            lengths.append(len(row))
            total += len(row)
            on_done(total * dtype.itemsize)
    starts = np.cumsum([0, *lengths[:-1]]) * dtype.itemsize
    with path.with_suffix(".idx").open("wb") as file:
        file.write(_MAGIC)
        file.write(struct.pack("<QBQQ", _VERSION, _CODES[dtype], len(lengths), len(lengths) + 1))
        file.write(np.array(lengths, "<i4").tobytes())
        file.write(starts.astype("<i8").tobytes())
        file.write(np.arange(len(lengths) + 1, dtype="<i8").tobytes())
