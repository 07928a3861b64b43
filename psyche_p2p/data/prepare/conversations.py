"""Random access to the conversations written by `psyche-peer data prepare --format synth`.

The loss mask has two encodings. A file sets the top bit (`READ_ONLY`) of a masked token, whereas
the arrays returned here hold its complement, `~token`, which is negative.
"""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path

import numpy as np

from psyche_p2p.common.errors import DataError
from psyche_p2p.data.manifest import Manifest
from psyche_p2p.data.prepare.encoders import Ids
from psyche_p2p.data.prepare.harmony import VOCAB_SIZE, Dialect, HarmonyEncoder, gpt_oss_dialect
from psyche_p2p.data.samples import PADDING, without_prediction
from psyche_p2p.data.tokens import (
    READ_ONLY,
    JoinedTokens,
    ids_of,
    open_token_files,
    read_dataset_info,
)

_TOKEN_BYTES = 4
"""The width of a stored token. Only tokens of 4 bytes have room for the loss-mask bit."""
_TOKENS_AT_ONCE = 16 << 20
_PADDING = without_prediction(np.array([PADDING]))[0] | READ_ONLY
"""`PADDING` in the encoding of a file. It precedes a conversation that would otherwise span two
samples.
"""


class Conversations:
    """Tokenized conversations; each ends with <|return|> and has its prompt masked as `~token`."""

    def __init__(self, manifest: Manifest, tokens: JoinedTokens, dialect: Dialect) -> None:
        self.manifest = manifest
        self.dialect = dialect
        self.tokens = tokens
        ends = [
            start + np.flatnonzero(tokens[start : start + _TOKENS_AT_ONCE] == dialect.stop) + 1
            for start in range(0, len(tokens), _TOKENS_AT_ONCE)
        ]
        self.starts = np.concatenate([[0], *ends])
        """The token offset of each conversation, followed by the end of the last."""

    def __len__(self) -> int:
        return len(self.starts) - 1

    def __getitem__(self, number: int) -> Ids:
        stored = self.tokens[slice(self.starts[number], self.starts[number + 1])]
        stored = stored[np.argmax(stored != _PADDING) :]  # from the first token that is no padding
        ids = ids_of(stored).astype(np.int64)
        # A stored token below READ_ONLY lacks the mask bit, so it is a target and stays as it is.
        return np.where(stored < READ_ONLY, ids, without_prediction(ids))


def open_conversations(
    folder: Path, on_progress: Callable[[int], None] = lambda _: None
) -> Conversations:
    """Open and validate the conversations of a prepared directory."""
    if read_dataset_info(folder).encoder != HarmonyEncoder().digest.hex():
        remedy = "create it with psyche-peer data prepare --format synth"
        raise DataError(f"{str(folder)!r} does not contain tokenized SYNTH conversations", remedy)
    manifest, tokens = open_token_files(folder, ("*.bin",), _TOKEN_BYTES, VOCAB_SIZE, on_progress)
    return Conversations(manifest, tokens, gpt_oss_dialect())
