"""Export of conversations as Megatron indexed datasets.

    conversations_tokens.bin, .idx   int32: token ids
    conversations_spans.bin, .idx    uint8, in the same order: 0 prompt, 1 reasoning, 2 answer
    conversations_scores.bin, .idx   float32, in the same order, in a separate directory: the
                                     teacher's logprob of each token, or NaN

Megatron's own `GPTDataset` reads the tokens and would train on the prompts too. A custom loader has
to mask span 0 and read the scores.
"""

import struct
from collections.abc import Callable, Iterable
from pathlib import Path

import numpy as np
import numpy.typing as npt

from psyche_p2p.common.files import new_folder
from psyche_p2p.data.prepare.conversations import Conversations
from psyche_p2p.data.samples import without_prediction

_MAGIC = b"MMIDIDX\0\0"
_VERSION = 1
_IDS: np.dtype[np.number] = np.dtype("<i4")
_SPANS: np.dtype[np.number] = np.dtype("u1")
_SCORES: np.dtype[np.number] = np.dtype("<f4")
_CODES = {_SPANS: 1, _IDS: 4, _SCORES: 7}
"""Megatron's number for each dtype."""
OnDone = Callable[[int], None]
"""A progress callback; it receives the total bytes of tokens or scores written so far."""


def write_megatron(conversations: Conversations, folder: Path, on_done: OnDone) -> None:
    """Write the token and span datasets to a new directory, atomically."""
    numbers = range(len(conversations))
    with new_folder(folder) as partial:
        rows = (conversations[at] for at in numbers)
        ids = (np.where(row < 0, without_prediction(row), row) for row in rows)
        _write(partial / "conversations_tokens", _IDS, ids, on_done)
        spans = (conversations.spans_of(conversations[at]) for at in numbers)
        _write(partial / "conversations_spans", _SPANS, spans, lambda _: None)


def write_megatron_scores(
    scores: Iterable[npt.NDArray[np.float32]], folder: Path, on_done: OnDone
) -> None:
    """Write the teacher logprobs of each conversation, in order, to a new directory."""
    with new_folder(folder) as partial:
        _write(partial / "conversations_scores", _SCORES, scores, on_done)


def _write(
    path: Path,
    dtype: np.dtype[np.number],
    rows: Iterable[npt.NDArray[np.number]],
    on_done: OnDone,
) -> None:
    """Write one indexed dataset; each row is one sequence and one document."""
    lengths = []
    total = 0
    with path.with_suffix(".bin").open("wb") as file:
        for row in rows:
            file.write(row.astype(dtype).tobytes())
            lengths.append(len(row))
            total += len(row)
            on_done(total * dtype.itemsize)
    starts = np.cumsum([0, *lengths[:-1]]) * dtype.itemsize
    # After its header, the index has each sequence's length, its byte offset, and the sequences at
    # which documents begin.
    with path.with_suffix(".idx").open("wb") as file:
        file.write(_MAGIC)
        file.write(struct.pack("<QBQQ", _VERSION, _CODES[dtype], len(lengths), len(lengths) + 1))
        file.write(np.array(lengths, "<i4").tobytes())
        file.write(starts.astype("<i8").tobytes())
        file.write(np.arange(len(lengths) + 1, dtype="<i8").tobytes())
