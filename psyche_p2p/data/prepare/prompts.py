"""Prompts for rollouts, in TRL's columns: `prompt`, and whatever the rewards need.

A sample is one prompt's tokens, masked, followed by the bytes of its whole row as JSON. So the row
is pinned, shuffled and served like any other data. Those bytes never reach the model: their room is
`data.row_bytes`, and does not count in `data.sequence_length`.

On-policy distillation can take conversations instead, one in each sample, with a masked prompt.
"""

from __future__ import annotations

import json
from collections.abc import Sequence
from typing import Any, NamedTuple

import numpy as np

from psyche_p2p.data.prepare.documents import Piece
from psyche_p2p.data.prepare.encoders import Encoder, Ids, TokenizerEncoder
from psyche_p2p.data.prepare.formats import InputError
from psyche_p2p.data.prepare.records import Content
from psyche_p2p.data.prepare.template_sandbox import Conversation
from psyche_p2p.model.spec.packing import to_ids

_QUESTIONS = ("question", "problem")
_ANSWERS = ("answer", "solution", "ground_truth")


class PromptRow(NamedTuple):
    """A prompt's tokens, and the columns of its row."""

    tokens: Ids
    columns: dict[str, Any]
    reply: Ids | None = None
    """The dataset's reply, if the sample is a conversation."""
    dropped: Sequence[str] = ()
    """The parts of the prompt that the chat template drops."""

    @property
    def answer(self) -> str:
        """The expected answer; empty if the row has none."""
        given = (self.columns[key] for key in _ANSWERS if self.columns.get(key) is not None)
        return str(next(given, "")).strip()

    def encode(self) -> Ids:
        """Return the row as a sample, without padding."""
        text = json.dumps(self.columns, separators=(",", ":"))
        return np.concatenate((~self.tokens, np.frombuffer(text.encode(), np.uint8)))


def read_prompts(pieces: Sequence[Piece], encoder: Encoder) -> list[PromptRow]:
    """Tokenize the rows' prompts: text as it is, and messages or a `question` as a chat.

    Raises:
        InputError: A row has no prompt.
    """
    rows = [_read_columns(piece, encoder) for piece in pieces]
    if not isinstance(encoder, TokenizerEncoder):
        return [PromptRow(np.array([*row["prompt"].encode()], np.int64), row) for row in rows]
    prompts = [
        row["prompt"] if isinstance(row["prompt"], str) else Conversation(row["prompt"])
        for row in rows
    ]
    return [
        PromptRow(encoded.chats[0], row, dropped=encoded.dropped)
        for encoded, row in zip(encoder.encode_prompts(prompts), rows, strict=True)
    ]


def _read_columns(piece: Piece, encoder: Encoder) -> dict[str, Any]:
    """Return a row's columns, with a `prompt` that the encoder can take."""
    columns = json.loads(piece.data) if piece.content is Content.PROMPT else None
    columns = columns if isinstance(columns, dict) else {}
    question = next((columns[key] for key in _QUESTIONS if columns.get(key)), None)
    if question is not None:
        columns.setdefault("prompt", [{"role": "user", "content": str(question)}])
    prompt = columns.get("prompt")
    is_chat = isinstance(prompt, list) and all(isinstance(turn, dict) for turn in prompt)
    if prompt and (isinstance(prompt, str) or (is_chat and isinstance(encoder, TokenizerEncoder))):
        return columns
    remedy = "give rows of JSON, CSV or parquet with a column `prompt` or `question`"
    raise InputError(f"{piece.place or 'the data'} has no prompt of text or messages", remedy)


def decode_prompt(sample_t: Ids) -> PromptRow | None:
    """Invert `PromptRow.encode` on an untrusted sample; None if it holds no such row."""
    is_text_t = sample_t >= 0  # the prompt before the row is masked, and so is the padding after it
    try:
        columns = json.loads(sample_t[is_text_t].astype(np.uint8).tobytes())
    except (ValueError, RecursionError):
        return None
    tokens = to_ids(sample_t[: is_text_t.argmax()])
    return PromptRow(tokens, columns) if len(tokens) and isinstance(columns, dict) else None


def decode_conversation(sample_t: Ids) -> PromptRow | None:
    """Split an untrusted sample into its prompt and its reply; None unless it has one of each."""
    targets = np.flatnonzero(sample_t >= 0)
    if not len(targets) or not targets[0] or targets[-1] - targets[0] >= len(targets):
        return None
    return PromptRow(to_ids(sample_t[: targets[0]]), {}, to_ids(sample_t[targets]))
