"""metadata.jsonl: a line for each prepared conversation, with its row's place and other columns.

Line i belongs to conversation i of the token files. Between reading and writing, rows are skipped,
split, shuffled and packed. So each line waits in a spool under the hash of its conversation, and
the lines are put in order at the end, by the hashes of what the token files hold.
"""

import json
import os
from collections.abc import Iterable, Iterator, Sequence
from itertools import pairwise
from pathlib import Path

import numpy as np
import numpy.typing as npt

from psyche_p2p.common.files import map_file, translate_os_errors
from psyche_p2p.crypto.hashing import hash_bytes
from psyche_p2p.data.manifest import ManifestEntry
from psyche_p2p.data.prepare.documents import Piece
from psyche_p2p.data.prepare.encoders import Ids
from psyche_p2p.data.prepare.first_fit import split_rows
from psyche_p2p.data.prepare.writers import Spool
from psyche_p2p.data.samples import decode_masks
from psyche_p2p.data.tokens import BIN_TYPES, READ_ONLY, JoinedTokens
from psyche_p2p.model.spec.packing import BEGINS, to_ids

METADATA = "metadata.jsonl"
METADATA_SPOOL = "metadata.spool"
_KEY_BYTES = 16
_TOKENS_AT_ONCE = 16 << 20


def find_starts(tokens: JoinedTokens) -> Ids:
    """Return the offset of each conversation in stored tokens, followed by their length."""
    starts = [
        offset + np.flatnonzero(tokens[offset : offset + _TOKENS_AT_ONCE] >= READ_ONLY + BEGINS)
        for offset in range(0, len(tokens), _TOKENS_AT_ONCE)
    ]
    offsets: Ids = np.concatenate([*starts, [len(tokens)]])
    return offsets


def trim_conversation(ids: Ids) -> Ids:
    """Remove a conversation's mark `BEGINS`, and all that follows its last target."""
    trimmed: Ids = ids[: np.flatnonzero(ids >= 0)[-1] + 1].copy()
    trimmed[0] = ~to_ids(trimmed[0])
    return trimmed


def make_records(pieces: Sequence[Piece], rows: Sequence[Ids]) -> Iterator[bytes]:
    """Yield the spool's record of each conversation. A chat template can make several of a row."""
    for piece, row in zip(pieces, rows, strict=True):
        line = json.dumps({**piece.metadata, "read_from": piece.place}) + "\n"
        for conversation in split_rows([row]):
            yield _hash(conversation) + line.encode()


def write_metadata(folder: Path, entries: Sequence[ManifestEntry], spool: Spool) -> None:
    """Write the spool's lines in the order of the conversations in the finished token files."""
    with translate_os_errors("cannot write", folder / METADATA):
        files = [np.frombuffer(map_file(folder / entry.name), BIN_TYPES[4]) for entry in entries]
        tokens = JoinedTokens(files)
        spans = pairwise(find_starts(tokens))
        stored = _to_array(_hash(decode_masks(tokens[start:end])) for start, end in spans)
        spooled = _to_array(record[:_KEY_BYTES] for record in spool.read(range))
        # Both hold the same hashes, so sorting pairs them. Equal conversations are interchangeable.
        order = np.empty(len(stored), np.int64)
        order[stored.argsort(kind="stable")] = spooled.argsort(kind="stable")
        with (folder / METADATA).open("wb") as file:
            file.writelines(record[_KEY_BYTES:] for record in spool.read(lambda _count: order))
            file.flush()
            os.fsync(file.fileno())


def _hash(conversation: Ids) -> bytes:
    return hash_bytes(trim_conversation(conversation).tobytes())[:_KEY_BYTES]


def _to_array(hashes: Iterable[bytes]) -> npt.NDArray[np.bytes_]:
    return np.fromiter(hashes, f"S{_KEY_BYTES}")
