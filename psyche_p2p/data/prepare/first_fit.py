"""Sequence packing: chats are truncated, shuffled, and packed into samples of a fixed length.

A run shuffles and holds out whole samples. If chats were packed in the order of their file,
neighbouring rows would share a sample, and so be trained in one step or be held out together.
"""

from collections.abc import Iterable, Iterator, Sequence

import numpy as np
import numpy.typing as npt

from psyche_p2p.data.prepare.encoders import Ids
from psyche_p2p.data.samples import PADDING
from psyche_p2p.model.spec.packing import find_begins

OPEN_SAMPLES = 32
"""The samples among which a chat looks for room. With one, a quarter of all tokens are padding."""


def draw_order(count: int, seed: int) -> npt.NDArray[np.intp]:
    """Return a permutation of `range(count)` that is the same on every machine."""
    # NumPy keeps PCG64's raw stream stable across versions, but not `Generator.permutation`.
    return np.argsort(np.random.PCG64(seed).random_raw(count), kind="stable")


def pack_first_fit(chats: Iterable[Ids], open_samples: list[Ids], length: int) -> Iterator[Ids]:
    """Put each chat into the first open sample with room, and yield the samples that this closes.

    This is first-fit bin packing in bounded space. It depends only on the order of the chats, and
    not on how they were batched.
    """
    for chat in chats:
        most_used = length - len(chat)
        for number, sample in enumerate(open_samples):
            if len(sample) <= most_used:
                open_samples[number] = np.concatenate((sample, chat))
                break
        else:
            open_samples.append(chat)
        if len(open_samples) > OPEN_SAMPLES:
            yield pad(open_samples.pop(0), length)


def count_packed_samples(chats: Sequence[Ids], length: int, seed: int) -> int:
    """Count the samples of this length into which `prepare` would pack rows of one chat."""
    kept = truncate_chats(chats, length)
    shuffled = (kept[index] for index in draw_order(len(kept), seed))
    open_samples: list[Ids] = []
    closed = sum(1 for _ in pack_first_fit(shuffled, open_samples, length))
    return closed + len(open_samples)


def truncate_chats(chats: Sequence[Ids], length: int) -> list[Ids]:
    """Truncate chats to a length, and drop those of which no answer is left."""
    return [ids[:length] for ids in chats if has_target(ids[:length])]


def measure_row(chats: Sequence[Ids]) -> int:
    """Return the sample length that keeps a row whole; 0 if the row has no answer."""
    return max(map(len, filter(has_target, chats)), default=0)


def split_rows(rows: Iterable[Ids]) -> Iterator[Ids]:
    """Yield the chats of which each row consists."""
    for row in rows:
        yield from np.split(row, np.flatnonzero(find_begins(row))[1:])


def has_target(ids: Ids) -> bool:
    """Return whether any token counts in the loss."""
    return bool((ids >= 0).any())


def pad(ids: Ids, length: int) -> Ids:
    return np.concatenate((ids, np.full(length - len(ids), PADDING, np.int64)))
