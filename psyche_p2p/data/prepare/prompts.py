"""Prompts for rollouts, in TRL's columns: `prompt`, and whatever the rewards need.

A sample is one prompt's tokens, masked, followed by the bytes of its whole row as JSON. So the row
is pinned, shuffled and served like any other data. Those bytes never reach the model: their room is
`data.row_bytes`, and does not count in `data.sequence_length`.

On-policy distillation can take conversations instead, one in each sample, with a masked prompt.
"""

import json
from collections.abc import Sequence
from typing import Any, NamedTuple

import numpy as np

from psyche_p2p.data.prepare.documents import Piece
from psyche_p2p.data.prepare.encoders import Encoder, Ids, TokenizerEncoder
from psyche_p2p.data.prepare.formats import InputError
from psyche_p2p.data.prepare.records import Content, read_turns, read_variables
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
    rows = [_read_columns(piece) for piece in pieces]
    prompts = [_read_prompt(*pair, encoder) for pair in zip(pieces, rows, strict=True)]
    if not isinstance(encoder, TokenizerEncoder):
        return [PromptRow(np.array([*row["prompt"].encode()], np.int64), row) for row in rows]
    return [
        PromptRow(encoded.chats[0], row, dropped=encoded.dropped)
        for encoded, row in zip(encoder.encode_prompts(prompts), rows, strict=True)
    ]


def _read_columns(piece: Piece) -> dict[str, Any]:
    """Return a row's columns, in which a question is also the `prompt`."""
    columns = json.loads(piece.data) if piece.content is Content.PROMPT else None
    columns = columns if isinstance(columns, dict) else {}
    question = next((columns[key] for key in _QUESTIONS if columns.get(key)), None)
    if question is not None:
        columns.setdefault("prompt", [{"role": "user", "content": str(question)}])
    return columns


def _read_prompt(piece: Piece, columns: dict[str, Any], encoder: Encoder) -> str | Conversation:
    prompt = columns.get("prompt")
    if prompt and isinstance(prompt, str):
        return prompt
    if (messages := read_turns(prompt)) and isinstance(encoder, TokenizerEncoder):
        return Conversation(messages, **read_variables(columns, piece.place))
    remedy = "give rows of JSON, CSV or parquet with a column `prompt` or `question`"
    raise InputError(f"{piece.place or 'the data'} has no prompt of text or messages", remedy)


def decode_prompt(sample_t: Ids) -> PromptRow | None:
    """Invert `PromptRow.encode` on an untrusted sample; None if it holds no such row."""
    is_text_t = sample_t >= 0  # the prompt before the row is masked, and so is the padding after it
    try:
        columns = json.loads(sample_t[is_text_t].astype(np.uint8).tobytes())
    except ValueError, RecursionError:
        return None
    tokens = to_ids(sample_t[: is_text_t.argmax()])
    return PromptRow(tokens, columns) if len(tokens) and isinstance(columns, dict) else None


def decode_conversation(sample_t: Ids) -> PromptRow | None:
    """Split an untrusted sample into its prompt and its reply; None unless it has one of each."""
    targets = np.flatnonzero(sample_t >= 0)
    if not len(targets) or not targets[0] or targets[-1] - targets[0] >= len(targets):
        return None
    return PromptRow(to_ids(sample_t[: targets[0]]), {}, to_ids(sample_t[targets]))
