"""The conversations in a folder that `psyche-peer data prepare --format synth` made, by number."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path

import numpy as np

from psyche_p2p.data.manifest import Manifest
from psyche_p2p.data.prepare.encoders import Ids
from psyche_p2p.data.prepare.harmony import RETURN, VOCAB_SIZE, HarmonyEncoder, gpt_oss_dialect
from psyche_p2p.data.samples import PADDING, without_prediction
from psyche_p2p.data.tokens import READ_ONLY, JoinedTokens, ids_of, open_token_files, read_about
from psyche_p2p.errors import DataError

_TOKENS_AT_ONCE = 16 << 20
_PADDING = without_prediction(np.array([PADDING]))[0] | READ_ONLY
"""Before those that a run's sample would have cut (`--sample-tokens`)."""


class Conversations:
    """Each ends with <|return|>, and its prompt is there as `~token`."""

    def __init__(self, manifest: Manifest, tokens: JoinedTokens) -> None:
        self.manifest = manifest
        self.dialect = gpt_oss_dialect()
        self._tokens = tokens
        ends = [
            start + np.flatnonzero(tokens[start : start + _TOKENS_AT_ONCE] == RETURN) + 1
            for start in range(0, len(tokens), _TOKENS_AT_ONCE)
        ]
        self.starts = np.concatenate([[0], *ends])
        """Where each begins among all tokens, and where the last one ends."""

    def __len__(self) -> int:
        return len(self.starts) - 1

    def __getitem__(self, number: int) -> Ids:
        found = self._tokens[slice(self.starts[number], self.starts[number + 1])]
        found = found[np.argmax(found != _PADDING) :]
        ids = ids_of(found).astype(np.int64)
        return np.where(found < READ_ONLY, ids, without_prediction(ids))


def open_conversations(
    folder: Path, on_progress: Callable[[int], None] = lambda _: None
) -> Conversations:
    """All of a folder, read once and checked."""
    if read_about(folder).encoder != HarmonyEncoder().digest.hex():
        cure = "make it with psyche-peer data prepare --format synth"
        raise DataError(f"{str(folder)!r} holds other tokens than SYNTH's conversations", cure)
    return Conversations(*open_token_files(folder, ("*.bin",), 4, VOCAB_SIZE, on_progress))
