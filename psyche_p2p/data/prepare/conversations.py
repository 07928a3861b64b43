"""Random access to the conversations that `psyche-peer data prepare` wrote: chats or SYNTH's rows.

The loss mask has two encodings. A file sets the top bit (`READ_ONLY`) of a masked token, whereas
the arrays returned here hold its complement, `~token`, which is negative.
"""

from collections.abc import Callable
from dataclasses import dataclass, replace
from pathlib import Path

import numpy as np
import numpy.typing as npt

from psyche_p2p.common.errors import DataError
from psyche_p2p.data.manifest import Manifest
from psyche_p2p.data.prepare.encoders import Ids, load_tokenizer
from psyche_p2p.data.prepare.harmony import Dialect, HarmonyEncoder, gpt_oss_dialect, label_spans
from psyche_p2p.data.prepare.metadata import METADATA, find_starts, trim_conversation
from psyche_p2p.data.samples import decode_masks
from psyche_p2p.data.tokens import (
    SHARDS,
    TOKENIZER,
    JoinedTokens,
    open_token_files,
    read_dataset_info,
)

_END_OF_THINKING = "</think>"
"""The token with which Qwen3, DeepSeek-R1 and SmolLM3 end their reasoning."""
_SURVEYED = 1000


@dataclass(frozen=True, slots=True)
class Conversations:
    """The conversations of a prepared directory, in the order of its tokens.

    Each begins with a prompt, which is masked as `~token`, and may have further turns. It ends with
    the last token that counts in the loss.
    """

    folder: Path
    manifest: Manifest
    tokens: JoinedTokens
    starts: Ids
    """The token offset of each conversation, followed by the number of all tokens."""
    answer_token: int
    """The token that ends a reply's reasoning and begins its answer; 0 if there is no reasoning."""
    dialect: Dialect | None
    """The control tokens of SYNTH's conversations; None for other chats."""

    def __len__(self) -> int:
        return len(self.starts) - 1

    def __getitem__(self, number: int) -> Ids:
        stored = self.tokens[self.starts[number] : self.starts[number + 1]]
        return trim_conversation(decode_masks(stored))

    def spans_of(self, conversation: Ids) -> npt.NDArray[np.uint8]:
        """Return the span of each token: READ, REASONING or ANSWER. A whole sample will do too."""
        return label_spans(conversation, self.answer_token)


def open_conversations(
    folder: Path, on_progress: Callable[[int], None] = lambda _: None
) -> Conversations:
    """Open and validate the conversations of a prepared directory."""
    info = read_dataset_info(folder)
    # Preference pairs look like conversations too, but have no metadata.
    if not (folder / METADATA).exists():
        remedy = (
            "create it from chats with --tokenizer and --sample-tokens, or from SYNTH with "
            "psyche-peer data prepare --format synth"
        )
        raise DataError(f"{str(folder)!r} does not contain packed conversations", remedy)
    manifest, tokens = open_token_files(
        folder, (SHARDS,), info.token_bytes, info.vocab_size, on_progress
    )
    chats = Conversations(folder, manifest, tokens, find_starts(tokens), 0, None)
    if info.encoder == HarmonyEncoder().digest.hex():
        dialect = gpt_oss_dialect()
        return replace(chats, answer_token=dialect.answer_token, dialect=dialect)
    return replace(chats, answer_token=_find_answer_token(chats))


def _find_answer_token(chats: Conversations) -> int:
    """Return the token that ends the reasoning, if most replies have one, and else 0.

    A reply without the token counts as reasoning, so a few answers would get half of the loss.
    """
    token = load_tokenizer(chats.folder / TOKENIZER).token_to_id(_END_OF_THINKING)
    if token is None:
        return 0
    surveyed = min(len(chats), _SURVEYED)  # packed chats are shuffled
    reasoned = sum(token in chats[number] for number in range(surveyed))
    return int(token) if 2 * reasoned > surveyed else 0
